"""Keeps a cached value of a machine only if computing it has read no state.

A machine's instance outlives its calls and their rollbacks. A cached value that depends on the
state would therefore go stale.
"""

from __future__ import annotations

import gc
import inspect
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial, wraps
from types import FunctionType
from typing import Any

FOR_A_CACHE = (
    "In place of a cache, put @functools.cache on the method that computes its values, below "
    "@query if it has that"
)
"""The advice for an attribute that a query fills, and that is not meant to be stored."""

_CACHED_FUNCTION: Any = type(lru_cache(0)(len))
_SCOPE = "__scope__"


class _Observer:
    """A proxy for a machine's `Scope` that records each use, to detect reads of the state."""

    def __init__(self, scope: Any, uses: list[str]) -> None:
        vars(self).update(scope=scope, uses=uses)

    def __getattr__(self, name: str) -> Any:
        self.uses.append(name)
        return getattr(self.scope, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.scope, name, value)


def _observed(compute: Callable[[], Any], arguments: Sequence[Any]) -> tuple[Any, bool]:
    """Call `compute`; return its result, and whether it has read the state of a machine.

    Only the machines among `arguments` are observed. A read normally goes through the machine's
    `Scope`, where an `_Observer` notices it. A container object that the machine already holds as
    an attribute would bypass the scope, so such attributes are removed during the call.
    """
    uses: list[str] = []
    hidden_attributes = []
    for machine in arguments:
        if hasattr(type(machine), "__body__") and _SCOPE in (attributes := vars(machine)):
            names = [_SCOPE, *(attributes.keys() & machine.fields.keys())]
            originals = {name: attributes.pop(name) for name in names}
            hidden_attributes.append((attributes, originals))
            attributes[_SCOPE] = _Observer(originals[_SCOPE], uses)

    try:
        value = compute()
        return value, bool(uses) or _reads_later(
            value, [attributes for attributes, _ in hidden_attributes]
        )
    finally:
        for attributes, originals in reversed(hidden_attributes):
            attributes.update(originals)


def _reads_later(value: Any, attributes: Sequence[dict[str, Any]]) -> bool:
    """Tell whether a value is a generator or function that could read a machine's state later.

    It could if its local variables or its closure refer directly to a machine. `attributes` has the
    `__dict__` of each machine to look for.
    """
    referents: list[Any] = []
    if inspect.isgenerator(value):
        referents += inspect.getgeneratorlocals(value).values()
    elif isinstance(value, _CACHED_FUNCTION | FunctionType):
        cells = getattr(inspect.unwrap(value), "__closure__", None) or ()
        referents += gc.get_referents(*cells)
    return any(
        getattr(referent, "__dict__", None) is machine_dict
        for referent in referents
        for machine_dict in attributes
    )


class ObservedProperty(cached_property[Any]):
    """A `cached_property` of a machine that caches only values computed without reading state."""

    def __get__(self, machine: Any, owner: Any = None) -> Any:
        if machine is None:
            return self
        value, has_read = _observed(partial(self.func, machine), [machine])
        vars(machine).pop(self.attrname, None)  # a mixin's property may have stored its value
        if not has_read:
            vars(machine)[self.attrname] = value
        return value


class _NotKeptError(Exception):
    """Raised with a function's result to keep `lru_cache` from caching that result.

    A wrapper outside the cache catches it, and returns the result.
    """


def observing(member: Any) -> Any:
    """Wrap a method that has `functools.cache`, so that it caches nothing computed from the state.

    `member` may be any attribute of a class. One without such a cache is returned unchanged.
    """
    if type(member) in (staticmethod, classmethod):
        inner = observing(member.__func__)
        return member if inner is member.__func__ else type(member)(inner)
    if type(member) is property and isinstance(member.fget, _CACHED_FUNCTION):
        return member.getter(observing(member.fget))
    if not isinstance(member, _CACHED_FUNCTION):
        return member

    function = member.__wrapped__

    def compute(*args: Any, **kwargs: Any) -> Any:
        value, has_read = _observed(partial(function, *args, **kwargs), [*args, *kwargs.values()])
        if has_read:
            raise _NotKeptError(value)
        return value

    cached = lru_cache(**member.cache_parameters())(compute)

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return cached(*args, **kwargs)
        except _NotKeptError as passed:
            return passed.args[0]

    for name in ("cache_info", "cache_clear", "cache_parameters"):
        setattr(call, name, getattr(cached, name))
    return call
