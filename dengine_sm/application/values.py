"""The types that a machine can store, and how each may change.

A `Type` is made from an annotation when its class is defined. Its `shape` describes it as plain
data, which the schema stores. Rows are encoded by the *stored* shape, which remembers what older
rows lack: values for record fields that came later, and the union member that has no tag.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from enum import Enum, Flag
from functools import lru_cache, reduce
from operator import or_
from types import NoneType, UnionType
from typing import Any, Literal, TypeAlias, Union, get_args, get_origin

import attrs

from dengine_sm.application import records
from dengine_sm.application.scalars import (
    ACCEPTED,
    AWARE,
    SCALARS,
    Codec,
    checker,
    converted,
    identity,
)

Shape: TypeAlias = dict[str, Any]

_DERIVES = "+"
"""Key in the data of a record whose post-init method sets attributes that are no fields."""
_NONE = NoneType.__name__

array = checker(list)
"""Refuses a CBOR set, whose order differs between processes."""


class NotInForceError(Exception):
    """A command wrote something that some nodes could not read yet."""


@attrs.define
class Merge:
    """One comparison of types with stored shapes."""

    is_pending: bool = False
    """Mark what the types add as not in force, so that writing it fails."""
    is_key: bool = False
    problems: list[str] = attrs.field(factory=list)


class Type:
    """What an annotation allows."""

    kind = ""
    parts: Sequence[Type] = ()

    def __init__(self, name: str, *classes: type) -> None:
        self.name = name
        """Its tag in a union."""
        self.classes = frozenset(classes)
        """The exact classes of its values."""

    @property
    def is_exact(self) -> bool:
        """Whether a value is immutable, and as good as its decoded copy."""
        return all(part.is_exact for part in self.parts)

    @property
    def is_mutable(self) -> bool:
        """TEMPORARY."""
        return bool(self.classes & {list, dict, set}) or any(part.is_mutable for part in self.parts)

    @property
    def has_own_eq(self) -> bool:
        """Whether `Codec.identify` cannot tell which values are equal."""
        return any(part.has_own_eq for part in self.parts)

    def shape(self) -> Shape:
        """Describe the type; the order of fields and members does not show."""
        return {"kind": self.kind, "name": self.name}

    def codec(self, shape: Shape) -> Codec:
        """Return the codec for the type's own shape, or for one that `merged` returned."""
        raise NotImplementedError

    def merged(self, stored: Shape, place: str, merge: Merge) -> Shape:
        """Return a shape for both stored and new values, or add to the merge's problems."""
        if stored["kind"] != self.kind:
            old, new = _text(stored), str(self)
            if old == new:
                old, new = f"{stored['kind']} {old}", f"{self.kind} {new}"
            merge.problems.append(f"{place}: is stored as {old}, not {new}")
            return stored
        return self._extended(stored, place, merge)

    def _extended(self, stored: Shape, place: str, merge: Merge) -> Shape:
        return stored

    def __str__(self) -> str:
        return _text(self.shape())


def _text(shape: Shape) -> str:
    if shape["kind"] == "union":
        return " | ".join(map(_text, shape["members"].values()))
    if "parts" in shape:
        rest = ["..."] if shape["kind"] == "tuple of any" else []
        return f"{shape['name']}[{', '.join([*map(_text, shape['parts']), *rest])}]"
    return "None" if shape["name"] == _NONE else str(shape["name"])


def _added(stored: Any, present: Any, what: str, place: str, merge: Merge) -> dict[str, list[str]]:
    """Refuse names that are gone; return the mark for those that are new."""
    for name in sorted({*stored} - {*present}):
        merge.problems.append(f"{place}: the stored {what} {name} is missing")
    added = sorted({*present} - {*stored})
    return {"pending": added} if added and merge.is_pending else {}


class Scalar(Type):
    """A number, text, bytes, a time or None."""

    def __init__(self, cls: type, codec: Codec) -> None:
        super().__init__(cls.__name__, *ACCEPTED.get(cls, [cls]))
        self.kind, self._codec = self.name, codec

    @property
    def is_exact(self) -> bool:
        """A time zone is replaced by its offset."""
        return self._codec is not AWARE

    def codec(self, shape: Shape) -> Codec:
        """Return the codec."""
        return self._codec


