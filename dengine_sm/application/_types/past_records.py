"""Keeps the newer fields of records that old code reads from an earlier state, and stores again.

An object has no place for a field that its class lacks, so the process remembers these fields for
each record that a query of an earlier state returns. A command that gets the very object carries
the fields along, as a timer does. Their shapes follow the call, after its decimal and trace
contexts, in a byte string:

    [[shape of each argument], [[content of a possible copy, newer fields of its original], ...]]

A copy does not get the fields. If the command stores a copy without them, the node warns, or a
strict machine refuses. An equal record that shares no object with the original may be new, so it
causes only a warning, also in a strict machine.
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
"""The number of entries that `PastRecords` keeps even if their records are no longer in use,
because the program may still have copies of these records.
"""


class PastRecords(Origins):
    """Remembers the unknown fields of the records that this process read from earlier states.

    The class holds these records for the whole process. An instance encodes the arguments of one
    command, and adds the remembered fields to them.
    """

    returned: ClassVar[dict[int, Carrier]] = {}
    """The records that queries of earlier states have returned, by their ids. Not every record can
    have a weak reference, so `_sweep` releases the unused ones.
    """
    _originals: ClassVar[dict[Trace, tuple[RecordShape, Any]]] = {}
    """The shape and data of each record that a query of an earlier state has read, returned or not,
    if it has values in fields that its class lacks. The keys are the evidence that would identify a
    copy.
    """
    _sweep_at: ClassVar[int] = _KEPT

    def __init__(self) -> None:
        super().__init__({})
        self._resembled: list[tuple[Trace, dict[str, Any]]] = []

    @classmethod
    def exist(cls) -> bool:
        """Tell whether any record is remembered, so that a command's arguments need a check."""
        return bool(cls.returned or cls._originals)

    @classmethod
    def read_by(cls, query: Callable[..., T], *args: Any) -> T:
        """Run a query of an earlier state, and remember the records that it reads."""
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
        for key in reversed([*cls.returned]):  # release a record before its parts, which it holds
            carrier = cls.returned.get(key)
            # The tuple `carrier` and the argument of `getrefcount` account for two references.
            if carrier and sys.getrefcount(carrier[0]) > 2:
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
        """Encode a record, and add its unknown fields if it was read from an earlier state.

        A record that only resembles such a record is noted, so that the node can warn of it.
        """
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
        """Return the encoded arguments of a command, and the suffix to append to its call.

        The result is None if no argument is, or resembles, a record from an earlier state.
        """
        with _noted_by(self):
            values, shapes = passed_on(types, args, [])
        has_any = shapes or self._resembled
        return (values, encode(encode([shapes or [], self._resembled]))) if has_any else None


class PutBack(NamedTuple):
    """The encoded arguments of a command that gets records which were read from an earlier state.

    `described` is the part of the call's suffix that describes the newer fields of these records.
    """

    values: list[Any]
    described: bytes

    @classmethod
    def of(cls, values: list[Any], suffix: bytes) -> PutBack | None:
        """Return a `PutBack` if the suffix of a call describes records from an earlier state."""
        while suffix:
            try:
                item, suffix = split_first(suffix)
            except ValueError:
                return None
            if type(item) is bytes:
                return cls(values, item)
        return None

    def arguments(self, types: Sequence[Type], decode: Callable[..., list[Any]]) -> Sequence[Any]:
        """Decode the arguments with their newer fields; `decode` is `Operation.decode`."""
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
