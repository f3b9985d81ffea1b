"""Tells the attributes that commands change from those that only other calls change.

A query may count its hits, and `flush` may note how far it has come. No snapshot has to keep that.
So wherever commands and other calls alternate, each attribute is compared with its *fingerprint*,
until commands have changed it once.

A fingerprint has the whole value, because a command may fill a list that a query has put into a
`defaultdict`. A value that is too large for that counts as changed by commands, which is safe.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dengine_sm._adapters.simple.attributes import (
    Kind,
    container_fields,
    fields_of,
    is_scalar,
    kind_of,
    slots_of,
)
from dengine_sm._adapters.simple.changes import shows_content

_MOST_WHEN_EMPTY = 200
"""The largest fingerprint in the empty state. It is small, because constants stay in view."""
_MOST = 10_000
"""The largest fingerprint of a value that other calls have filled, such as a cache."""
_HOLDER_COST = 20
"""A container or an object takes as long to read as this many scalars."""
_ABSENT = object()
_UNKNOWN = object()


class Origins:
    """Knows which public attributes of one machine no command has changed.

    Args:
        machine: the instance, which has the empty state. It is not kept alive.
    """

    def __init__(self, machine: object) -> None:
        self._fingerprints: dict[str, object] = {}
        self._of_commands: set[str] = set()
        self._has_slots = bool(slots_of(type(machine)))

        for name, value in fields_of(machine).items():
            cls: type = type(value)
            fingerprint = _UNKNOWN
            with suppress(Exception):
                # A handle, such as a lock, shows no change, so it is not worth the time.
                if not name.startswith("_") and (is_scalar(cls) or kind_of(cls)):
                    fingerprint = _fingerprint(value, machine, _MOST_WHEN_EMPTY)
            self._keep(name, fingerprint)

    def may_commands_have_changed(self, name: str) -> bool:
        """Tell whether commands have changed an attribute, or that cannot be ruled out."""
        return name in self._of_commands

    def note(self, machine: object, *, by_commands: bool) -> None:
        """Ascribe all changes since the last note to commands and loads, or else to other calls."""
        # This may run twice for each chunk, and `fields_of` is slow.
        fields = fields_of(machine) if self._has_slots else getattr(machine, "__dict__", {})
        for name in (fields.keys() | self._fingerprints.keys()) - self._of_commands:
            value = fields.get(name, _ABSENT)
            before = self._fingerprints.get(name, _ABSENT)
            if value is before:  # a scalar is its own fingerprint
                continue

            try:
                now = _UNKNOWN if name.startswith("_") else _fingerprint(value, machine, _MOST)
                if not by_commands:
                    self._keep(name, now)
                elif now != before:
                    self._keep(name, _UNKNOWN)
            except Exception:  # another thread may change a container, or `!=` may fail
                self._keep(name, _UNKNOWN)

    def _keep(self, name: str, fingerprint: object) -> None:
        if fingerprint is _UNKNOWN:
            self._of_commands.add(name)
            self._fingerprints.pop(name, None)
        else:
            self._fingerprints[name] = fingerprint


def _fingerprint(value: object, machine: object, most: int) -> object:
    """Return a scalar as it is, and a flat list of the classes and scalars in any other value.

    The result is `_UNKNOWN` if the value has an array or the like, or costs more than `most`.
    """
    class_of_value: type = type(value)
    if value is _ABSENT or is_scalar(class_of_value):
        return value

    found: list[object] = []
    holders: list[Any] = [value]
    for holder in holders:  # the loop extends the list, and `most` also ends a cycle
        cls: type = type(holder)
        kind = None if holder is machine else kind_of(cls)
        size = 0 if kind in (None, Kind.OBJECT) else len(holder)
        is_too_large = len(found) + size + _HOLDER_COST * len(holders) > most
        if is_too_large or (kind is None and shows_content(holder)):
            return _UNKNOWN

        parts = _parts_of(holder, kind) if kind else []
        found += cls, len(parts)
        if all(map(is_scalar, {*map(type, parts)})):
            found += parts
            continue

        for part in parts:
            class_of_part: type = type(part)
            if is_scalar(class_of_part):
                found.append(part)
            else:
                found.append(_ABSENT)
                holders.append(part)
    return found


def _parts_of(holder: Any, kind: Kind) -> list[Any]:
    """Return the keys, items, names and attributes of a container or an object."""
    if kind is Kind.OBJECT:
        fields = fields_of(holder)
        return [*fields, *fields.values()]

    # A subclass of `dict` may change when it is read, as an LRU cache does.
    items = [*dict.keys(holder), *dict.values(holder)] if kind is Kind.MAPPING else holder
    fields = container_fields(holder)
    return [*items, *fields, *fields.values()]