class Choice(Type):
    """An enum, a flag or a `Literal`: values are stored by name, never by position or number."""

    def __init__(self, kind: str, name: str, members: Mapping[str, Any], *classes: type) -> None:
        super().__init__(name, *classes)
        self.kind, self.members = kind, members

    def shape(self) -> Shape:
        """Describe the type."""
        return {**super().shape(), "members": sorted(self.members)}

    def _extended(self, stored: Shape, place: str, merge: Merge) -> Shape:
        return self.shape() | _added(stored["members"], self.members, "member", place, merge)

    def codec(self, shape: Shape) -> Codec:
        """Return the codec."""
        pending = {*shape.get("pending", ())}
        cls: Any = next(iter(self.classes))

        def in_force(name: str) -> str:
            if name in pending:
                raise NotInForceError(f"the member {name} of {self.name}")
            return name

        if self.kind == "literal":
            return self._literal_codec(in_force)
        names: Any = _flag_names if self.kind == "flag" else lambda value: value.name

        def encode(value: Any) -> Any:
            data = names(value)
            for name in (data if self.kind == "flag" else [data]) if pending else ():
                in_force(name)
            return data

        def decode_flag(data: Any) -> Any:
            bits = (cls(one) if type(one) is int else cls[one] for one in array(data))
            return reduce(or_, bits, cls(0))

        def identify(value: Any) -> Any:
            if type(value) is not cls:  # a member of a `StrEnum` equals its text
                equal = [one for one in cls if one == value]
                value = checker(cls)(equal[0] if equal else value)
            return {"e": names(value)}

        by_name = cls.__members__.__getitem__  # that of a `StrEnum` is the one of `str`
        codec = converted(cls, encode, decode_flag if self.kind == "flag" else by_name)
        return attrs.evolve(codec, identify=identify)

    def _literal_codec(self, in_force: Any) -> Codec:
        choices = tuple(self.members.values())
        data_of = {
            name: {"e": name} if isinstance(one, Enum) else one
            for name, one in self.members.items()
        }

        def find(given: Any, among: Mapping[str, Any]) -> str:
            for name, one in among.items():
                if type(given) is type(one) and given == one:
                    return name
            raise TypeError(f"expected one of {choices}, observed {given!r:.80}")

        def identify(value: Any) -> Any:
            name = next((name for name, one in self.members.items() if one == value), None)
            return data_of[name] if name and type(data_of[name]) is dict else identity(value)

        return Codec(
            lambda value: data_of[in_force(find(value, self.members))],
            lambda data: self.members[find(data, data_of)],
            identify,
        )


def _flag_names(value: Flag) -> list[Any]:
    """Return the names of the bits, and as a number those that have none."""
    members = [one for one in type(value) if one in value]
    rest = value.value & ~sum(one.value for one in members)
    return sorted(str(one.name) for one in members) + ([rest] if rest else [])


