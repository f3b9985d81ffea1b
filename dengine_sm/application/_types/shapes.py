"""Shapes, which describe types as graphs of frozen nodes, and need no application code.

A schema stores each shape as plain data. `parse_shape` turns that form into nodes, and
`serialize_shape` turns nodes back into it. The fields of a node are the keys of its stored form.

The nodes of a recursive type form cycles. The stored form replaces each node that closes a cycle
by a reference, and lists these nodes once:

    {"kind": "recursive", "name": name, "root": shape, "definitions": [shape, ...]}
    {"kind": "reference", "name": name, "number": 0}

Here `shape` is a stored shape, `name` is the type's name, and `number` is an index into
`definitions`.

A *merge* combines the shape of the code's type with the stored shape. It is *pending* if the stored
shape stays in force; see `Merge.is_pending`. A merge sets the fields `narrow`, `wide`, `length`,
`pending`, `required`, `unknown`, `unknown_shapes`, `needed`, `unshared` and `is_key`. They *mark*
how this program's type differs from the stored one, and never reach the schema.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import cycle, repeat
from types import NoneType
from typing import Any, TypeAlias

import attrs

StoredShape: TypeAlias = dict[str, Any]
Child: TypeAlias = "tuple[str | None, Shape, Any]"
"""A direct part of an encoded value, as its name, shape and data. Only a field or a union member
has a name.
"""

NONE = NoneType.__name__
WIDENED = "widened"
"""The kind of a scalar whose type was widened, as from `int` to `Decimal`. Old rows still hold the
narrower type; see `widening.py`.
"""
BARE = "bare member"
"""The kind of shape for a field that is stored as a union, but is no union in this code. For
example, newer code has changed `int` to `int | str`, and this code still reads the `int` values.
This kind is never stored.
"""

_REQUIRED = frozenset(["kind", "name", "parts", "members", "bare", "fields", "compared", "fills"])
"""The keys of a stored shape that are written even if their values are empty."""


# Nodes are compared and hashed by identity, because they can form cycles.
@attrs.frozen(eq=False, slots=False)
class Shape:
    """Describes a type, or one part of a type, without needing the application's classes."""

    kind: str
    name: str
    other: Mapping[str, Any] = attrs.field(default={}, kw_only=True)
    """The keys of the stored shape that have no attribute here, such as those that a later release
    has added. They are written back last and unchanged.
    """

    @staticmethod
    def placeholder() -> Shape:
        """Return an empty node that its own parts can refer to before `become` completes it."""
        return object.__new__(Shape)

    def become(self, node: Shape) -> None:
        """Turn this node into a copy of `node`, so that the nodes that refer to it see the change.

        Nodes are otherwise frozen, so only the code that is building a graph may call this.
        """
        object.__setattr__(self, "__class__", type(node))
        vars(self).update(vars(node))

    @property
    def value_kind(self) -> str:
        """The kind of the values; for a widened scalar, the kind that it was widened to."""
        return self.name if self.kind == WIDENED else self.kind

    def inner(self) -> Iterable[Shape]:
        """Return the shapes of the direct parts."""
        return ()

    def children(self, data: Any) -> list[Child]:
        """Return the name, shape and data of each direct part of an encoded value."""
        return []

    def resolve(self, data: Any) -> tuple[Shape, Any]:
        """Return the shape and data of a value; for a union, those of the member that it holds.

        For a union, this raises KeyError if the data names a member that the union does not have.
        """
        return self, data

    def reachable(self) -> list[Shape]:
        """Return this node and its parts at any depth, each once."""
        return closure(self, lambda shape: shape.inner())

    def __str__(self) -> str:
        return _annotation(self, ())


@attrs.frozen(eq=False, slots=False)
class ScalarShape(Shape):
    """The shape of a scalar, of a JSON document, or of a kind that this release does not know."""

    narrow: Shape | None = attrs.field(default=None, kw_only=True)
    """The stored shape, if it is narrower than this code's type and the change is not deployed yet;
    otherwise None. An example is a stored `int` where the code has `Decimal`.
    """
    wide: str = attrs.field(default="", kw_only=True)
    """The kind of the stored type, if newer code has made it wider than this code's type; otherwise
    "". An example is "Decimal" where this code has `int`.
    """


@attrs.frozen(eq=False, slots=False)
class ChoiceShape(ScalarShape):
    """The shape of an enum, a flag or a `Literal`."""

    members: Sequence[str] = ()
    pending: Sequence[str] = ()
    """The members that this code adds to the stored type; writing them fails until a deploy."""


