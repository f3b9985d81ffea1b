"""Remembers, during a command, the data that each record came from, if its class lacks fields.

So a record keeps these fields wherever the command puts it. Its encoded form names the origin by a
number, which `keeping.py` replaces before anything is stored.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._types.scalars import Codec

ORIGIN = "@"
"""Key of that number in the data of a record."""


class Origins:
    """Those of one command."""

    def __init__(self) -> None:
        self.data: list[dict[str, Any]] = []
        self._numbers: dict[bytes, int] = {}
        """Equal data has one number, so that an unchanged record encodes as its copy does."""
        self._records: dict[int, tuple[object, int, object]] = {}
        """By their ids, which stay theirs while they are held here."""

    def note(self, record: object, data: dict[str, Any], unknown: object) -> None:
        """Remember what a record was decoded from."""
        number = data.get(ORIGIN)
        if number is None:
            number = self._numbers.setdefault(encode(data), len(self.data))
            self.data += [data] * (number == len(self.data))
        self._records[id(record)] = record, number, unknown

    def mark_of(self, record: object, unknown: object) -> dict[str, int]:
        """Return what names a record's origin in its data; nothing for a new record."""
        found = self._records.get(id(record))
        return {ORIGIN: found[1]} if found and found[2] == unknown else {}


ORIGINS: ContextVar[Origins | None] = ContextVar("origins", default=None)


def traced(codec: Codec, unknown: object) -> Codec:
    """Return the codec of a record that notes and names origins.

    Args:
        codec: of the record.
        unknown: the types of the fields that it lacks. Newer code may have split its class in two,
            and a record that moves to a place with other such fields counts as new.
    """

    def decode(data: Any) -> Any:
        if (origins := ORIGINS.get()) is None or type(data) is not dict:
            return codec.decode(data)
        record = codec.decode({key: one for key, one in data.items() if key != ORIGIN})
        origins.note(record, data, unknown)
        return record

    def encode_traced(record: Any) -> Any:
        origins = ORIGINS.get()
        return codec.encode(record) | (origins.mark_of(record, unknown) if origins else {})

    return Codec(encode_traced, decode, codec.identify)