class Collection(Type):
    """A tuple; in calls also a list, set or dict."""

    def __init__(self, cls: type, parts: Sequence[Type], *, is_open: bool) -> None:
        super().__init__(cls.__name__, cls)
        self.cls, self.parts, self._is_open = cls, parts, is_open
        self.kind = f"{self.name} of {'any' if is_open else len(parts)}"

    @property
    def is_exact(self) -> bool:
        """Only a tuple is immutable and ordered."""
        return self.cls is tuple and super().is_exact

    def shape(self) -> Shape:
        """Describe the type."""
        return {**super().shape(), "parts": [part.shape() for part in self.parts]}

    def _extended(self, stored: Shape, place: str, merge: Merge) -> Shape:
        pairs = enumerate(zip(self.parts, stored["parts"], strict=True))
        return stored | {
            "parts": [new.merged(old, f"{place}[{n}]", merge) for n, (new, old) in pairs]
        }

    def codec(self, shape: Shape) -> Codec:
        """Return the codec."""
        pairs = zip(self.parts, shape["parts"], strict=True)
        return self.codec_of([part.codec(stored) for part, stored in pairs])

    def codec_of(self, parts: list[Codec]) -> Codec:
        """Return the codec, given those of the parts."""
        cls, check = self.cls, checker(self.cls)
        if cls is dict:
            key, value = parts
            return Codec(
                lambda given: [[key.encode(k), value.encode(v)] for k, v in check(given).items()],
                lambda data: {key.decode(k): value.decode(v) for k, v in map(array, array(data))},
            )

        def paired(items: Any) -> Any:
            codecs = parts * len(items) if self._is_open else parts
            if len(codecs) != len(items):
                raise TypeError(f"expected {len(codecs)} items, observed {items!r:.80}")
            return zip(codecs, items, strict=True)

        def encode(given: Any) -> Any:
            items = [codec.encode(item) for codec, item in paired(check(given))]
            return items if cls in (list, tuple) else sorted(items, key=repr)

        def identify(given: Any) -> Any:
            items = given if isinstance(given, tuple) else check(given)
            return [codec.identify(item) for codec, item in paired(items)]

        return Codec(
            encode,
            lambda data: cls(one.decode(item) for one, item in paired(array(data))),
            identify,
        )


class Record(Type):
    """A frozen attrs class or dataclass, stored by the names of its fields."""

    kind = "record"

    def __init__(self, cls: type, names: Mapping[str, Any]) -> None:
        super().__init__(cls.__name__, cls)
        self.cls = cls
        declared = records.fields_of(cls, names)
        self.arguments = {name: argument for name, argument, _ in declared if argument}
        try:
            self.fields = {name: type_of(annotation, names) for name, _, annotation in declared}
        except RecursionError:
            raise TypeError(f"{cls.__name__} contains itself, and cannot be stored") from None
        self.parts = [*self.fields.values()]

    @property
    def has_own_eq(self) -> bool:
        """Whether it, or a field, compares in its own way."""
        return records.has_own_eq(self.cls) or super().has_own_eq

    def shape(self) -> Shape:
        """Describe the type."""
        fields = {name: self.fields[name].shape() for name in sorted(self.fields)}
        compared = {name: bool(key) for name, key in sorted(records.compared(self.cls).items())}
        return {**super().shape(), "fields": fields, "compared": compared, "fills": {}}

    def _extended(self, stored: Shape, place: str, merge: Merge) -> Shape:
        shape = self.shape() | _added(stored["fields"], self.fields, "field", place, merge)
        shape["fills"] = {**stored["fills"]}
        for name, field in self.fields.items():
            if name in stored["fields"]:
                shape["fields"][name] = field.merged(
                    stored["fields"][name], f"{place}.{name}", merge
                )
                if merge.is_key and stored["compared"].get(name) != shape["compared"].get(name):
                    merge.problems.append(f"{place}.{name}: changes which stored keys are equal")
                continue
            try:
                default = records.default_of(self.cls, name)
                shape["fills"][name] = field.codec(field.shape()).encode(default)
            except Exception as exc:  # a factory may raise anything
                merge.problems.append(f"{place}.{name}: is new, and stored values lack it: {exc}")
        return shape

    def codec(self, shape: Shape) -> Codec:
        """Return the codec."""
        cls, check, build = self.cls, checker(self.cls), records.builder_of(self.cls)
        codecs = {name: field.codec(shape["fields"][name]) for name, field in self.fields.items()}
        encoders = [(name, codec.encode) for name, codec in codecs.items()]
        decoders = [(name, codec.decode) for name, codec in codecs.items()]
        fills, pending = shape["fills"], shape.get("pending", ())
        may_derive = records.post_init_of(cls) is not None
        compared = sorted(records.compared(cls).items(), key=lambda item: item[0])

        def encode(value: Any) -> Any:
            if type(value) is not cls:
                check(value)
            data = {}
            for name, encode_field in encoders:
                data[name] = encode_field(getattr(value, name))
            for name in pending:
                if data.pop(name) != fills[name]:
                    raise NotInForceError(f"the field {self.name}.{name}")
            if may_derive and getattr(value, "__dict__", {}).keys() - codecs.keys():
                data[_DERIVES] = 1
            return data

        def decode(data: Any) -> Any:
            if type(data) is not dict:
                raise TypeError(f"expected {self.name}, observed {data!r:.80}")
            if data.keys() == codecs.keys():
                return build({name: decode_field(data[name]) for name, decode_field in decoders})
            if unknown := data.keys() - codecs.keys() - {_DERIVES}:
                raise TypeError(f"{self.name} has no field {min(unknown)!r}")
            if data.get(_DERIVES, 1) != 1:  # a call is logged as it came
                raise TypeError(f"{self.name} has no field {_DERIVES!r}")
            known = fills | data
            values = {
                name: decode_field(known[name]) if name in known else records.default_of(cls, name)
                for name, decode_field in decoders
            }
            record = build(values)
            if _DERIVES in data:
                records.derive_attributes(record, values)
            return record

        def identify_field(name: str, key: Any, value: Any) -> Any:
            return _identify_any(key(value)) if key else codecs[name].identify(value)

        def identify(value: Any) -> Any:
            parts = {}
            check(value)
            for name, key in compared:
                parts[name] = identify_field(name, key, getattr(value, name))
                # Keys that were stored before the field was added have to stay as they are.
                if name in fills and parts[name] == identify_field(
                    name, key, codecs[name].decode(fills[name])
                ):
                    del parts[name]
            return {"r": parts}

        return Codec(encode, decode, identify)


