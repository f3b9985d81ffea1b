"""Lets a section tell a setting that was given its default value from an omitted one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Self, cast

import attrs

GIVEN_DEFAULTS = "given_defaults"
"""The name of the only field of a section that is no setting."""


class _KeepsArguments:
    """Keeps the constructor's arguments, because attrs does not tell which ones were passed."""

    __slots__ = ("_arguments",)
    _arguments: dict[str, object]

    def __new__(cls, *positional: object, **keywords: object) -> Self:
        fields = attrs.fields(cast("type[Section]", cls))
        names = [field.name for field in fields if not field.kw_only]
        arguments = dict(zip(names, positional, strict=False))

        # `attrs.evolve` passes its changes first. Like `attrs.asdict`, it then lists the other
        # fields in their order, which begins with `given_defaults`. Those are only copied.
        for name, value in keywords.items():
            arguments[name] = value
            if name == GIVEN_DEFAULTS:
                break

        section = super().__new__(cls)
        object.__setattr__(section, "_arguments", arguments)
        return section


@attrs.frozen
class Section(_KeepsArguments):
    """A section in which it matters whether a setting was given or omitted."""

    _OMISSION_MATTERS: ClassVar[tuple[str, ...]] = ()
    """The settings that have another effect if they are omitted than with their default value."""

    given_defaults: tuple[str, ...] = attrs.field(default=(), kw_only=True, converter=tuple)
    """The settings that were given their default value. The constructor works that out."""

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, GIVEN_DEFAULTS, self._given_defaults_in(self._arguments))
        object.__delattr__(self, "_arguments")

    def _given_defaults_in(self, arguments: Mapping[str, object]) -> tuple[str, ...]:
        given = {*arguments, *self.given_defaults}
        return tuple(
            name for name in self._OMISSION_MATTERS if name in given and _has_default(self, name)
        )

    def omitted(self) -> list[str]:
        """Return the settings that were omitted, among those for which that matters."""
        defaults = [name for name in self._OMISSION_MATTERS if _has_default(self, name)]
        return [name for name in defaults if name not in self.given_defaults]

    def is_given(self, name: str) -> bool:
        """Tell whether a setting was given, if it is one whose omission matters."""
        return name not in self.omitted()


def _has_default(section: Section, name: str) -> bool:
    field = attrs.fields_dict(type(section))[name]
    return bool(getattr(section, name) == field.default)


def settings_in(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings in the result of `attrs.asdict` for a section."""
    return {name: value for name, value in table.items() if name != GIVEN_DEFAULTS}
