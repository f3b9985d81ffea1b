"""Converts configuration tables to attrs classes, and names every problem. Only it uses cattrs.

cattrs is imported with the first table, because `import dengine_sm` can do without it.
"""

from __future__ import annotations

import difflib
import functools
import re
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import time, timedelta
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import attrs

from dengine_sm._base import inputs
from dengine_sm._base.deprecation import loaded
from dengine_sm._base.password_masking import HIDDEN, observed_text, secrets_in
from dengine_sm._base.retired_settings import remember, translate, warn_operator
from dengine_sm.errors import ConfigError

if TYPE_CHECKING:
    from cattrs import Converter

T = TypeVar("T")

_WITH_UNIT = ("_bytes", "_s", "_ms")
_WAIT = re.compile("timeout|wait|poll|retry")
"""Matches the names of settings that are waits, in which `5M` means minutes and not months."""


def structure(cls: type[T], table: Mapping[str, Any], *, where: str) -> T:
    """Build an attrs class from a table.

    A number whose name ends in `_bytes`, `_s` or `_ms` may have a unit: `64MB`, `1h30m`. Booleans,
    enums and literals may be text in any letter case, and paths may have `~` and variables. Text
    for a field with `metadata={"parse": function}` goes through that function first.

    Args:
        cls: may have fields of plain types, paths, enums, lists, tuples, dicts and attrs classes;
            a key that is left out takes the field's default.
        table: what the user wrote.
        where: the table's dotted name, such as `log.options`; empty for a whole file.

    Raises:
        ConfigError: `problems` has every unknown key, wrong type and refused value.
    """
    from cattrs import BaseValidationError, transform_error

    try:
        return cast("T", _converter().structure(table, cls))
    except (BaseValidationError, ValueError) as exc:
        described = transform_error(exc, where, _describe)
    problems = []
    secrets = sorted(secrets_in(table, cls), key=lambda pair: -len(pair[0]))
    for text in described:
        lines, _, place = text.rpartition(" @ ")
        for secret, shown in secrets:  # validators and converters of plugins quote values
            lines = lines.replace(secret, shown)
        problems += [f"{place.lstrip('.')}: {one}".removeprefix(": ") for one in lines.split("\n")]
    heading = [f"{len(problems)} problems:"] if len(problems) > 1 else []
    raise ConfigError("\n  - ".join(heading + problems), problems=problems)


@functools.cache
def _converter() -> Any:
    from cattrs import Converter

    converter: Any = Converter(forbid_extra_keys=True)
    for plain in (int, str, bytes):
        converter.register_structure_hook(plain, _expect)
    converter.register_structure_hook(float, lambda value, _: float(_expect(value, float, int)))
    converter.register_structure_hook(bool, lambda value, _: inputs.boolean(str(value)))
    converter.register_structure_hook(Path, _path)
    converter.register_structure_hook_factory(_choices, _choice_hook)
    converter.register_structure_hook_factory(
        lambda type_: _collection(type_) in (list, tuple), _sequence_hook
    )
    converter.register_structure_hook_factory(attrs.has, _class_hook)
    return converter


def _expect(value: Any, *types: type) -> Any:
    """Return the value if it has one of the types, or raise ValueError; a bool is no integer."""
    if not isinstance(value, types) or (isinstance(value, bool) and bool not in types):
        raise ValueError(f"expected {types[0].__name__}, {observed_text(value)}")
    return value


def _path(value: Any, _: Any) -> Path:
    return Path(inputs.path(value) if isinstance(value, str) else _expect(value, str, Path))


def _choices(type_: Any) -> Any:
    """Return the members of an enum or a literal type, by their text.

    The result is empty for any other type, and if any member is not a text.
    """
    members: list[Any] = []
    if typing.get_origin(type_) is typing.Literal:
        members = [*typing.get_args(type_)]
    elif isinstance(type_, type) and issubclass(type_, Enum) and "_missing_" not in vars(type_):
        members = [*type_]
    choices = {getattr(one, "value", one): one for one in members if _is_text(one)}
    return choices if len(choices) == len(members) else {}


def _is_text(member: Any) -> bool:
    return isinstance(getattr(member, "value", member), str)


def _choice_hook(type_: Any) -> Callable[[Any, Any], Any]:
    exact = _choices(type_)
    folded = {text.lower(): member for text, member in exact.items()}

    def hook(value: Any, _: Any) -> Any:
        text = str(getattr(value, "value", value))
        found = exact[text] if text in exact else folded.get(text.strip().lower())
        if found is None:
            raise ValueError(f"expected {' or '.join(map(repr, exact))}, {observed_text(value)}")
        return found

    return hook


