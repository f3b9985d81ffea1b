"""The JSON form of values."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Iterable
from datetime import date, time, timedelta
from enum import Enum, Flag
from math import isfinite
from typing import Any, TypeAlias

from dengine_sm._base.text.json_text import dumps
from dengine_sm.application._types import pydantic_support, records
from dengine_sm.application._types.kinds import flag_names
from dengine_sm.application._types.pydantic_rules import Rules, rules_of

Write: TypeAlias = Callable[[Any], Any]

_AS_THEY_ARE = frozenset([type(None), bool, int, str])
_UNITS = {
    "d": timedelta(days=1),
    "h": timedelta(hours=1),
    "m": timedelta(minutes=1),
    "s": timedelta(seconds=1),
    "ms": timedelta(milliseconds=1),
}


def json_of(value: Any) -> Any:
    """Return a storable value as data for `json.dumps`, as callers get it over HTTP.

    The exclusions, serializers, computed fields and aliases of pydantic hold. A `SecretStr` is
    masked, and private attributes are left out.

    In a pydantic model or dataclass, at any depth, a field with `exclude`, `exclude_if`, an alias,
    a serializer or a `ser_json_*` setting has the form that it declares. What a serializer or
    computed field returns has pydantic's form; annotate the return type, or its schema allows any
    value. Other fields have the manual's forms, so an enum member is its name. A `RootModel` has
    the form of its root.

    `exclude` and `exclude_if` also work on a `TypedDict` or a plain dataclass outside a model, but
    only in results and in the fields of a `Rejected`. This function alone, the status page and the
    lists of tasks and timers do not know the declared type, so they show such fields.

    Sets are sorted. A `Flag` is `"READ|WRITE"`. A float that is not finite is `"NaN"`, `"Infinity"`
    or `"-Infinity"`. A dict's key that is not text is written as JSON text; if keys would collide,
    or are binary, the dict is `[[key, value], ...]`.

    Raises:
        TypeError: a serializer or a computed field has failed.
    """
    if type(value) in _AS_THEY_ARE:
        return value
    rules = rules_of(value.__class__)
    if rules is None or (rules.is_root and not rules.is_serialized):
        return _form(value, json_of)
    try:
        return json_of(_declared(value, rules))
    except Exception as exc:  # the methods of a model may raise anything
        raise TypeError(f"{type(value).__name__}: {exc}") from exc


def stored_json_of(value: Any) -> Any:
    """Return a value as JSON data with all stored fields, ignoring pydantic's rules for output."""
    return _form(value, stored_json_of)


def _declared(value: Any, rules: Rules) -> Any:
    """Return a pydantic value as a dict, with its aliases, exclusions and serializers applied.

    The fields without a serializer stay Python values, for `json_of` to convert. A serializer of
    the whole value may return something else than a dict.
    """
    if rules.is_serialized:
        return rules.serialized(value)

    extra = getattr(value, "__pydantic_extra__", None) or {}
    plain = {name for name, field in rules.fields.items() if not field.is_serialized}
    if rules.serializes_extras:
        extra = {}

    written = rules.serialized(value, {*plain, *extra}) if rules.needs_pydantic else {}
    fields = {}
    for name, field in rules.fields.items():
        if field.key in written:
            fields[field.key] = written[field.key]
        elif name in plain and not field.is_excluded:
            item = getattr(value, name)
            if not (field.exclude_if and field.exclude_if(item)):
                fields[field.key] = item

    return fields | {key: item for key, item in extra.items() if key not in fields} | written


def _form(value: Any, write: Write) -> Any:
    cls = type(value)
    if cls in _AS_THEY_ARE:
        return value
    if cls is float:
        return value if isfinite(value) else json.dumps(value)

    if isinstance(value, Enum):
        return (
            "|".join(map(str, flag_names(value) or [0])) if isinstance(value, Flag) else value.name
        )

    if records.has_fields(cls):
        return {name: write(item) for name, item in records.values_of(value).items()}
    if isinstance(value, dict):
        return object_or_pairs([[write(key), write(item)] for key, item in value.items()], value)
    if isinstance(value, tuple) and hasattr(cls, "_fields"):
        return dict(zip(cls._fields, map(write, value), strict=True))
    if isinstance(value, list | tuple):
        return [*map(write, value)]
    if isinstance(value, set | frozenset):
        return sorted(map(write, value), key=_order)

    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}

    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return duration_text(value)
    return write(_stored(value)) if pydantic_support.is_model(cls) else str(value)


def _order(form: Any) -> tuple[int, Any]:
    if isinstance(form, int | float):
        return 0, form
    return (1, form) if type(form) is str else (2, dumps(form, ensure_ascii=True))


def object_or_pairs(pairs: list[list[Any]], keys: Iterable[Any] = ()) -> Any:
    """Return a dict's items as a JSON object, or as `pairs` if an object cannot hold the keys.

    That is the case if two keys have the same text, or if a key is binary.

    Args:
        pairs: the JSON forms of each key and its value.
        keys: the keys themselves. Bytes that are not UTF-8 cannot be the key of an object.
    """
    json_object = {key if type(key) is str else dumps(key): item for key, item in pairs}
    is_binary = any(type(key) is bytes and type(json_of(key)) is dict for key in keys)
    return pairs if is_binary or len(json_object) < len(pairs) else json_object


def _stored(model: Any) -> Any:
    cls = type(model)
    if cls.__pydantic_root_model__:
        return model.root
    fields = {
        pydantic_support.key_of(cls, name): getattr(model, name) for name in cls.__pydantic_fields__
    }
    extra = {name: item for name, item in (model.model_extra or {}).items() if name not in fields}
    return fields | extra


def duration_text(duration: timedelta) -> str:
    """Return a duration as text, such as "90m", in the largest unit that needs no fraction.

    Zero, and a duration with a fraction of a millisecond, are given in seconds.
    """
    for name, unit in _UNITS.items():
        if duration and not duration % unit:
            return f"{duration // unit}{name}"
    seconds, rest = divmod(abs(duration), _UNITS["s"])
    sign = "-" if duration.days < 0 else ""
    return f"{sign}{seconds}.{rest.microseconds:06}".rstrip("0").rstrip(".") + "s"
