"""What a machine can store: immutable values, and how each becomes CBOR and back.

A codec is made from an annotation once, when the class is defined. It checks types exactly, because
a subclass would come back from the log as something else.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import attrs

from dengine_sm.garbage import untracked

T = TypeVar("T")

_MICROSECOND = timedelta(microseconds=1)


@attrs.frozen
class Codec:
    """How the values of an annotation are encoded and decoded; both raise TypeError."""

    classes: frozenset[type]
    """The exact classes of its values."""
    encode: Callable[[Any], Any]
    """Also the check of a value that is stored."""
    decode: Callable[[Any], Any]


def codec_of(annotation: Any, names: Mapping[str, Any], *, in_call: bool = False) -> Codec:
    """Return the codec of an annotation.

    Args:
        annotation: resolved, not text.
        names: of the scope in which classes were defined, to resolve their annotations.
        in_call: whether a `list`, `dict` or `set` is allowed: in arguments and results.

    Raises:
        TypeError: its values cannot be stored.
    """
    origin, parts = get_origin(annotation) or annotation, get_args(annotation)
    if supertype := getattr(annotation, "__supertype__", None):  # a NewType
        return codec_of(supertype, names, in_call=in_call)
    if origin is datetime and in_call:
        return _AWARE
    if origin in _PLAIN:
        return _PLAIN[origin]
    if origin in (Union, UnionType):
        return _union([codec_of(part, names, in_call=in_call) for part in parts])
    if origin is Literal:
        return _literal(parts, codec_of(Union[tuple(map(type, parts))], names))  # noqa: UP007
    if origin is tuple and parts:
        return _tuple([codec_of(part, names) for part in parts if part is not ...], ... in parts)
    if in_call and origin in (list, set, frozenset) and parts:
        return _collection(origin, codec_of(parts[0], names, in_call=True))
    if in_call and origin is dict and parts:
        return _mapping(*(codec_of(part, names, in_call=True) for part in parts))
    if isinstance(origin, type):
        if issubclass(origin, Enum):
            return _enum(origin)
        if (attrs.has(origin) and attrs.inspect(origin).is_frozen) or _is_frozen_dataclass(origin):
            return _record(origin, names)
    raise TypeError(
        f"{_name_of(annotation)} cannot be stored: expected numbers, text, bytes, times, enums, "
        "tuples, or frozen attrs classes or dataclasses of these"
    )


def _name_of(annotation: Any) -> str:
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


def _is_frozen_dataclass(cls: Any) -> bool:
    parameters = vars(cls).get("__dataclass_params__")  # not those of a base
    return parameters is not None and bool(parameters.frozen)


def _checked(*classes: type) -> Codec:
    """Return the codec of values that CBOR has."""
    accepted, name = frozenset(classes), classes[0].__name__

    def check(value: Any) -> Any:
        if type(value) in accepted:
            return value
        raise TypeError(f"expected {name}, observed {value!r:.80}")

    return Codec(accepted, check, check)


_array = _checked(list).decode
"""Refuses a CBOR set, whose order differs between processes."""


def _text() -> Codec:
    check = _checked(str)

    def check_text(value: Any) -> Any:
        if type(value) is str and (value.isascii() or _has_utf8_form(value)):
            return value
        check.encode(value)  # refuses other types
        raise TypeError(f"expected text that has a UTF-8 form, observed {value!a:.80}")

    return attrs.evolve(check, encode=check_text)


def _has_utf8_form(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _converted(cls: type, encode: Callable[[Any], Any], decode: Callable[[Any], Any]) -> Codec:
    check = _checked(cls).encode

    def decoded(data: Any) -> Any:
        try:
            return decode(data)
        except (ValueError, ArithmeticError, AttributeError) as exc:
            raise TypeError(f"expected {cls.__name__}, observed {data!r:.80}") from exc

    return Codec(frozenset({cls}), lambda value: encode(check(value)), decoded)


def _aware(value: datetime) -> str:
    if value.tzinfo is None:
        raise TypeError(f"expected a datetime with a time zone, observed {value!r}")
    return value.isoformat()


def _fixed(value: datetime) -> str:
    """Refuse zones with rules: these differ between systems, and a snapshot has only the offset."""
    if type(value.tzinfo) is not timezone:
        raise TypeError(f"expected a datetime in UTC or with a fixed offset, observed {value!r}")
    return value.isoformat()


_PLAIN: dict[Any, Codec] = {
    int: _checked(int, bool),
    float: _checked(float, int, bool),
    None: _checked(NoneType),
    **{cls: _checked(cls) for cls in (bool, bytes, NoneType)},
    str: _text(),
    datetime: _converted(datetime, _fixed, datetime.fromisoformat),
    timedelta: _converted(timedelta, lambda d: d // _MICROSECOND, lambda n: n * _MICROSECOND),
    Decimal: _converted(Decimal, str, lambda text: Decimal(_PLAIN[str].decode(text))),
    UUID: _converted(
        UUID, lambda value: untracked(value).bytes, lambda b: untracked(UUID(bytes=b))
    ),
}
"""What mypy accepts for each plain annotation, without subclasses."""
_AWARE = _converted(datetime, _aware, datetime.fromisoformat)
"""In calls, where the other side gets the offset that a zone had."""


def _enum(cls: type[Enum]) -> Codec:
    if issubclass(cls, Flag):  # combinations have no name of their own
        return _converted(cls, lambda value: value.value, cls)

    def decode(name: Any) -> Enum:
        try:
            return cls[name]
        except KeyError:
            raise TypeError(f"expected a member of {cls.__name__}, observed {name!r}") from None

    check = _checked(cls).encode
    return Codec(frozenset({cls}), lambda value: check(value).name, decode)


def _literal(choices: tuple[Any, ...], codec: Codec) -> Codec:
    def check(value: Any) -> Any:
        if any(type(value) is type(choice) and value == choice for choice in choices):
            return value
        raise TypeError(f"expected one of {choices}, observed {value!r:.80}")

    return Codec(
        codec.classes,
        lambda value: codec.encode(check(value)),
        lambda data: check(codec.decode(data)),
    )


def _union(parts: list[Codec]) -> Codec:
    """Encode None and a single other part as they are; otherwise number the parts."""
    others = [part for part in parts if part.classes != {NoneType}]
    classes = frozenset[type]().union(*(part.classes for part in parts))
    if len(others) == 1 and len(parts) == 2:
        one = others[0]
        return Codec(
            classes,
            lambda value: None if value is None else one.encode(value),
            lambda data: None if data is None else one.decode(data),
        )

    def encode(value: Any) -> Any:
        for number, part in enumerate(parts):
            if type(value) in part.classes:
                return [number, part.encode(value)]
        raise TypeError(
            f"expected one of {sorted(c.__name__ for c in classes)}, observed {value!r}"
        )

    return Codec(classes, encode, lambda data: parts[data[0]].decode(data[1]))


def _tuple(parts: list[Codec], is_open: bool) -> Codec:
    check = _checked(tuple).encode

    def encode(value: Any) -> Any:
        check(value)
        codecs = parts * len(value) if is_open else parts
        if len(codecs) != len(value):
            raise TypeError(f"expected {len(codecs)} items, observed {value!r:.80}")
        return [codec.encode(item) for codec, item in zip(codecs, value, strict=True)]

    def decode(data: Any) -> Any:
        codecs = parts * len(data) if is_open else parts
        return tuple(codec.decode(item) for codec, item in zip(codecs, _array(data), strict=True))

    return Codec(frozenset({tuple}), encode, decode)


def _collection(cls: type, item: Codec) -> Codec:
    check = _checked(cls).encode

    def encode(value: Any) -> Any:
        encoded = [item.encode(one) for one in check(value)]
        return encoded if cls is list else sorted(encoded, key=repr)  # sets have no order

    return Codec(frozenset({cls}), encode, lambda data: cls(map(item.decode, _array(data))))


def _mapping(key: Codec, value: Codec) -> Codec:
    check = _checked(dict).encode
    return Codec(
        frozenset({dict}),
        lambda given: [[key.encode(k), value.encode(v)] for k, v in check(given).items()],
        lambda data: {key.decode(k): value.decode(v) for k, v in map(_array, _array(data))},
    )


def fields_of(cls: Any, names: Mapping[str, Any]) -> list[tuple[str, str | None, Any]]:
    """Return name, name in the constructor, and annotation of each field of a frozen class."""
    if "<locals>" not in cls.__qualname__:  # the names of its own module come first
        names = {**names, **vars(sys.modules[cls.__module__])}
    hints = get_type_hints(cls, None, dict(names))
    if any(isinstance(hint, dataclasses.InitVar) for hint in hints.values()):
        raise TypeError(f"{cls.__name__} cannot be stored: its InitVar is no part of the value")
    fields = attrs.fields(cls) if attrs.has(cls) else dataclasses.fields(cls)
    return [
        (one.name, (getattr(one, "alias", None) or one.name) if one.init else None, hints[one.name])
        for one in fields
    ]


def _record(cls: Any, names: Mapping[str, Any]) -> Codec:
    """Encode a frozen class by the names of its fields, so that fields may be added later."""
    fields = fields_of(cls, names)
    try:
        codecs = {name: codec_of(annotation, names) for name, _, annotation in fields}
    except RecursionError:
        raise TypeError(f"{cls.__name__} contains itself, and cannot be stored") from None
    arguments = {name: argument for name, argument, _ in fields if argument}
    converters = [getattr(one, "converter", None) for one in getattr(cls, "__attrs_attrs__", ())]
    computes = (
        len(arguments) < len(fields)
        or any(converters)
        or hasattr(cls, "__post_init__")
        or hasattr(cls, "__attrs_post_init__")
    )
    check = _checked(cls).encode

    def encode(value: Any) -> Any:
        untracked(check(value))
        data = {name: codec.encode(getattr(value, name)) for name, codec in codecs.items()}
        if computes:
            try:
                decode(data)
            except (MemoryError, RecursionError, OSError):
                raise  # these may differ between nodes
            except Exception as exc:
                text = f"{value!r:.80} could not be read again: {exc}"
                raise TypeError(f"{text}; expected a class that accepts its own fields") from exc
        return data

    def decode(data: Any) -> Any:
        if unknown := data.keys() - codecs.keys():
            raise TypeError(f"{cls.__name__} has no field {min(unknown)!r}")
        values = {name: codecs[name].decode(item) for name, item in data.items()}
        new = cls(**{arguments[name]: values[name] for name in values if name in arguments})
        if computes:  # what is stored was computed already
            for name, value in values.items():
                object.__setattr__(new, name, value)
        return untracked(new)

    return Codec(frozenset({cls}), encode, decode)
