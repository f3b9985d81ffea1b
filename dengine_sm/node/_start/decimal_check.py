"""Warns if a custom state machine computes in another `decimal` context than its program.

The node cannot give the machine the program's context, because that would change what a replay of
its log gives.
"""

from __future__ import annotations

import decimal
from contextlib import suppress
from contextvars import copy_context

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._base.concurrency.service_decimals import service_context
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.errors import DEngineError

_SETTINGS = "prec", "rounding", "Emin", "Emax", "capitals", "clamp"
_WARNING = (
    "%s applies commands in another decimal context than the program's: it has %s, and the program "
    "has %s. If it computes with Decimal, its results can differ from those of a unit test. Give "
    "it a context of its own, with decimal.localcontext or as an argument of each operation; that "
    "changes a rule, so raise its version"
)


def check_decimal_context(machine: object) -> None:
    """Warn if the machine's `decimal` context differs from the program's.

    The comparison runs in the thread that applies commands, before the next command.
    """
    cls = machine.runner.cls if isinstance(machine, Adapter) else type(machine)
    expected = _settings(service_context())

    def compare() -> None:
        if (observed := _settings(decimal.getcontext())) != expected:
            machine_settings, program_settings = (
                ", ".join(sorted(settings))
                for settings in (observed - expected, expected - observed)
            )
            warn_once(
                "dengine_sm.node",
                _WARNING,
                cls.__name__,
                machine_settings,
                program_settings,
                source=cls,
            )

    if isinstance(machine, Adapter):
        with suppress(DEngineError):  # the machine has failed, which the node reports
            machine.runner.thread.begin(compare, lambda _: None)
    else:
        # This runs in a copy of the context variables, because `decimal.getcontext` creates a
        # decimal context if there is none. `service_context` explains why that would do harm.
        copy_context().run(compare)


def _settings(context: decimal.Context) -> set[str]:
    traps = sorted(signal.__name__ for signal, is_on in context.traps.items() if is_on)
    settings = {f"{name}={getattr(context, name)}" for name in _SETTINGS}
    return settings | {f"traps=[{', '.join(traps)}]"}
