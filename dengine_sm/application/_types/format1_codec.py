"""Encodes values as the second 0.1 preview did: union members by position, flags by number.

Its clients, logs, snapshots and histories have this form, and so does `Application.get`.
"""

from __future__ import annotations

from enum import Flag
from functools import lru_cache
from typing import Any

from dengine_sm.application._types import records
from dengine_sm.application._types.scalars import Codec, checker, converted
from dengine_sm.application._types.values import (
    Choice,
    Collection,
    OneOf,
    Record,
    Structure,
    Type,
    call_codec,
    type_of,
)


@lru_cache(4096)
def released_codec(type_: Type, is_stored: bool = False) -> Codec:
    """Return the codec that the second 0.1 preview used for a type.

    `is_stored` selects the codec for the values in a snapshot.
    """
    if type_.is_recursive or (isinstance(type_, Structure) and not isinstance(type_, Record)):
        return call_codec(type_) if is_stored else _validating(call_codec(type_))
    parts = [released_codec(part, is_stored) for part in type_.parts]
    if isinstance(type_, Collection):
        return type_.codec_of(parts)
    if isinstance(type_, Record):
        return _record(type_, dict(zip(type_.fields, parts, strict=True)), is_stored)
    if isinstance(type_, OneOf):
        return _union(type_, parts)
    if isinstance(type_, Choice) and type_.kind == "literal":
        return _literal(type_)
    if type_.kind == "flag":
        cls: type[Flag] = next(iter(type_.classes))
        return converted(cls, lambda value: value.value, cls)
    return call_codec(type_)


def _validating(codec: Codec) -> Codec:
    """Wrap the present codec of a type that the preview lacked, so that decoding also validates.

    The callers of an old codec rely on its decoding to validate values.
    """

    def decode(data: Any) -> Any:
        value = codec.decode(data)
        records.validate(value)
        return value

    return Codec(codec.encode, decode)


def _literal(type_: Choice) -> Codec:
    classes = [*dict.fromkeys(map(type, type_.members.values()))]
    parts = [type_of(cls, {}) for cls in classes]
    codec = released_codec(parts[0] if len(parts) == 1 else OneOf(classes, parts))
    present = call_codec(type_)

    def check(value: Any) -> Any:
        present.encode(value)
        return value

    return Codec(lambda value: codec.encode(check(value)), lambda data: check(codec.decode(data)))


def _union(type_: OneOf, parts: list[Codec]) -> Codec:
    if type_.only:
        one = parts[[*type_.members].index(type_.only)]
        return Codec(
            lambda value: None if value is None else one.encode(value),
            lambda data: None if data is None else one.decode(data),
        )

    def encode(value: Any) -> Any:
        for number, part in enumerate(type_.parts):
            if type(value) in part.classes:
                return [number, parts[number].encode(value)]
        raise TypeError(f"expected {type_}, observed {value!r:.80}")

    def decode(data: Any) -> Any:
        match data:
            case [int(number), item] if 0 <= number < len(parts):
                return parts[number].decode(item)
        raise TypeError(f"expected {type_}, observed {data!r:.80}")

    return Codec(encode, decode)


def _record(type_: Record, codecs: dict[str, Codec], is_stored: bool) -> Codec:
    cls, arguments, check = type_.cls, type_.arguments, checker(type_.cls)
    keeps_values = (
        is_stored
        or len(arguments) < len(codecs)
        or any(one.converter for one in getattr(cls, "__attrs_attrs__", ()))
        or records.post_init_of(cls) is not None
    )

    def encode(value: Any) -> Any:
        check(value)
        return {name: codec.encode(getattr(value, name)) for name, codec in codecs.items()}

    def decode(data: Any) -> Any:
        if unknown := checker(dict)(data).keys() - codecs.keys():
            raise TypeError(f"{cls.__name__} has no field {min(unknown)!r}")
        values = {name: codecs[name].decode(item) for name, item in data.items()}
        new = cls(**{arguments[name]: values[name] for name in values if name in arguments})
        for name in values if keeps_values else ():
            object.__setattr__(new, name, values[name])
        return new

    return Codec(encode, decode)