@attrs.frozen(eq=False, slots=False)
class CollectionShape(Shape):
    """The shape of a tuple, list, set, frozenset or dict; a dict's data is a list of pairs."""

    parts: Sequence[Shape] = ()
    length: int = 0
    """The length of the stored tuple, if the schema has a fixed length, as in `tuple[int, int]`,
    but this code has `tuple[int, ...]`; otherwise 0.
    """

    @property
    def is_open(self) -> bool:
        """Whether a value can have any number of items."""
        return self.kind.endswith(" of any")

    def inner(self) -> Iterable[Shape]:
        """Return the shapes of the items; for a dict, those of the keys and the values."""
        return self.parts

    def children(self, data: Any) -> list[Child]:
        """Return the shape and data of each item; for a dict, each key is followed by its value."""
        if self.kind == "dict of any":
            data = [part for key, value in data or () for part in (key, value)]
        shapes = cycle(self.parts) if self.is_open else self.parts
        return [*zip(repeat(None), shapes, () if data is None else data)]


@attrs.frozen(eq=False, slots=False)
class UnionShape(Shape):
    """The shape of a union.

    A value is stored as `{"|name": data}`, with the name of its member as a tag. None, and the
    values of the member `bare`, are stored without a tag.
    """

    members: Mapping[str, Shape] = {}
    bare: str | None = None
    """The name of the union member whose data is stored without a tag, if there is one."""
    pending: Sequence[str] = ()
    """The members that this code adds to the stored type; writing them fails until a deploy."""

    def inner(self) -> Iterable[Shape]:
        """Return the shapes of the members."""
        return self.members.values()

    def children(self, data: Any) -> list[Child]:
        """Return a list of one item: the name, shape and data of the member that `data` holds.

        The list is empty if `data` is None, or holds a member that this shape lacks.
        """
        name, data = member_in(data, self.bare)
        member = None if name is None else self.members.get(name)
        return [(name, member, data)] if member else []

    def resolve(self, data: Any) -> tuple[Shape, Any]:
        """Return the shape and data of the member that `data` holds; for None, the union itself."""
        if data is None:
            return self, None
        name, data = member_in(data, self.bare)
        return self.members[name or ""].resolve(data)


@attrs.frozen(eq=False, slots=False)
class RecordShape(Shape):
    """The shape of a record, pydantic model, named tuple or typed dict, with stored field names."""

    fields: Mapping[str, Shape] = {}
    compared: Mapping[str, bool] = {}
    """The fields that `==` compares, each with whether attrs applies a key function to it first."""
    fills: Mapping[str, Any] = {}
    """The encoded default of each added field, for the values that were stored before it existed.
    """
    optional: Sequence[str] = ()
    unset: bool = False
    """Whether the data lists its unset fields, as that of a pydantic model does."""
    order: Sequence[str] = ()
    """The fields of a named tuple by position."""
    dropped: Sequence[str] = ()
    """The fields that were removed, and that old values may still hold."""
    carried: Sequence[str] = ()
    """For a record in the arguments of a timer or task: the stored fields that were passed along
    with the record, although the code that scheduled the timer or task, or its caller, did not know
    them.
    """
    pending: Sequence[str] = ()
    """The fields that this code adds to the stored type; only their defaults can be written yet."""
    required: Sequence[str] = ()
    """The fields that are optional in this code, but that the stored type still requires."""
    unknown: Mapping[str, str] = {}
    """The stored fields that the running code does not know, each with its annotation as text. A
    field counts as unknown if the record's class lacks it, or if a caller with older code has not
    sent it.
    """
    unknown_shapes: Mapping[str, StoredShape] = {}
    """The shape of each stored field that this code's class lacks."""
    needed: Sequence[str] = ()
    """The stored fields that this code's class lacks, and that have no default."""
    unshared: Sequence[str] = ()
    """The stored fields without a default that newer code has added, and this code does not drop.

    Each record has its own value in them, so this code cannot make a new record. In the codec of a
    timer's or task's arguments, it has the fields whose factories give different values.
    """
    is_key: bool = False
    """Whether the record is a part of a key, and has stored fields that this code's class lacks."""
    is_frozen: bool = False
    """Whether this code cannot change the record in place. It is set only beside `unknown`, to
    choose the advice of a refusal, and is never stored.
    """

    def inner(self) -> Iterable[Shape]:
        """Return the shapes of the fields."""
        return self.fields.values()

    def children(self, data: Any) -> list[Child]:
        """Return the name, shape and data of each field; `Structure` sorts `fields` by name.

        A field that `data` lacks gets its default from `fills`, or is left out if it has none.
        """
        known = {} if data is None else {**self.fills, **data}
        return [(key, field, known[key]) for key, field in self.fields.items() if key in known]


