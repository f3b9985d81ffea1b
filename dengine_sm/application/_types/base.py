"""What all types have in common. Each walk over a type's parts ends, also if they form a cycle."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from operator import is_
from typing import Any, TypeAlias

import attrs

from dengine_sm.application._code_warnings import WarningKind
from dengine_sm.application._types import widening
from dengine_sm.application._types.copies import NewerDataError as NewerDataError
from dengine_sm.application._types.generated import Convert
from dengine_sm.application._types.record_origins import Omitted, traced
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import (
    BARE,
    WIDENED,
    RecordShape,
    ScalarShape,
    Shape,
    StoredShape,
    UnionShape,
    closure,
    cycles_in,
    parse_shape,
    serialize_shape,
)

MAX_NESTING = 100
"""Levels of a JSON document, or of the encoded form of a value of a recursive type."""
TOO_DEEP = f"expected at most {MAX_NESTING} levels of nesting, and no value that contains itself"

Graph: TypeAlias = "dict[Type, Shape]"
Codecs: TypeAlias = "dict[tuple[Type, Shape], Codec]"


@attrs.frozen
class Contents:
    """Notices that a flat value has not changed, without encoding it."""

    take: Convert
    """Lists the objects in a value, or returns None if that would not show every change."""
    are_same: Callable[[Any, Any], bool]
    """Tells whether a value still has the very objects that `take` has listed."""
    field_count: int = 0
    """How many of the first objects are the fields of a record, each of which is stored."""
    rebuild: Convert | None = None
    """Makes a new value of what `take` has listed for one that was just decoded."""

    def differ(self, value: Any, before: tuple[Any, ...]) -> bool:
        """Tell whether a field has changed in a way that every encoding shows; False if unsure."""
        now = self.take(value) if self.field_count else None
        for new, old in zip(now[: self.field_count] if now else (), before, strict=False):
            if new is old:
                continue
            if new is None or old is None or (type(new) is type(old) in (int, str) and new != old):
                return True
        return False

    @classmethod
    def listed_by(cls, take: Convert) -> Contents:
        """Return those of a function that can list the objects in any value."""

        def are_same(value: Any, before: tuple[Any, ...]) -> bool:
            # Compare by identity, because 1, True and 1.0 are equal and have different rows.
            return len(now := take(value)) == len(before) and all(map(is_, now, before))

        return cls(take, are_same)


class NotInForceError(Exception):
    """A command wrote something that some nodes could not read yet."""


@attrs.frozen
class Change:
    """One thing that a deploy does."""

    kind: str
    """`add`, `widen`, `drop`, `version`, `convert`, `schedule` or `retention`.

    For an index, it is `build` or `remove`.
    """
    place: str
    text: str

    def __str__(self) -> str:
        return f"{self.place}: {self.text}"


@attrs.define
class Merge:
    """One comparison of types with stored shapes."""

    is_pending: bool = False
    """The stored shapes stay in force. The result serves only this program. It marks what the types
    add, so that writing it fails, and what they lack, so that it is kept."""
    is_key: bool = False
    may_drop: bool = True
    """False if the types have dropped their fields before, and newer code has added them again."""
    omitted: Omitted = ()
    """The fields to mark as unknown although the types have them, because a caller does not."""
    problems: list[str] = attrs.field(factory=list)
    unknown: list[str] = attrs.field(factory=list)
    """What is stored and the types lack. That is no problem for code that was in force before."""
    changes: list[Change] = attrs.field(factory=list)
    code_warnings: list[tuple[WarningKind, str]] = attrs.field(factory=list)
    """About what the types add, each with its place."""
    orders: dict[tuple[str, ...], Sequence[str]] = attrs.field(factory=dict)
    """For the stored order of each named tuple's fields, the order in the class."""
    enums: dict[type, str] = attrs.field(factory=dict)
    """The stored name of each enum, which may have been renamed."""
    done: dict[tuple[Type, Shape], Shape] = attrs.field(factory=dict)
    """The results by type and stored shape, within one call of `Type.merged`."""

    def lacks(self, text: str) -> None:
        """Note something that is stored, and that the types lack."""
        (self.unknown if self.is_pending else self.problems).append(text)