def _identify_any(value: Any) -> Any:
    """Identify what the `eq` function of an attrs field returns, alike in every process."""
    if isinstance(value, tuple | list):
        return [*map(_identify_any, value)]
    if isinstance(value, set | frozenset):
        return sorted(map(_identify_any, value), key=repr)
    try:
        return identity(value)
    except TypeError:
        return repr(value)


class OneOf(Type):
    """A union. A value is stored with the name of its member, except None and the bare member."""

    kind = "union"

    def __init__(self, annotations: Sequence[Any], parts: Sequence[Type]) -> None:
        super().__init__("union", *(cls for part in parts for cls in part.classes))
        self.parts = parts
        counts = Counter(part.name for part in parts)
        self.members = {
            part.name if counts[part.name] == 1 else repr(annotation): part
            for annotation, part in zip(annotations, parts, strict=True)
        }
        others = [name for name in self.members if name != _NONE]
        self.only = others[0] if len(others) == 1 else None
        """The member of `X | None`."""

    def shape(self) -> Shape:
        """Describe the type."""
        members = {name: self.members[name].shape() for name in sorted(self.members)}
        return {**super().shape(), "members": members, "bare": self.only}

    def merged(self, stored: Shape, place: str, merge: Merge) -> Shape:
        """Also accept what was stored before the type became a union."""
        if stored["kind"] != self.kind:
            name = stored["name"]
            stored = {"members": {name: stored}, "bare": None if name == _NONE else name}
        old, bare = stored["members"], stored["bare"]
        if self.only and bare and old.keys() <= {bare, _NONE}:  # its class may have been renamed
            old, bare = {self.only if name == bare else name: old[name] for name in old}, self.only
        shape = self.shape() | _added(old, self.members, "union member", place, merge)
        for name in old.keys() & self.members.keys():
            shape["members"][name] = self.members[name].merged(old[name], place, merge)
        return shape | {"bare": bare}

    def codec(self, shape: Shape) -> Codec:
        """Return the codec."""
        codecs = {name: one.codec(shape["members"][name]) for name, one in self.members.items()}
        bare, pending = shape["bare"], shape.get("pending", ())
        by_class = {
            cls: sorted(
                (name for name, one in self.members.items() if cls in one.classes),
                key=lambda name: (name in pending, name),
            )
            for cls in self.classes
        }

        def member_of(value: Any) -> tuple[str, Any]:
            *first, last = by_class.get(type(value)) or [""]
            for name in first:
                with suppress(TypeError):
                    return name, codecs[name].encode(value)
            if not last:
                raise TypeError(f"expected {self}, observed {value!r:.80}")
            return last, codecs[last].encode(value)

        def encode(value: Any) -> Any:
            name, data = member_of(value)
            if name in pending:
                raise NotInForceError(f"the member {name} of {self}")
            return data if name in (bare, _NONE) else {f"|{name}": data}

        def decode(data: Any) -> Any:
            if data is None and _NONE in codecs:
                return None
            if type(data) is dict and len(data) == 1 and str(tag := [*data][0])[:1] == "|":  # noqa: RUF015 - one key
                if tag[1:] not in codecs:
                    raise TypeError(f"expected {self}, observed {tag[1:]!r:.80}")
                return codecs[tag[1:]].decode(data[tag])
            return codecs[bare].decode(data) if bare else self._only_fit(codecs, data)

        def identify(value: Any) -> Any:
            for name in [*by_class.get(type(value), ()), *sorted(codecs)]:
                with suppress(TypeError):
                    data = codecs[name].identify(value)
                    # Only values of a class of their own can equal no other member's.
                    is_named = self.members[name].kind in ("record", "enum", "flag")
                    return {f"|{name}": data} if is_named and name != bare else data
            raise TypeError(f"expected {self}, observed {value!r:.80}")

        return Codec(encode, decode, identify)

    def _only_fit(self, codecs: Mapping[str, Codec], data: Any) -> Any:
        """Decode an argument from a client for which the parameter is no union yet."""
        found = []
        for codec in codecs.values():
            with suppress(TypeError):
                found.append(codec.decode(data))
        if len({*map(type, found)}) != 1:
            raise TypeError(f"expected {self}, observed {data!r:.80}")
        return found[0]


