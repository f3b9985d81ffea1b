"""Keeps the newer fields of the records that old code reads in the past, and then puts back.

An object has no place for a field that its class lacks, so the process remembers these fields for
each record that such a query returns. A command that gets the very object carries them along, as a
timer does. Their shapes follow the call, after its decimal and trace contexts, in a byte string:

    [[shape of each argument], [[content of a possible copy, newer fields of its original], ...]]

A copy does not get the fields. The node has a warning if the command stores one without them.
An equal record that shares no object with the original may be new, so it only causes a warning.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, ClassVar, NamedTuple, TypeVar

from dengine_sm._base.codec import decode_any, encode, split_first
from dengine_sm.application._types.copies import Trace, exact_traces, newer_values, only_equal
from dengine_sm.application._types.passed_on import passed_on
from dengine_sm.application._types.record_origins import ORIGINS, Carrier, Origins, arguments_in
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import RecordShape, StoredShape
from dengine_sm.application._types.values import Merge, Type, call_codec

T = TypeVar("T")

_KEPT = 100_000
"""So many entries stay even if their records are gone, because the program may have copies."""


class PastRecords(Origins):
    """What this process has read in the past. An instance encodes the arguments of one command."""

    returned: ClassVar[dict[int, Carrier]] = {}
    """By their ids. Not every record can have a weak reference, so `_sweep` releases them."""
    _originals: ClassVar[dict[Trace, tuple[RecordShape, Any]]] = {}
    """The data of the records with newer values that queries have read, returned or not."""
    _sweep_at: ClassVar[int] = _KEPT

    def __init__(self) -> None:
        super().__init__({})
        self._resembled: list[tuple[Trace, dict[str, Any]]] = []

    @classmethod
    def exist(cls) -> bool:
        """Tell whether a command may have to carry anything."""
        return bool(cls.returned or cls._originals)

    @classmethod
    def read_by(cls, query: Callable[..., T], *args: Any) -> T:
        """Run a query, and remember the records that it reads."""
        if len(cls.returned) + len(cls._originals) > cls._sweep_at:
            cls._sweep()
        with _noted_by(Origins({})) as origins:
            result = query(*args)
        for shape, data in origins.noted().values():
            cls._note_original(shape, data)
        return result

    @classmethod
    def _note_original(cls, shape: RecordShape, data: Any) -> None:
        if newer_values(shape, data):
            cls._originals.update(dict.fromkeys(exact_traces(shape, data), (shape, data)))

    @classmethod
    def _sweep(cls) -> None:
        cls._originals.clear()
        for key in reversed([*cls.returned]):  # a record comes before its parts
            carrier = cls.returned.get(key)
            if carrier and sys.getrefcount(carrier[0]) > 2:  # the carrier and this call have one
                cls._note_original(carrier[2], carrier[1])
            else:
                cls.returned.pop(key, None)
        cls._sweep_at = 2 * (len(cls.returned) + len(cls._originals)) + _KEPT

    @classmethod
    def copy_of(cls, type_: Type, result: Any) -> Any:
        """Within `read_by`, copy a query's result, and remember the newer fields of its records."""
        (data,), shapes = passed_on([type_], [result], [])
        with _noted_by(Origins({})) as origins:
            copy = (_codec_of(type_, shapes[0]) if shapes else call_codec(type_)).decode(data)
        for key, (record, number, shape) in origins._records.items():
            cls.returned[key] = record, origins._data[number], shape
        return copy

    def marked(self, record: object, shape: RecordShape, codec: Codec) -> Any:
        """Return the data of an argument, with its newer fields if it is a record of the past."""
        data = codec.encode(record)
        if found := self.returned.get(id(record)):
            return self._carrying(shape.name, data, found[1], found[2])
        *ids, content = exact_traces(shape, data)
        copied = next(filter(None, map(self._originals.get, ids)), None)
        if original := copied or self._originals.get(content):
            newer = {key: one for key, one in original[1].items() if key in original[0].unknown}
            self._resembled.append((content if copied else only_equal(content), newer))
        return data

    def sent(self, types: Sequence[Type], args: Sequence[Any]) -> tuple[list[Any], bytes] | None:
        """Return the data of a command's arguments, and its suffix; None if it needs none."""
        with _noted_by(self):
            values, shapes = passed_on(types, args, [])
        has_any = shapes or self._resembled
        return (values, encode(encode([shapes or [], self._resembled]))) if has_any else None


class PutBack(NamedTuple):
    """The arguments of a command that gets records of the past, and the suffix of its call."""

    values: list[Any]
    described: bytes

    @classmethod
    def of(cls, values: list[Any], suffix: bytes) -> PutBack | None:
        """Find the description in what follows a call, if it is there."""
        while suffix:
            try:
                item, suffix = split_first(suffix)
            except ValueError:
                return None
            if type(item) is bytes:
                return cls(values, item)
        return None

    def arguments(self, types: Sequence[Type], decode: Callable[..., list[Any]]) -> Sequence[Any]:
        """Return the arguments, given `Operation.decode`."""
        shapes, copies = decode_any(self.described)
        codecs = dict(zip(types, map(_codec_of, types, shapes), strict=False))
        decode = partial(decode, codec_of=lambda one: codecs.get(one) or call_codec(one))
        return arguments_in(decode, self.values, [(tuple(a), dict(b)) for a, b in copies])


@contextmanager
def _noted_by(origins: Origins) -> Iterator[Origins]:
    token = ORIGINS.set(origins)
    try:
        yield origins
    finally:
        ORIGINS.reset(token)


def _codec_of(type_: Type, shape: StoredShape) -> Codec:
    merged = type_.merged(shape, "", merge := Merge())
    return call_codec(type_) if merge.problems else type_.codec(merged)