class Type:
    """What an annotation allows."""

    kind = ""
    parts: Sequence[Type] = ()
    # Of the type itself, whatever its parts are.
    _is_mutable = False
    _is_exact = True
    _has_own_eq = False

    def __init__(self, name: str, *classes: type) -> None:
        self.name = name
        """Its tag in a union."""
        self.classes = frozenset(classes)
        """The exact classes of its values."""

    def also_takes(self, cls: type) -> bool:
        """Tell whether the values of another class fit too, because the annotation is abstract."""
        return False

    def reachable(self) -> list[Type]:
        """Return the type and its parts at any depth, each once."""
        return closure(self, lambda type_: type_.parts)

    @cached_property
    def is_mutable(self) -> bool:
        """Whether a value, or a part of it, can be changed in place."""
        return any(one._is_mutable for one in self.reachable())

    @cached_property
    def is_exact(self) -> bool:
        """Whether a value is immutable, and as good as its decoded copy."""
        return not self.is_mutable and all(one._is_exact for one in self.reachable())

    @cached_property
    def has_own_eq(self) -> bool:
        """Whether `Codec.identify` cannot tell which values are equal."""
        return any(one._has_own_eq for one in self.reachable())

    @cached_property
    def is_recursive(self) -> bool:
        """Whether the type, or a part of it, contains itself."""
        return bool(cycles_in(self.graph({})))

    @cached_property
    def contents(self) -> Contents | None:
        """What notices a change in place; None if only encoding the value can."""
        inner = [one for part in self.parts for one in part.reachable()]
        # A frozen record is not flat either: its methods may use `object.__setattr__`.
        is_flat = not any(one._is_mutable or one.kind == "record" for one in inner)
        return self._contents() if is_flat else None

    @cached_property
    def copier(self) -> Convert:
        """What encoding and then decoding does, in one step; its TypeError may have other words."""
        codec = self.codec_for(self.graph({}))

        def round_trip(value: Any) -> Any:
            return codec.decode(codec.encode(value))

        return round_trip if self.is_recursive else self._copier(round_trip)

    def shape(self) -> StoredShape:
        """Return the stored form of the type's shape; the order of fields does not affect it."""
        return serialize_shape(self.graph({}))

    def codec(self, stored: StoredShape) -> Codec:
        """Return the codec for the type's own shape, or for one that `merged` returned."""
        return self.codec_for(parse_shape(stored))

    def codec_for(self, shape: Shape) -> Codec:
        """Do what `codec` does, given the nodes of the shape."""
        codec = self.graph_codec(shape, {})
        return _limited(codec) if cycles_in(shape) else codec

    def merged(self, stored: StoredShape, place: str, merge: Merge) -> StoredShape:
        """Return a shape for both stored and new values, or add to the merge's problems."""
        merge = attrs.evolve(merge, done={})
        return serialize_shape(self.merged_graph(parse_shape(stored), place, merge))

    def graph(self, seen: Graph) -> Shape:
        """Return the type's shape as nodes; `seen` has those of the types visited so far."""
        if self not in seen:
            seen[self] = shape = Shape.placeholder()
            shape.become(self._described(seen))
        return seen[self]

    def graph_codec(self, shape: Shape, made: Codecs) -> Codec:
        """Return the codec for a node; `made` has those of the nodes visited so far."""
        key = self, shape
        if key not in made:
            made[key] = Codec(  # for the parts that lead back here
                lambda value: made[key].encode(value),
                lambda data: made[key].decode(data),
                lambda value: made[key].identify(value),
            )
            if isinstance(shape, UnionShape) and shape.kind == BARE:
                codec = self.graph_codec(shape.members[""], made)
            else:
                codec = self._codec(shape, made)
            if isinstance(shape, ScalarShape) and (shape.kind == WIDENED or shape.wide):
                codec = widening.adapted(codec, shape, NotInForceError)
            if isinstance(shape, RecordShape) and shape.unknown and not shape.is_key:
                codec = traced(codec, shape)
            made[key] = codec
        return made[key]

    def merged_graph(self, stored: Shape, place: str, merge: Merge) -> Shape:
        """Do what `merged` does, on nodes."""
        key = self, stored
        if key not in merge.done:
            merge.done[key] = shape = Shape.placeholder()
            shape.become(self._merged(stored, place, merge))
        return merge.done[key]

    def _contents(self) -> Contents | None:
        return None

    def _copier(self, round_trip: Convert) -> Convert:
        return round_trip

    def _described(self, seen: Graph) -> Shape:
        return ScalarShape(self.kind, self.name)

    def _codec(self, shape: Any, made: Codecs) -> Codec:
        """Return the codec, given a node of the class that `_described` returns."""
        raise NotImplementedError

    def _merged(self, stored: Shape, place: str, merge: Merge) -> Shape:
        if stored.value_kind == self.kind:
            return self._extended(stored, place, merge)
        if widening.is_narrower(stored, self.kind):
            merge.changes.append(Change("widen", place, f"widens {stored} to {self}"))
            return ScalarShape(WIDENED, self.name, narrow=stored if merge.is_pending else None)
        mismatch, own = self._mismatch(stored, place), self.graph({})
        is_wider = stored.kind == WIDENED and widening.is_narrower(own, stored.name)
        if is_wider and isinstance(own, ScalarShape):
            merge.lacks(mismatch)
            return attrs.evolve(own, wide=stored.name)
        if isinstance(stored, UnionShape) and stored.bare and merge.is_pending:
            merge.lacks(mismatch)
            member = self.merged_graph(stored.members[stored.bare], place, merge)
            return UnionShape(BARE, self.name, {"": member}, bare="")
        merge.problems.append(mismatch)
        return stored

    def _mismatch(self, stored: Shape, place: str) -> str:
        old, new = str(stored), str(self)
        if old == new:
            old, new = f"{stored.kind} {old}", f"{self.kind} {new}"
        return f"{place}: is stored as {old}, not {new}"

    def _extended(self, stored: Any, place: str, merge: Merge) -> Shape:
        """Merge with a stored node of the same kind."""
        shape: Shape = stored
        return shape

    def __str__(self) -> str:
        return str(self.graph({}))


