"""Default values that can be told from an equal value that the user has given.

Each default is a plain value that is recognized by its identity, which survives `attrs.evolve` and
`attrs.asdict`. Pickling or copying a section of the configuration loses identities. So in the state
that is pickled or copied, an instance of a marker class such as `DefaultText` stands for the
default.
"""

from __future__ import annotations

from pathlib import Path, PosixPath
from typing import Any, TypeVar, cast

import attrs

T = TypeVar("T")

# These values are computed, because Python may use one object for a literal here and an equal
# literal in the user's code.
NODE_NAME = b"node-1".decode()
BACKEND = b"file".decode()
LISTEN = b"127.0.0.1:9081".decode()
DATA_DIR = Path("dengine-data")
NO_AGE = float("0")

ONE_LIMIT = float("0")
"""A 0 that `HistorySection` stores as `max_age_s` to remember that the user gave only one limit.

Examples are `HistorySection(max_age_s=0)` and `HistorySection(max_bytes=1000)`. Defaults are
recognized by their identity. That cannot work for `max_bytes`, because Python has only one integer
0, so the identity of this float records the fact instead.
"""


class DefaultText(str):
    """In a pickled configuration, marks a string setting that was left at its default."""

    __slots__ = ()


class DefaultInt(int):
    """In a pickled configuration, marks an integer setting that was left at its default."""


class DefaultFloat(float):
    """In a pickled configuration, marks a float setting that was left at its default."""


class DefaultPath(PosixPath):
    """In a pickled configuration, marks a `data_dir` that was left at its default."""

    __slots__ = ()


_MARKED = {
    id(NODE_NAME): DefaultText(NODE_NAME),
    id(BACKEND): DefaultText(BACKEND),
    id(LISTEN): DefaultText(LISTEN),
    id(DATA_DIR): DefaultPath(DATA_DIR),
    id(NO_AGE): DefaultFloat(NO_AGE),
}


def is_given(value: object) -> bool:
    """Tell whether the value of a setting was given, even if it equals the default."""
    return id(value) not in _MARKED


def marked(value: object) -> object:
    """Return what to pickle for the value of a setting.

    A default is recognized by its identity, which a pickle loses. So it is replaced by an equal
    instance of a marker class, such as `DefaultText`. Any other value is returned unchanged.
    """
    return _MARKED.get(id(value), value)


def _unmarked(value: object) -> object:
    if isinstance(value, DefaultPath):
        return DATA_DIR
    if isinstance(value, DefaultText):
        return next(default for default in (NODE_NAME, BACKEND, LISTEN) if default == value)
    return value


def keeps_defaults(cls: type[T]) -> type[T]:
    """Make the copies and pickles of a section remember which settings are at their defaults.

    Put this decorator above the attrs decorator, whose `__getstate__` and `__setstate__` it
    replaces.
    """

    def get_state(self: Any) -> dict[str, object]:
        return {field.name: marked(getattr(self, field.name)) for field in attrs.fields(type(self))}

    def set_state(self: Any, state: dict[str, object]) -> None:
        for name, value in state.items():
            object.__setattr__(self, name, _unmarked(value))

    patched = cast("Any", cls)
    patched.__getstate__ = get_state
    patched.__setstate__ = set_state
    return cls
