"""Remembers where each record with unknown fields came from, during a command.

A record thus keeps these fields wherever the command puts it. Its encoded form names the origin by
a number, which `unknown_fields.py` replaces before anything is stored.

A Python caller sends every field that it knows, so an argument with a missing field comes from
older code. If the command stores it over another record, the missing fields are taken from that
record, and the command runs again. Its own code thus works with the stored values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, TypeAlias

from dengine_sm._base.codec import encode
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import RecordShape, Shape

ORIGIN = "@"
"""The key of the origin's number in the data of a record."""
PASSED_ON = {"": ""}
"""Stands for the unknown fields in the shape of an argument for a timer or task."""

Omitted: TypeAlias = Collection[tuple[type, str]]
"""The fields that a caller does not know, each as a class and a stored name."""
Incomplete: TypeAlias = dict[int, tuple[Any, dict[str, Any], set[str], Callable[[Any], Any]]]
"""Arguments by their ids: the record, its data, the missing fields, and the encoder of calls."""
INCOMPLETE: ContextVar[Incomplete | None] = ContextVar("incomplete", default=None)

_CACHED_NUMBERS = frozenset(range(-5, 1025))
"""CPython 3.15 has only one object for each of these integers, and for each single character.

Earlier versions stop at 256, but use the same range, so that all nodes refuse the same commands.
"""
_MAY_BE_DEFAULT = (
    "%s has changed %s for an older caller, whose argument has only the default in that field; "
    "if the new value depends on it, read the stored value instead"
)
MAY_BE_COPY = (
    "%s is missing the field %s, and has stored a record that may be a copy of another. A copy "
    "does not get the original's value in that field; store the original instead"
)


class NewerDataError(TypeError):
    """Older code has met a value that it cannot read, or could not keep."""


class OlderArguments(list[Any]):
    """The arguments of a call that has records with missing fields, and how to decode it again."""

    source: tuple[Callable[[list[Any]], Sequence[Any]], list[Any]]
    incomplete: Incomplete


def arguments_in(decode: Callable[[list[Any]], Sequence[Any]], values: list[Any]) -> Sequence[Any]:
    """Decode arguments; they are `OlderArguments` if a record among them has missing fields."""
    token = INCOMPLETE.set(found := Incomplete())
    try:
        args = decode(values)
    finally:
        INCOMPLETE.reset(token)
    if found:
        args = OlderArguments(args)
        args.source, args.incomplete = (decode, values), found
    return args


class Copies:
    """Finds the records that a record without an origin may be a copy of.

    Equal values are no proof, since a counter may well reach the value of another row. But each
    read makes new objects for strings and large numbers, and even a deep copy shares these.
    """

    def __init__(self) -> None:
        self.unindexed: list[tuple[RecordShape, dict[str, Any], bool]] = []
        """The data that was decoded (True) or encoded (False) since the last `find`, in order."""
        self._equal: dict[tuple[str, str], set[frozenset[Any]]] = {}
        """The newer values of the records read, by class and known fields."""
        self._read: dict[tuple[Any, ...], dict[str, Any]] = {}
        """Their data, by class and `_object_ids`. Holding it keeps the ids from being reused."""
        self._originals: dict[tuple[str, str], dict[str, Any] | None] = {}
        """By class and known fields, the original of the record that was encoded last."""

    def find(self, shape: RecordShape, new: Any) -> tuple[Any, Collection[frozenset[Any]]]:
        """Return the original's data or None, and the newer values of all equal records."""
        for one, data, is_read in self.unindexed:
            content, ids = (one.name, repr(known_in(one, data))), (*_object_ids(one, data),)
            if is_read:
                self._equal.setdefault(content, set()).add(frozenset(newer_values(one, data)))
                self._read[one.name, ids] = data
            else:
                self._originals[content] = self._read.get((one.name, ids)) if ids else None
        self.unindexed.clear()
        content = shape.name, repr(known_in(shape, new))
        return self._originals.get(content), self._equal.get(content, ())


def _object_ids(shape: Shape, data: Any) -> Iterator[int]:
    """Yield the ids of the scalars in some data, except for those that unrelated records share."""
    is_long = isinstance(data, str | bytes) and len(data) > 1
    is_large = isinstance(data, int | float) and data not in _CACHED_NUMBERS
    if (is_long or is_large) and shape.value_kind in ("str", "bytes", "int", "float"):
        yield id(data)
    fills = shape.fills if isinstance(shape, RecordShape) else {}
    for at, part, inner in shape.children(data):
        if inner != fills.get(at or ""):
            yield from _object_ids(part, inner)


def known_in(shape: Shape, data: Any) -> Any:
    """Return the known parts of some data, for comparing it without its unknown fields."""
    unknown = shape.unknown if isinstance(shape, RecordShape) else ()
    parts = [
        (at, known_in(one, inner)) for at, one, inner in shape.children(data) if at not in unknown
    ]
    if shape.kind in ("set of any", "frozenset of any"):
        return sorted(parts, key=repr)
    return parts if parts or isinstance(shape, RecordShape) else data


