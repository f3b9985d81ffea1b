"""Reads and writes records while a deploy has added fields to them that have no value yet.

Such a field is a *hole*. In a decoded record, it holds an `Unfilled`, which refuses every
operation. In a row, it is missing or holds `MARKER`. That marker is only ever written to the
scratch rows of a deploy's dry run.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from types import NoneType
from typing import Any

import attrs

from dengine_sm.application._types import records
from dengine_sm.application._types.base import Codecs, Type
from dengine_sm.application._types.field_paths import records_at
from dengine_sm.application._types.record_fields import RecordField
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import RecordShape, Shape
from dengine_sm.application._types.structures import DERIVES, Record
from dengine_sm.application._types.unfilled import Unfilled, UnfilledError

MARKER = {"|?": None}
"""The data of a hole. It has the form of a union's value, but no member can have the name `?`."""


class Access(Enum):
    """What the running migration may do with a hole."""

    CLOSED = auto()
    """A later migration fills the field, so the running one must neither read nor set it."""
    OPEN = auto()
    """The migration may set the field. Until then, the field has its default, if there is one."""
    READ_ONLY = auto()
    """No migration lists the field in its `fills`, so the field has to keep its default."""


class Hole:
    """One added field, such as `invoices.cents`, and how the running migration has used it."""

    def __init__(self, place: str, field: RecordField, access: Access) -> None:
        self.place = place
        self.source, *self.path = place.split(".")
        self.field = field
        self.access = access

        # The placeholder's class is named after the place. Code written in C, such as `Decimal()`,
        # refuses the placeholder without calling any of its methods, but the error names the class.
        self.class_name = f"<unfilled {place}>"
        self.value: object = type(self.class_name, (Unfilled,), {"__slots__": ()})(self._note_read)
        """What a decoded record has in place of the missing value."""

        self.was_loaded = False
        """Whether `value` was put into a decoded record."""
        self.was_read = False
        self.was_written = False
        """Whether the migration has tried to store a new value, although `access` is not `OPEN`."""

        self.is_optional = field.name in field.record.optional
        self.default: object = MARKER
        """The encoded default, if the field has one."""
        with suppress(Exception):  # The field has no default, or its factory raises.
            self.default = field.record.encoded_default(field.name)

    def _note_read(self) -> None:
        self.was_read = True

    def singletons(self) -> list[object]:
        """Return those of None, True, False and enum members that the field can hold.

        A migration may test a field for these values with `is`. Such a test calls no method, so
        `Unfilled` cannot detect it.
        """
        classes = self.field.type.classes
        # An `int` field also accepts a `bool`, but code does not test a number with `is True`.
        if int in classes:
            classes -= {bool}

        values: list[object] = []
        if NoneType in classes:
            values.append(None)
        if bool in classes:
            values += [True, False]
        values += [member for cls in classes if issubclass(cls, Enum) for member in cls]
        return values

    @contextmanager
    def standing_in(self, value: object) -> Iterator[None]:
        """Within the block, decoded records get `value` for this field instead of `Unfilled`."""
        unfilled = self.value
        self.value = value
        try:
            yield
        finally:
            self.value = unfilled

    def field_codec(self, plain: Codec) -> Codec:
        """Return the codec of the field, given the codec `plain` of its real values."""
        is_open = self.access is Access.OPEN
        default = MARKER if self.access is Access.CLOSED else self.default

        def encode(value: object) -> object:
            if value is self.value:
                return MARKER
            data = plain.encode(value)
            if not is_open and data != default:
                self.was_written = True
                raise UnfilledError
            return data

        def decode(data: object) -> object:
            if data != MARKER:
                return plain.decode(data)
            if default is not MARKER and self.field.record.default_varies(self.field.name):
                return self.field.record.default_of(self.field.name)
            if default is not MARKER:
                return plain.decode(default)
            self.was_loaded = True
            return self.value

        return Codec(encode, decode, plain.identify)


def codec_with(holes: Sequence[Hole], type_: Type, shape: Shape) -> Codec:
    """Return the codec for the values of a machine's field, in which records have `holes`.

    `shape` must be newly parsed, because this function changes its nodes in place.
    """
    # The codec of a record includes those of its parts, so the innermost records come first.
    innermost_first = sorted(holes, key=lambda hole: -len(hole.path))
    nodes = [
        (hole, node)
        for hole in innermost_first
        for node in records_at(shape, hole.path[:-1])
        if node.name == hole.field.record.name and hole.field.key in node.fields
    ]

    made: Codecs = {}
    for node in dict.fromkeys(node for _, node in nodes):
        node_holes = [hole for hole, other in nodes if other is node]
        for hole in node_holes:
            _add_hole(hole, node, made)

        record = node_holes[0].field.record
        codec = record.graph_codec(node, made)
        if absent_keys := {hole.field.key for hole in node_holes if _is_absent(hole)}:
            codec = _without_markers(codec, absent_keys)
        if isinstance(record, Record) and records.post_init_of(record.cls):
            codec = _deriving(codec, holes)
        made[record, node] = codec

    return type_.codec_for(shape, made)


def _is_absent(hole: Hole) -> bool:
    """Tell whether a hole is left out of its record, instead of holding a placeholder.

    That is the case for an optional field, such as a `NotRequired` key of a `TypedDict`, unless a
    later migration fills the field (`Access.CLOSED`).
    """
    return hole.is_optional and hole.access is not Access.CLOSED


def _add_hole(hole: Hole, node: RecordShape, made: Codecs) -> None:
    key = hole.field.key
    plain = hole.field.type.graph_codec(node.fields[key], {**made})

    # In a recursive type, several fields may share one node. Only this field is to get the hole's
    # codec, so it gets a copy of the node.
    own_shape = attrs.evolve(node.fields[key])
    made[hole.field.type, own_shape] = hole.field_codec(plain)
    fills = node.fills if _is_absent(hole) else {**node.fills, key: MARKER}
    node.become(attrs.evolve(node, fields={**node.fields, key: own_shape}, fills=fills))


def _without_markers(codec: Codec, keys: set[str]) -> Codec:
    def decode(data: dict[str, object]) -> object:
        return codec.decode(
            {key: value for key, value in data.items() if key not in keys or value != MARKER}
        )

    return attrs.evolve(codec, decode=decode)


def _deriving(codec: Codec, holes: Sequence[Hole]) -> Codec:
    """Adapt the codec of a record whose post-init method may derive attributes from a hole.

    Decoding runs the post-init method and ignores its errors. The migration has not asked for that
    run, so a hole that the method reads there is not counted as read by the migration.
    """

    @contextmanager
    def unnoticed() -> Iterator[None]:
        unread = [hole for hole in holes if not hole.was_read]
        yield
        for hole in unread:
            hole.was_read = False

    def encode(value: object) -> object:
        with unnoticed():
            data = codec.encode(value) | {DERIVES: 1}
            # `DERIVES` says that the post-init method sets attributes besides the fields. Assume so
            # while the record has holes. Once it has none, decode and encode it again to find out.
            return data if _has_marker(data) else codec.encode(codec.decode(data))

    def decode(data: object) -> object:
        with unnoticed():
            return codec.decode(data)

    return Codec(encode, decode, codec.identify)


def _has_marker(data: Any) -> bool:
    if type(data) is dict:
        return data == MARKER or any(map(_has_marker, data.values()))
    return type(data) is list and any(map(_has_marker, data))
