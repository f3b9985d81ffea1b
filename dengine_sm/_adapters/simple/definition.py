"""Checks what a class with `apply`, `query`, `save` and `load` has to define, and may declare."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, MutableMapping, MutableSequence, MutableSet

from dengine_sm._base.signatures import signature_of
from dengine_sm.contract import BaseStateMachine
from dengine_sm.errors import ContractViolationError

METHODS = {"apply": "command", "query": "query", "save": "path", "load": "path"}
"""The four methods that an author writes, each with the name of its parameter."""
DECLARATIONS = frozenset(inspect.get_annotations(BaseStateMachine))
SURVIVES_NOTHING = "survives: expected none, because every start rebuilds the state"


def method_findings(cls: type, stubs: type) -> list[str]:
    """Return a message for each mistake in a class's `apply`, `query`, `save` and `load`.

    `stubs` is the base class that has only placeholders for them. A method that is inherited from
    it is reported as missing.
    """
    findings = []
    for name, argument in METHODS.items():
        method = getattr(cls, name, None)
        expected = f"expected def {name}(self, {argument})"
        if method is getattr(stubs, name) or not callable(method):
            findings.append(f"{name}: missing, {expected}")
        elif inspect.iscoroutinefunction(method):
            findings.append(f"{name}: is async, {expected}")
        elif inspect.isfunction(inspect.getattr_static(cls, name)):
            try:
                signature_of(method).bind(cls, argument)
            except TypeError:
                findings.append(f"{name}: takes {signature_of(method)}, {expected}")

    return findings


def containers_in(members: Mapping[str, object]) -> dict[str, object]:
    """Return the mutable containers among a class's members, by name.

    All instances would share such a container, and it would keep its content after a stop. Names
    that begin with `__` are left out, and so are declarations such as `readable_formats`.
    """
    return {
        name: value
        for name, value in members.items()
        if isinstance(value, MutableMapping | MutableSequence | MutableSet)
        and not (name.startswith("__") or name in DECLARATIONS)
    }


def violation(cls: type, *findings: str) -> ContractViolationError:
    """Return the error that lists `findings`, the mistakes in an author's class `cls`."""
    text = "; ".join(f"{cls.__name__}.{finding}" for finding in findings)
    return ContractViolationError(text, name=cls.__name__, findings=findings)
