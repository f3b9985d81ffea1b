"""Tables of a configuration to attrs classes, with every problem named; the only user of cattrs.

cattrs is imported with the first table, because `import dengine_sm` can do without it.
"""

from __future__ import annotations

import difflib
import functools
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import attrs

from dengine_sm._compat.settings import Retired, remember, retired, translate, warn_operator
from dengine_sm.errors import ConfigError

if TYPE_CHECKING:
    from cattrs import Converter

__all__ = ["Retired", "retired", "structure"]

T = TypeVar("T")


def structure(cls: type[T], table: Mapping[str, Any], *, where: str) -> T:
    """Build an attrs class from a table. Nothing is coerced, except an int where a float goes.

    Args:
        cls: may have fields of plain types, paths, enums, lists, tuples, dicts and attrs classes;
            a key that is left out takes the field's default.
        table: what the user wrote.
        where: its place, such as `log.options`; empty for a whole file.

    Raises:
        ConfigError: `problems` has every unknown key, wrong type and refused value.
    """
    from cattrs import BaseValidationError, transform_error

    try:
        return cast("T", _converter().structure(table, cls))
    except (BaseValidationError, ValueError) as exc:
        described = transform_error(exc, where, _describe)
    problems = []
    for text in described:
        lines, _, place = text.rpartition(" @ ")
        problems += [f"{place.lstrip('.')}: {one}".removeprefix(": ") for one in lines.split("\n")]
    heading = [f"{len(problems)} problems:"] if len(problems) > 1 else []
    raise ConfigError("\n  - ".join(heading + problems), problems=problems)


@functools.cache
def _converter() -> Any:
    from cattrs import Converter

    converter: Any = Converter(forbid_extra_keys=True)
    for plain in (bool, int, str, bytes):
        converter.register_structure_hook(plain, _expect)
    converter.register_structure_hook(float, lambda value, _: float(_expect(value, float, int)))
    converter.register_structure_hook(Path, lambda value, _: Path(_expect(value, str, Path)))
    converter.register_structure_hook_factory(
        lambda type_: _collection(type_) in (list, tuple), _sequence_hook
    )
    converter.register_structure_hook_factory(attrs.has, _class_hook)
    return converter


def _expect(value: Any, *types: type) -> Any:
    """Return a value of one of the types; True is no integer."""
    if not isinstance(value, types) or (isinstance(value, bool) and bool not in types):
        raise ValueError(f"expected {types[0].__name__}, observed {value!r:.80}")
    return value


def _collection(type_: Any) -> Any:
    return typing.get_origin(type_) or type_


def _sequence_hook(type_: Any, converter: Converter) -> Callable[[Any, Any], Any]:
    """Refuse text, which cattrs would take for a sequence of letters."""
    from cattrs.cols import list_structure_factory

    structure_items: Any = list_structure_factory(type_, converter)
    collection = _collection(type_)
    return lambda value, _: collection(structure_items(_expect(value, list, tuple)))


def _class_hook(cls: Any, converter: Converter) -> Callable[[Any, Any], Any]:
    from cattrs.gen import make_dict_structure_fn, override

    validated: dict[str, Any] = {
        field.name: override(struct_hook=functools.partial(_validated, converter, field))
        for field in attrs.fields(cls)
        if field.validator
    }
    structure_fields: Any = make_dict_structure_fn(cls, converter, **validated)

    def hook(value: Any, _: Any) -> Any:
        if not isinstance(value, Mapping):
            raise ValueError(f"expected a table, observed {value!r:.80}")
        current, old = translate(cls, value, warn_operator)
        instance = structure_fields(current, cls)
        remember(instance, old)
        return instance

    return hook


def _validated(converter: Converter, field: Any, value: Any, type_: Any) -> Any:
    """Run a field's validator at once: attrs would stop at the first refusal of a class."""
    structured = converter.structure(value, type_)
    with suppress(AttributeError):  # it compares fields, and runs again when the class is built
        field.validator(None, field, structured)
    return structured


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
    near = difflib.get_close_matches(name, accepted, 1)
    return f"unknown name {name!r}" + (f" (did you mean {near[0]!r}?)" if near else "")