def dict_contents(items: dict[Any, Any]) -> tuple[Any, ...]:
    """Return the keys and the values."""
    return (*items, *items.values())


def added(stored: Any, present: Any, what: str, place: str, merge: Merge) -> list[str]:
    """Note the names that are gone or new; return the new ones if the merge is pending."""
    for name in sorted({*stored} - {*present}):
        merge.lacks(f"{place}: the stored {what} {name} is missing")
    new = sorted({*present} - {*stored})
    merge.changes += [Change("add", place, f"adds the {what} {name}") for name in new]
    return new if merge.is_pending else []


def check_nesting(data: Any, levels: int = MAX_NESTING) -> None:
    """Raise TypeError if lists and dicts are nested too deeply."""
    if not levels:
        raise TypeError(TOO_DEEP)
    for item in data.values() if type(data) is dict else data if type(data) is list else ():
        if type(item) is dict or type(item) is list:
            check_nesting(item, levels - 1)


def _limited(codec: Codec) -> Codec:
    """Refuse what could be written, but would exhaust the stack or CBOR's limit when read."""

    def encode(value: Any) -> Any:
        try:
            data = codec.encode(value)
        except RecursionError:
            raise TypeError(TOO_DEEP) from None
        check_nesting(data)
        return data

    def decode(data: Any) -> Any:
        check_nesting(data)
        return codec.decode(data)

    def identify(value: Any) -> Any:
        try:
            return codec.identify(value)
        except RecursionError:
            raise TypeError(TOO_DEEP) from None

    return Codec(encode, decode, identify)
