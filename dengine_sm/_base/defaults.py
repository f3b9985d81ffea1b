"""Default values that can be told from an equal value that the user has given.

Each is a plain value, and its identity is the mark. That survives `attrs.evolve` and
`attrs.asdict`. In a pickle or a copy of a section, the mark is a class, as in release 0.5.0.
"""

from __future__ import annotations

from pathlib import Path, PosixPath
from typing import Any, TypeVar, cast

import attrs

T = TypeVar("T")

# These are computed, because Python may share a literal with an equal one of the user.
NODE_NAME = b"node-1".decode()
BACKEND = b"file".decode()
DATA_DIR = Path("dengine-data")
NO_AGE = float("0")

ONE_LIMIT = float("0")
"""The age of 0 in a `[history]` of which exactly one limit was given.

Python has only one integer 0, so the age carries the mark of `max_bytes` too.
"""


class DefaultText(str):
    """A default string in a pickle."""

    __slots__ = ()


class DefaultInt(int):
    """A default integer in a pickle."""


class DefaultFloat(float):
    """A default float in a pickle."""


class DefaultPath(PosixPath):
    """The default path in a pickle; in one of 0.5.0, also a path that derives from it."""

    __slots__ = ()


_MARKED = {
    id(NODE_NAME): DefaultText(NODE_NAME),
    id(BACKEND): DefaultText(BACKEND),
    id(DATA_DIR): DefaultPath(DATA_DIR),
    id(NO_AGE): DefaultFloat(NO_AGE),
}


def is_given(value: object) -> bool:
    """Tell whether the value of a setting was given, even if it equals the default."""
    return id(_plain(value)) not in _MARKED


def marked(value: object) -> object:
    """Return what stands for a value in a pickle."""
    return _MARKED.get(id(value), value)


def _plain(value: object) -> object:
    if isinstance(value, DefaultPath):
        return DATA_DIR if value == DATA_DIR else Path(value)
    if isinstance(value, DefaultText):
        return NODE_NAME if value == NODE_NAME else BACKEND
    return value


def keeps_defaults(cls: type[T]) -> type[T]:
    """Let the pickles of an attrs class keep the marks, and lack the fields that it has gained.

    Put this decorator above that of attrs, whose own method would leave such a field unset.
    """

    def get_state(self: Any) -> dict[str, object]:
        return {one.name: marked(getattr(self, one.name)) for one in attrs.fields(type(self))}

    def set_state(self: Any, state: dict[str, object]) -> None:
        for field in attrs.fields(type(self)):
            value: Any = state.get(field.name, field.default)
            value = value.factory() if type(value) is attrs.Factory else _plain(value)
            object.__setattr__(self, field.name, value)

    patched = cast("Any", cls)
    patched.__getstate__, patched.__setstate__ = get_state, set_state
    return cls
