"""Compares an object's members with those of a protocol, without calling any method."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from functools import cache
from types import FunctionType, MethodType
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

T = TypeVar("T")
Method = Callable[..., Any]

ONLY_A_STUB = "missing; the class inherits only the protocol's stub"

_fitting = WeakKeyDictionary[Method, Method]()
"""For the function of each bound method without a mismatch, the protocol's method that it fits."""


@cache
def methods_of(*protocols: type) -> Mapping[str, Method]:
    """Return the methods that protocols declare themselves, by name."""
    return {
        name: method
        for protocol in protocols
        for name, method in vars(protocol).items()
        if inspect.isfunction(method) and not name.startswith("_")
    }


def offered(owner: object, protocol: Callable[..., T]) -> T | None:
    """Return `owner` if it has every member that an optional protocol declares, and else None.

    Unlike `isinstance`, this finds members that a wrapper forwards with `__getattr__`, on every
    version of Python. A member that is None counts as missing.
    """
    has_all = all(getattr(owner, name, None) is not None for name in _members_of(protocol))
    return cast("T", owner) if has_all else None


@cache
def _members_of(protocol: Any) -> list[str]:
    names = [*vars(protocol), *inspect.get_annotations(protocol)]
    return [name for name in names if not name.startswith("_")]


def attribute(owner: object, name: str) -> Any:
    """Return an attribute, or None if it is missing or reading it raises an exception."""
    try:
        return getattr(owner, name)
    except Exception:
        return None


def class_of(owner: object) -> type:
    """Return the class of an object, or the user's class if the object is this library's wrapper.

    A wrapper around a user's state machine names that class in `__adapted_class__`.
    """
    return (attribute(owner, "__dict__") or {}).get("__adapted_class__") or type(owner)


def signature_of(function: Method, *, resolves: bool = False) -> inspect.Signature:
    """Return a signature, even if an annotation names what only a type checker imports.

    From Python 3.14 on, the annotations are returned as text. With `resolves`, they are evaluated,
    and only those that cannot be resolved stay unevaluated.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        format = Format.FORWARDREF if resolves else Format.STRING
        return inspect.signature(function, annotation_format=format)
    return inspect.signature(function)


def stubs_in(owner: object, *protocols: type) -> list[str]:
    """Return the names of the methods that an object has only inherited from the protocols.

    Such a method is a *stub*: it has no code, and returns None.
    """
    return [
        name
        for name, stub in methods_of(*protocols).items()
        if attribute(attribute(owner, name), "__func__") is stub
    ]


def mismatches(expected: Method, method: Any) -> list[str]:
    """Return the reasons why `method` cannot be called like the protocol's method `expected`."""
    if not callable(method):
        return [f"{expected.__name__}: {'missing' if method is None else 'not a method'}"]
    if type(method) is not MethodType or type(method.__func__) is not FunctionType:
        return _compared(expected, method)
    if _fitting.get(method.__func__) is expected:
        return []

    findings = _compared(expected, method)
    if not findings:
        _fitting[method.__func__] = expected
    return findings


def _compared(expected: Method, method: Method) -> list[str]:
    name = expected.__name__
    findings = []
    wants_async = inspect.iscoroutinefunction(expected)
    takes_both = expected.__annotations__.get("return") == "_SyncOrAsync"
    if wants_async != inspect.iscoroutinefunction(method):
        is_acceptable = takes_both or (wants_async and _may_return_awaitable(method))
        if not is_acceptable:
            findings.append(f"{name}: expected {'async def' if wants_async else 'def'}")

    parameters = _parameters_of(expected)
    positional = [
        parameter.name for parameter in parameters if parameter.kind is not parameter.KEYWORD_ONLY
    ]
    keywords = {
        parameter.name: None for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY
    }
    signature: object = "an unknown signature"
    try:
        signature = observed = signature_of(method)
        observed.bind(*positional, **keywords)
    except (TypeError, ValueError):
        shown = ", ".join([*positional, *(["*", *keywords] if keywords else [])])
        findings.append(f"{name}: expected ({shown}), observed {signature}")

    return findings


@cache
def _parameters_of(expected: Method) -> list[inspect.Parameter]:
    """Return the parameters of a protocol's method, without `self`."""
    return [*inspect.signature(expected).parameters.values()][1:]


def _may_return_awaitable(method: Method) -> bool:
    """Tell whether a method that is not an `async def` may still return an awaitable.

    It may if it wraps a coroutine function, takes `*args` to forward them, or has an awaitable type
    as its return annotation.
    """
    try:
        signature = signature_of(method, resolves=True)
    except (TypeError, ValueError):
        return False
    returned = str(signature.return_annotation)
    return (
        inspect.iscoroutinefunction(inspect.unwrap(method))
        or any(
            parameter.kind is parameter.VAR_POSITIONAL
            for parameter in signature.parameters.values()
        )
        or any(word in returned for word in ("Awaitable", "Coroutine", "Future", "Task"))
    )
