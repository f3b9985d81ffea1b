"""Keeps the newer fields of a record that old code reads from an earlier state and stores again.

An *earlier state* is the state at a past log index. *Newer fields* are stored fields that the
reader's class lacks. An object has no place for these fields, so the process remembers them for
each record that a query of an earlier state returns. If that very object is then passed to a
command, the call includes the fields.

A byte string that describes the fields is appended to the encoded call, after the call's decimal
context and trace context. It encodes a pair of lists:

    [[shape of each argument], [[content of a possible copy, newer fields of its original], ...]]

The *content* of a record is the result of `copies.content_of`.

A *copy* is another record that shares a string or a large number, as the same object, with a
returned record, its *original*. A copy does not get the newer fields. If the command stores a copy
without them, the node warns, or a strict machine refuses. A record that only equals the original,
and shares no such object, may have been made from scratch. So it causes only a warning, also in a
strict machine.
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
"""How many entries `PastRecords` collects before it forgets the records that are no longer in use.
An unused record is not forgotten at once, because the program may still store a copy of it.
"""


class PastRecords(Origins):
    """Remembers the newer fields of the records that this process read from earlier states.

    The class holds these records for the whole process. An instance encodes the arguments of one
    command, and adds the remembered fields to them.
    """

    returned: ClassVar[dict[int, Carrier]] = {}
    """The records that queries of earlier states have returned, by their ids. Some record classes
    do not support weak references, so these are strong ones, and `_sweep` releases unused records.
    """
    _originals: ClassVar[dict[Trace, tuple[RecordShape, Any]]] = {}
    """The shape and data of records that queries have read from earlier states, for recognising
    copies of them. Only records with values in fields that their class lacks are kept. Each is
    stored under several keys: the `id` of each of its strings and large numbers, and its content.
    """
    _sweep_at: ClassVar[int] = _KEPT

    def __init__(self) -> None:
        super().__init__({})
        self._resembled: list[tuple[Trace, dict[str, Any]]] = []

    @classmethod
    def exist(cls) -> bool:
        """Tell whether this process remembers any record that it has read from an earlier state.

        If it does not, the arguments of commands need not be searched for such records.
        """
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
        # A record holds its nested records, and was added after them. Going backwards releases the
        # outer record first, so that the nested ones count as unused too.
        for key in reversed([*cls.returned]):
            carrier = cls.returned.get(key)
            # The tuple `carrier` and the argument of `getrefcount` account for two references.
            if carrier and sys.getrefcount(carrier[0]) > 2:
                cls._note_original(carrier[2], carrier[1])
            else:
                cls.returned.pop(key, None)
        cls._sweep_at = 2 * (len(cls.returned) + len(cls._originals)) + _KEPT

    @classmethod
    def copy_of(cls, type_: Type, result: Any) -> Any:
        """Copy the result of a query of an earlier state, for the query's caller.

        For each record in the copy, the stored fields that its class lacks are remembered in
        `returned`. The query must be running under `read_by`.
        """
        (data,), shapes = passed_on([type_], [result], [])
        with _noted_by(Origins({})) as origins:
            copy = (_codec_of(type_, shapes[0]) if shapes else call_codec(type_)).decode(data)
        for key, (record, data_position, shape) in origins._records.items():
            cls.returned[key] = record, origins._data[data_position], shape
        return copy

    def marked(self, record: object, shape: RecordShape, codec: Codec) -> Any:
        """Encode a record, and add its newer fields if it was read from an earlier state.

        A copy of such a record gets no newer fields, nor does a record that only equals it. Both
        are listed in `_resembled` instead, so that the node can give a warning.
        """
        data = codec.encode(record)
        if carrier := self.returned.get(id(record)):
            return self._carrying(shape.name, data, carrier[1], carrier[2])

        *ids, content = exact_traces(shape, data)
        original_of_copy = next(filter(None, map(self._originals.get, ids)), None)
        if original := original_of_copy or self._originals.get(content):
            newer = {key: value for key, value in original[1].items() if key in original[0].unknown}
            self._resembled.append((content if original_of_copy else only_equal(content), newer))
        return data

    def sent(self, types: Sequence[Type], args: Sequence[Any]) -> tuple[list[Any], bytes] | None:
        """Encode a command's arguments, with the fields remembered from earlier states.

        It returns the encoded arguments, and bytes that describe the added fields, which the caller
        appends to the encoded call. It returns None if no argument is a record from an earlier
        state, or a possible copy of such a record.
        """
        with _noted_by(self):
            values, shapes = passed_on(types, args, [])
        has_any = shapes or self._resembled
        return (values, encode(encode([shapes or [], self._resembled]))) if has_any else None


class PutBack(NamedTuple):
    """The arguments of a command that is given records which were read from an earlier state.

    An example is a command that restores a deleted record. The record may have stored fields that
    the caller's class lacks. `values` are the encoded arguments with these fields, and `described`
    is the encoded description of the fields, which the caller has appended to the call.
    """

    values: list[Any]
    described: bytes

    @classmethod
    def of(cls, values: list[Any], suffix: bytes) -> PutBack | None:
        """Return a `PutBack` if a call has records that were read from an earlier state, or None.

        `values` are the call's encoded arguments. `suffix` is the bytes that follow the encoded
        call, in which the caller describes such records.
        """
        while suffix:
            try:
                item, suffix = split_first(suffix)
            except ValueError:
                return None
            if type(item) is bytes:
                return cls(values, item)
        return None

    def arguments(self, types: Sequence[Type], decode: Callable[..., list[Any]]) -> Sequence[Any]:
        """Decode a call's arguments, and keep track of the fields that the caller's classes lack.

        `types` are the types of the command's parameters, and `decode` is the command's
        `Operation.decode`.
        """
        shapes, copies = decode_any(self.described)
        codecs = dict(zip(types, map(_codec_of, types, shapes), strict=False))
        decode = partial(decode, codec_of=lambda type_: codecs.get(type_) or call_codec(type_))
        return arguments_in(
            decode, self.values, [(tuple(content), dict(newer)) for content, newer in copies]
        )


@contextmanager
def _noted_by(origins: Origins) -> Iterator[Origins]:
    token = ORIGINS.set(origins)
    try:
        yield origins
    finally:
        ORIGINS.reset(token)


def _codec_of(type_: Type, shape: StoredShape) -> Codec:
    merge = Merge()
    merged = type_.merged(shape, "", merge)
    return call_codec(type_) if merge.problems else type_.codec(merged)
