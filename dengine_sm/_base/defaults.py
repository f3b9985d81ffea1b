"""Default values that can be told from an equal value that the user has given.

The mark is the value's class, so it survives `attrs.evolve`, `attrs.asdict` and copying.
"""

from __future__ import annotations

from pathlib import Path, PosixPath


class _Default:
    __slots__ = ()


class DefaultText(_Default, str):
    """A default string."""

    __slots__ = ()


class DefaultInt(_Default, int):
    """A default integer."""


class DefaultFloat(_Default, float):
    """A default float."""


class DefaultPath(PosixPath):
    """A default path. Paths that derive from it have its class too, so its value counts as well."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(Path(self))


DATA_DIR = DefaultPath("dengine-data")


def is_given(value: object) -> bool:
    """Tell whether the value of a setting was given, even if it equals the default."""
    return not (isinstance(value, _Default) or (type(value) is DefaultPath and value == DATA_DIR))
