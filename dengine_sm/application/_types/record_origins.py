"""Remembers the data that each record with unknown fields was decoded from, during a command.

A record thus keeps these fields wherever the command puts it. Its encoded form names the origin by
a number, which `unknown_fields.py` replaces before anything is stored.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._types.scalars import Codec

ORIGIN = "@"
"""The key of the origin's number in the data of a record."""


class Origins:
    """The origins of the records that one command has decoded."""

    def __init__(self) -> None:
        self.data: list[dict[str, Any]] = []
        self._numbers: dict[bytes, int] = {}
        """Equal data has one number, so that an unchanged record encodes as its copy does."""
        self._records: dict[int, tuple[object, int, object]] = {}
        """The records by their ids. Holding a record here keeps its id from being reused."""

    def note(self, record: object, data: dict[str, Any], unknown: object) -> None:
        """Remember the data that a record was decoded from."""
        number = data.get(ORIGIN)
        if number is None:
            number = self._numbers.setdefault(encode(data), len(self.data))
            self.data += [data] * (number == len(self.data))
        self._records[id(record)] = record, number, unknown

    def mark_of(self, record: object, unknown: object) -> dict[str, int]:
        """Return the item that names a record's origin in its data; a new record has none."""
        found = self._records.get(id(record))
        return {ORIGIN: found[1]} if found and found[2] == unknown else {}


ORIGINS: ContextVar[Origins | None] = ContextVar("origins", default=None)


def traced(codec: Codec, unknown: object) -> Codec:
    """Wrap the codec of a record, so that decoding notes its origin and encoding names it.

    Args:
        codec: the codec to wrap.
        unknown: the types of the unknown fields. Newer code may have split the class in two, so a
            record that moves to a place with other unknown fields counts as new.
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
