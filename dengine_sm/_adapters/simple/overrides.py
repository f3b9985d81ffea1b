"""Refuses the methods of a `SimpleStateMachine` that are meant for a node, which never calls them.

A subclass may use the contract's names for its own methods, such as a cache's `flush`. The
docstring of `SimpleStateMachine` teaches the rule that tells such a method from an override.
"""

from __future__ import annotations

import inspect
from functools import partialmethod, singledispatchmethod

from dengine_sm._adapters.simple.definition import CONTRACT, READS, is_marked
from dengine_sm.contract import BaseStateMachine

REFUSED = {
    "apply_chunk": "move its code into apply",
    "generate_snapshot_data": "move its code into save",
    "apply_snapshot_from_file": "move its code into load",
    "handle_query": "move its code into query",
    "settings_command": "send the settings as a command",
    "limit_answers": "limit the answers in apply",
    "destroy_state": "keep the state in self.directory",
    "users": "",
}
"""The names that no method may have, each with the way to do its work in four methods, if any.

If a node ignored one of these, a replay could give another state, or a server demand no login.
"""
_CALLED = *READS, "next_deadline", "prometheus_metrics"
_WAYS = {"start": "move its code into __init__", "stop": "move its code into close"}


def override_findings(cls: type) -> list[str]:
    """Return a message for each method of a subclass that a node would ignore by mistake."""
    findings = []
    for name in CONTRACT:
        if name in REFUSED:
            if has_method(cls, name):
                findings.append(refusal(name))
        elif name not in _CALLED and _is_override(cls, name):
            findings.append(refusal(name, "has @override"))
    return findings


def refusal(name: str, sign: str = "has the name of a method of the contract") -> str:
    """Return the finding for an override, with the ways to correct it."""
    remedy = "subclass BaseStateMachine instead"
    if way := REFUSED.get(name) or _WAYS.get(name):
        remedy = f"{way}, or {remedy}"
    return (
        f"{name}: {sign}, but a node never calls it on a SimpleStateMachine. Rename it if it is "
        f"only for your own code. Otherwise {remedy}"
    )


def has_method(cls: type, name: str) -> bool:
    """Tell whether a class has a method of this name, and not data or a property."""
    member = inspect.getattr_static(cls, name, None)
    if isinstance(member, type):
        return False
    return callable(member) or isinstance(
        member, classmethod | partialmethod | singledispatchmethod
    )


def _is_override(cls: type, name: str) -> bool:
    """Tell whether a class declares with `@override` that a method is the contract's."""
    owners = [base for base in cls.__mro__ if name in vars(base) and base is not BaseStateMachine]
    if not (owners and has_method(cls, name)):
        return False

    # Only the last class in the MRO counts. The methods before it override the author's own.
    first_owner = owners[-1]
    return is_marked(vars(first_owner)[name]) or is_marked(getattr(first_owner, name))