def _collection(type_: Any) -> Any:
    return typing.get_origin(type_) or type_


def _sequence_hook(type_: Any, converter: Converter) -> Callable[[Any, Any], Any]:
    """Return a cattrs hook for a list or tuple that refuses a text instead of splitting it."""
    from cattrs.cols import list_structure_factory

    structure_items: Any = list_structure_factory(type_, converter)
    collection = _collection(type_)
    return lambda value, _: collection(structure_items(_expect(value, list, tuple)))


def _class_hook(cls: Any, converter: Converter) -> Callable[[Any, Any], Any]:
    from cattrs.gen import make_dict_structure_fn, override

    validated: dict[str, Any] = {
        field.name: override(struct_hook=functools.partial(_validated, converter, field))
        for field in attrs.fields(cls)
        if field.validator or "parse" in field.metadata or field.name.endswith(_WITH_UNIT)
    }
    validated |= {
        field.name: override(struct_hook=functools.partial(_secret, converter, field))
        for field in attrs.fields(cls)
        if field.repr is False and field.init
    }
    structure_fields: Any = make_dict_structure_fn(cls, converter, **validated)

    def hook(value: Any, _: Any) -> Any:
        if not isinstance(value, Mapping):
            raise ValueError(f"expected a table, {observed_text(value)}")
        current, old = translate(cls, value, warn_operator)
        instance = structure_fields(current, cls)
        remember(instance, old)
        return instance

    return hook


def _validated(converter: Converter, field: Any, value: Any, type_: Any) -> Any:
    """Convert the value of one field, and run the field's validator at once.

    attrs would stop at the first invalid field of a class, but the error should name all of them.
    """
    structured = converter.structure(_parsed(field, value, type_), type_)
    # A validator that reads other fields fails here, and runs again when the class is built.
    with suppress(AttributeError):
        if field.validator:
            field.validator(None, field, structured)
    return structured


def _secret(converter: Converter, field: Any, value: Any, type_: Any) -> Any:
    """Convert and validate the value of a secret field, and hide that value in an error message."""
    try:
        return _validated(converter, field, value, type_)
    except ValueError as exc:
        expected, has_value, _ = str(exc.args[0] if exc.args else "").partition("observed ")
        if not has_value:
            raise
        raise ValueError(f"{expected}observed {HIDDEN} ({type(value).__name__})") from None


def _parsed(field: Any, value: Any, type_: Any) -> Any:
    """Apply a field's own `parse` function to a value, or convert a size or a duration."""
    if "parse" in field.metadata and isinstance(value, str):
        return field.metadata["parse"](value)
    if field.name.endswith(_WITH_UNIT) and type_ in (int, float, int | None, float | None):
        return number_of(field.name, value)
    return value


def number_of(name: str, value: Any) -> Any:
    """Convert a size or a duration to a number in the unit that ends the setting's name."""
    unit = name.rpartition("_")[2]
    if isinstance(value, timedelta) and unit != "bytes":
        value /= timedelta(milliseconds=1 if unit == "ms" else 1000)
    elif isinstance(value, str) and unit == "bytes":
        value = inputs.size_bytes(value)
    elif isinstance(value, str | time) and unit != "bytes":  # TOML reads 01:30:00 as a time
        uses = {"is_wait": bool(_WAIT.search(name)), "is_retention": name == "max_age_s"}
        value = float(inputs.duration(str(value), unit, **uses))
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _describe(exc: BaseException, _: Any) -> str:
    from cattrs import ForbiddenExtraKeysError

    match exc:
        case ForbiddenExtraKeysError():
            accepted = [field.name for field in attrs.fields(exc.cl)]
            unknown = ", ".join(_unknown(name, accepted) for name in sorted(exc.extra_fields))
            return f"{unknown}; accepted: {', '.join(accepted)}"
        case KeyError():
            return "missing"
        case AttributeError():  # cattrs asked for the items of a dict
            return "expected a table"
    return str(exc.args[0])


def _unknown(name: str, accepted: list[str]) -> str:
    near = difflib.get_close_matches(name.lower(), accepted, 1)
    return f"unknown name {name!r}" + (f" (did you mean {near[0]!r}?)" if near else "")


loaded(__name__)