def closure(start: Any, parts_of: Callable[[Any], Iterable[Any]]) -> list[Any]:
    """Return `start` and all nodes that can be reached from it, each once, breadth first."""
    reached = [start]
    known = {start}
    for node in reached:
        new = [part for part in dict.fromkeys(parts_of(node)) if part not in known]
        reached += new
        known.update(new)
    return reached


def member_in(data: Any, bare: str | None) -> tuple[str | None, Any]:
    """Return which member of a union some encoded data holds, and the member's own data.

    For example, `{"|int": 5}` gives `("int", 5)`. Data without such a tag belongs to the member
    named `bare`, and None gives `(None, None)`.
    """
    if type(data) is dict and len(data) == 1:
        (tag,) = data
        if str(tag)[:1] == "|":
            return tag[1:], data[tag]
    return None if data is None else bare, data


def _annotation(shape: Shape, within: tuple[Shape, ...]) -> str:
    if shape in within:
        return "..."
    if not isinstance(shape, UnionShape | CollectionShape):
        return "None" if shape.name == NONE else shape.name
    parts = [_annotation(part, (*within, shape)) for part in shape.inner()]
    if isinstance(shape, UnionShape):
        return " | ".join(parts)
    if shape.kind == "tuple of any":
        parts.append("...")
    return f"{shape.name}[{', '.join(parts)}]"


def _class_for(stored: StoredShape) -> type[Shape]:
    """Return the class of node for a stored shape.

    Where possible, the choice depends on the shape's keys and not on its `kind`, so that a kind
    from a later release can be read too.
    """
    if "parts" in stored:
        return CollectionShape
    if stored["kind"] in ("union", BARE):
        return UnionShape
    if "fields" in stored:
        return RecordShape
    return ChoiceShape if stored["kind"] in ("enum", "flag", "literal") else ScalarShape


def _converted(cls: type[Shape], key: str, value: Any, convert: Callable[[Any], Any]) -> Any:
    """Apply `convert` to the shapes within `value`, the attribute `key` of a shape of class `cls`.

    For example, each shape in a record's `fields` is converted. The value of an attribute that
    holds no shapes is returned unchanged.
    """
    if key == "parts":
        return [*map(convert, value)]
    if key == "fields" or (key == "members" and cls is UnionShape):
        return dict(zip(value, map(convert, value.values()), strict=True))
    return convert(value) if key == "narrow" else value


def parse_shape(stored: StoredShape) -> Shape:
    """Parse the stored form of a shape, and return the root of its `Shape` nodes."""
    definitions = stored["definitions"] if stored["kind"] == "recursive" else []
    targets = [Shape.placeholder() for _ in definitions]

    def parse(data: StoredShape) -> Shape:
        if targets and data["kind"] == "reference":
            return targets[int(data["number"])]

        cls = _class_for(data)
        known = {}
        other = {}
        names = attrs.fields_dict(cls).keys() - {"other"}
        for key, value in data.items():
            if key in names:
                known[key] = _converted(cls, key, value, parse)
            else:
                other[key] = value

        return cls(**known, other=other)

    for target, data in zip(targets, definitions, strict=True):
        target.become(parse(data))

    return parse(stored["root"] if targets else stored)


def cycles_in(root: Shape) -> dict[Shape, int]:
    """Return the shapes within `root` that contain themselves, with a number for each.

    For each cycle, only the shape at which a depth-first search enters it is returned. The numbers
    follow the order of that search.
    """
    is_open: dict[Shape, bool] = {}
    numbers: dict[Shape, int] = {}

    def search(shape: Shape) -> None:
        if shape not in is_open:
            is_open[shape] = True
            for part in shape.inner():
                search(part)
            is_open[shape] = False
        elif is_open[shape]:
            numbers.setdefault(shape, len(numbers))

    search(root)
    return numbers


def serialize_shape(root: Shape) -> StoredShape:
    """Return the stored form of a shape. The order of its keys is a part of the format."""
    numbers = cycles_in(root)

    def write(shape: Shape, *, is_definition: bool = False) -> StoredShape:
        if shape in numbers and not is_definition:
            return {"kind": "reference", "name": shape.name, "number": numbers[shape]}
        stored = {}
        required = _REQUIRED | {"order"} if shape.kind == "named tuple" else _REQUIRED
        for key, value in vars(shape).items():
            if key in required or (value and key != "other"):
                stored[key] = _converted(type(shape), key, value, write)
        return {**stored, **shape.other}

    if not numbers:
        return write(root)

    definitions = [write(shape, is_definition=True) for shape in numbers]
    return {"kind": "recursive", "name": root.name, "root": write(root), "definitions": definitions}