def type_of(annotation: Any, names: Mapping[str, Any], *, in_call: bool = False) -> Type:
    """Return the type of an annotation.

    Args:
        annotation: resolved, not text.
        names: of the scope in which classes were defined, to resolve their annotations.
        in_call: whether a `list`, `dict` or `set` is allowed: in arguments and results.

    Raises:
        TypeError: its values cannot be stored.
    """
    origin, parts = get_origin(annotation) or annotation or NoneType, get_args(annotation)
    if supertype := getattr(annotation, "__supertype__", None):  # a NewType
        return type_of(supertype, names, in_call=in_call)
    if origin in SCALARS:
        return Scalar(origin, AWARE if origin is datetime and in_call else SCALARS[origin])
    if origin in (Union, UnionType):
        return OneOf(parts, [type_of(part, names, in_call=in_call) for part in parts])
    if origin is Literal:
        members = {_literal_name(one): one for one in parts}
        return Choice("literal", "Literal", members, *map(type, parts))
    if origin is tuple and parts:
        items = [type_of(part, names) for part in parts if part is not ...]
        return Collection(tuple, items, is_open=... in parts)
    if in_call and origin in (list, set, frozenset, dict) and parts:
        items = [type_of(part, names, in_call=True) for part in parts]
        return Collection(origin, items, is_open=True)
    if isinstance(origin, type) and issubclass(origin, Enum):
        members = {name: one for name, one in origin.__members__.items() if one.name == name}
        kind = "flag" if issubclass(origin, Flag) else "enum"
        return Choice(kind, origin.__name__, members, origin)
    if isinstance(origin, type) and records.is_record(origin):
        return Record(origin, names)
    name = annotation.__name__ if isinstance(annotation, type) else annotation
    raise TypeError(
        f"{name} cannot be stored: expected numbers, text, bytes, times, enums, tuples, or frozen "
        "attrs classes or dataclasses of these"
    )


def _literal_name(choice: Any) -> str:
    return f"{type(choice).__name__}.{choice.name}" if isinstance(choice, Enum) else ascii(choice)


@lru_cache(4096)
def call_codec(type_: Type) -> Codec:
    """Return the codec of an argument or result, for which nothing is stored."""
    return type_.codec(type_.shape())