class Origins:
    """The origins of the records that one command has decoded, or received from older code."""

    def __init__(self, incomplete: Incomplete) -> None:
        self.data: list[dict[str, Any]] = []
        self._numbers: dict[bytes, int] = {}
        """Equal data has one number, so that an unchanged record encodes as its copy does."""
        self._records: dict[int, tuple[object, int, RecordShape]] = {}
        """The records by their ids. Holding a record here keeps its id from being reused."""
        self._incomplete, self.must_rerun = incomplete, False
        self._unstored: dict[int, Codec | None] = dict.fromkeys(incomplete)
        """The incomplete arguments that are not stored yet, each with the codec of its place."""
        self._defaults = {
            (type(record), key, encode(data_of(record)[key]))
            for record, _, missing, data_of in incomplete.values()
            for key in missing
        }
        self._missing = {one[:2] for one in self._defaults}
        self.new: dict[str, dict[bytes, bool]] = {}
        """The classes of the stored records without an origin.

        Each maps the data that the command has inserted to whether it counts as a copy.
        """
        self.copies = Copies()
        self.doubts: set[tuple[str, str]] = set()
        """The warnings to log if the command succeeds, each with its field."""
        self.error: NewerDataError | None = None
        """Fails the command when it ends, unless it has to run again."""

    def note(self, record: object, data: dict[str, Any], shape: RecordShape) -> None:
        """Remember the data that a record was decoded from."""
        number = data.get(ORIGIN)
        if number is None:
            number = self._numbers.setdefault(encode(data), len(self.data))
            self.data += [data] * (number == len(self.data))
            self.copies.unindexed.append((shape, data, True))
        self._records[id(record)] = record, number, shape

    def marked(self, record: object, shape: RecordShape, codec: Codec) -> Any:
        """Return a record's data, which names its origin; an incomplete argument's is negative.

        Newer code may have split the class in two, so a record that moves to a place with other
        unknown fields counts as new.
        """
        data, found = codec.encode(record), self._records.get(id(record))
        if shape.unknown is PASSED_ON and found and found[1] >= 0:
            for cls, key, _ in newer_values(found[2], self.data[found[1]]):
                if key not in data:
                    raise lost(cls, key, "passes the record to a timer or task, not its key")
        elif shape.unknown is PASSED_ON:  # what the caller has omitted stays omitted
            self.new.setdefault(shape.name, {})
            return {
                k: v for k, v in data.items() if (type(record), k, encode(v)) not in self._defaults
            }
        elif id(record) in self._incomplete:
            if id(record) in self._unstored:
                self._unstored[id(record)] = codec
            data[ORIGIN] = -id(record)
        elif found and found[2].unknown == shape.unknown:
            data[ORIGIN] = found[1]
            if self._defaults and found[1] >= 0:
                self._check_reset(type(record), shape, data, self.data[found[1]])
        else:
            self.copies.unindexed.append((shape, data, False))
        return data

    def _check_reset(self, cls: type, shape: RecordShape, new: Any, old: Any) -> None:
        """Fail if a field gets its default, which may be copied from an incomplete argument."""
        old = {**shape.fills, **old}
        for key in shape.unknown:
            if (cls, key) in self._missing and key in new and new[key] != old.get(key):
                is_fill = new[key] == shape.fills.get(key, new)
                if is_fill or (cls, key, encode(new[key])) in self._defaults:
                    self.error = lost(shape.name, key, "resets it to the default")
                else:
                    self.doubts.add((_MAY_BE_DEFAULT, f"{shape.name}.{key}"))

    def complete(self, number: int, old: dict[str, Any] | None) -> None:
        """Give an argument the missing fields of the record that it first overwrites."""
        if (codec := self._unstored.pop(-number, None)) and old is not None:
            _, data, missing, data_of = self._incomplete[-number]
            data |= {key: one for key, one in data_of(codec.decode(old)).items() if key in missing}
            self.must_rerun = True


ORIGINS: ContextVar[Origins | None] = ContextVar("origins", default=None)
TASK_ORIGINS: ContextVar[Origins | None] = ContextVar("task_origins", default=None)
"""Set while a task runs whose arguments have records with missing fields."""


def lost(cls: str, key: str, reason: str) -> NewerDataError:
    """Return the error for a command that would lose the value of a newer field."""
    text = f"this code or its caller lacks the field {cls}.{key}, and would lose its value"
    return NewerDataError(f"{text}: the command {reason}")


def newer_values(shape: RecordShape, data: dict[str, Any]) -> Iterator[tuple[str, str, bytes]]:
    """Yield class, name and value of each unknown field that does not have its default."""
    for key in shape.unknown:
        if key in data and data[key] != shape.fills.get(key, data):
            yield shape.name, key, encode(data[key])


def traced(codec: Codec, shape: RecordShape) -> Codec:
    """Wrap the codec of a record, so that decoding notes its origin and encoding names it."""

    def decode(data: Any) -> Any:
        if (origins := ORIGINS.get()) is None or type(data) is not dict:
            return codec.decode(data)
        record = codec.decode({key: one for key, one in data.items() if key != ORIGIN})
        origins.note(record, data, shape)
        return record

    def encode_traced(record: Any) -> Any:
        origins = ORIGINS.get()
        return origins.marked(record, shape, codec) if origins else codec.encode(record)

    return Codec(encode_traced, decode, codec.identify)
