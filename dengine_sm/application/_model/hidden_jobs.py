"""Notices a periodic or `on_failure` command that another decorator hides from its class.

No caller ever calls such a command, so no other error would show the mistake.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

from dengine_sm.application._code_warnings import Definition, WarningKind, first_line, warn
from dengine_sm.application._model.operations import Operation

_expected: WeakValueDictionary[tuple[str, str], Operation[Any, Any, Any]] = WeakValueDictionary()
"""The commands whose classes are still being defined, by their modules and qualified names."""


def expect(call: Operation[Any, Any, Any]) -> None:
    """Note a command that has just been declared as periodic, or with `on_failure`."""
    _expected[_place_of(call)] = call


def _place_of(call: Operation[Any, Any, Any]) -> tuple[str, str]:
    return call.function.__module__, getattr(call.function, "__qualname__", "")


def check(cls: type) -> None:
    """Warn of each hidden periodic command of a new class, and refuse a hidden `on_failure`."""
    members = [(base, *item) for base in cls.__mro__ for item in vars(base).items()]
    for _, _, attribute in members:
        if isinstance(attribute, Operation) and (
            "schedule" in vars(attribute) or attribute._failed_tasks
        ):
            _expected.pop(_place_of(attribute), None)

    for base, name, member in members:
        hidden = _expected.pop((base.__module__, f"{base.__qualname__}.{name}"), None)
        if hidden is None or (isinstance(member, Operation) and member.function is hidden.function):
            continue
        if hidden._failed_tasks:
            text = "a decorator hides this on_failure command: write it below @command"
            raise TypeError(f"{base.__name__}.{name}: {text}")
        code = Definition(False, hidden.function)
        warn(WarningKind.HIDDEN_SCHEDULE, code=code, line=first_line(hidden.function))
