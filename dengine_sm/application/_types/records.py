"""Reads the fields of attrs classes and dataclasses, and builds and validates their instances."""

from __future__ import annotations

import dataclasses
from collections import UserString
from collections.abc import Callable, Mapping, MappingView, Sequence, Set
from contextlib import suppress
from copy import deepcopy
from enum import Enum
from functools import lru_cache, partial
from typing import Any, get_args, get_origin

import attrs

from dengine_sm._adapters.rejected import Rejected
from dengine_sm.application._refused_code import RefusedCode, RefusedCodeError, refuse
from dengine_sm.application._types import pydantic_support
from dengine_sm.application._types.hints import hints_of, unqualified
from dengine_sm.application._types.pydantic_rules import is_pydantic
from dengine_sm.application._types.scalars import SCALARS

_LEAVES = frozenset(SCALARS)
_TEXT = str, bytes, UserString
_REFUSALS = ValueError, AssertionError, Rejected, RefusedCodeError


def has_fields(cls: type) -> bool:
    """Tell whether a class is an attrs class or dataclass."""
    return attrs.has(cls) or "__dataclass_params__" in vars(cls)


def is_record(cls: type) -> bool:
    """Tell whether a class is a frozen attrs class or dataclass."""
    if attrs.has(cls):
        return attrs.inspect(cls).is_frozen
    parameters = vars(cls).get("__dataclass_params__")  # not inherited from a base
    return parameters is not None and bool(parameters.frozen)


def _fields(cls: Any) -> Any:
    return attrs.fields(cls) if attrs.has(cls) else dataclasses.fields(cls)


def values_of(record: Any) -> dict[str, Any]:
    """Return the fields of a record by their names."""
    return {field.name: getattr(record, field.name) for field in _fields(type(record))}


def _pydantic_field(cls: Any, name: str) -> Any:
    return getattr(cls, "__pydantic_fields__", {}).get(name)


def hidden_in_repr(cls: Any) -> set[str]:
    """Return the names of a class's fields that have `repr=False` or a `repr` function."""
    fields = {field.name: field for field in _fields(cls)} if has_fields(cls) else {}
    fields |= getattr(cls, "__pydantic_fields__", {})
    return {name for name, field in fields.items() if field.repr is not True}


def always(value: Any) -> bool:
    """Return True: this is the condition for omitting a field that has `exclude=True`."""
    return True


def exclusions_of(cls: Any, hints: Mapping[str, Any]) -> dict[str, Callable[[Any], bool]]:
    """Return a predicate for each field that is declared with `Field(exclude=...)` or `exclude_if`.

    The predicate takes the field's value, and tells whether results omit it.

    The result is empty for pydantic's own classes, which apply these settings themselves.
    """
    exclusions: dict[str, Callable[[Any], bool]] = {}
    for name, hint in () if is_pydantic(cls) or issubclass(cls, tuple) else hints.items():
        field = getattr(cls, "__dataclass_fields__", {}).get(name)
        marks = [_pydantic_field(cls, name), field and field.default]
        while hint is not unqualified(hint)[0]:
            hint, *metadata = get_args(hint)
            marks += metadata

        for mark in marks:
            if type(mark).__module__ == "pydantic.fields":
                if getattr(mark, "exclude", None):
                    exclusions[name] = always
                elif condition := getattr(mark, "exclude_if", None):
                    exclusions.setdefault(name, condition)

    return exclusions


def _argument(cls: Any, field: Any) -> str | None:
    """Return the name of the constructor's argument for a field; None if it has `init=False`."""
    info = _pydantic_field(cls, field.name) or field
    alias = getattr(info, "validation_alias", None)
    if type(alias) is not str:
        alias = getattr(info, "alias", None)
    return (alias or field.name) if field.init else None


def fields_of(hint: Any, names: Mapping[str, Any]) -> list[tuple[str, str | None, Any]]:
    """Return each field's name, the name of its argument in the constructor, and its annotation."""
    cls = get_origin(hint) or hint
    hints = hints_of(hint, names)
    if any(isinstance(annotation, dataclasses.InitVar) for annotation in hints.values()):
        raise TypeError(f"{cls.__name__} cannot be stored: its InitVar is no part of the value")
    if missing := [field.name for field in _fields(cls) if field.name not in hints]:
        raise TypeError(f"{cls.__name__}.{missing[0]}: expected an annotation")
    return [(field.name, _argument(cls, field), hints[field.name]) for field in _fields(cls)]


def has_default(cls: Any, name: str) -> bool:
    """Tell whether a field has a default of any kind."""
    field = next(field for field in _fields(cls) if field.name == name)
    if info := _pydantic_field(cls, name):
        return not info.is_required()
    if attrs.has(cls):
        return field.default is not attrs.NOTHING
    return not (field.default is field.default_factory is dataclasses.MISSING)


def default_of(cls: Any, name: str) -> Any:
    """Return the default value of a record's field, after its factory and converter.

    Raises:
        TypeError: the field has no default, or one that depends on other fields.
    """
    field = next(field for field in _fields(cls) if field.name == name)
    if info := _pydantic_field(cls, name):
        if not info.is_required():
            return info.get_default(call_default_factory=True)
    elif attrs.has(cls):
        value = field.default
        if value is not attrs.NOTHING and not getattr(value, "takes_self", False):
            value = value.factory() if type(value) is attrs.Factory else value
            convert = getattr(field.converter, "converter", field.converter)
            return convert(value) if convert else value
    elif field.default is not dataclasses.MISSING:
        return field.default
    elif field.default_factory is not dataclasses.MISSING:
        return field.default_factory()

    raise TypeError(f"{cls.__name__}.{name} has no default that stands by itself")


def compared(cls: Any) -> dict[str, Callable[[Any], Any] | None]:
    """Return the fields that `==` compares, each with the key function that attrs applies first."""
    if attrs.has(cls):
        return {field.name: field.eq_key for field in _fields(cls) if field.eq}
    return {field.name: None for field in _fields(cls) if field.compare}


def has_own_eq(cls: Any) -> bool:
    """Tell whether `__eq__` was written by hand."""
    code = getattr(cls.__eq__, "__code__", None)
    return code is not None and not code.co_filename.startswith(("<string>", "<attrs"))


def post_init_of(cls: Any) -> Callable[[Any], None] | None:
    """Return a class's `__post_init__` or `__attrs_post_init__` method, or None."""
    return getattr(cls, "__attrs_post_init__" if attrs.has(cls) else "__post_init__", None)


def caches_hash(cls: Any) -> bool:
    """Tell whether a class is an attrs class with `cache_hash=True`."""
    return attrs.has(cls) and attrs.inspect(cls).hashability.name == "HASHABLE_CACHED"


def builder_of(cls: Any) -> Callable[[Mapping[str, Any]], Any]:
    """Return a function that makes a record from its fields, without validators or converters."""
    new = object.__new__
    assign = object.__setattr__
    has_cache = caches_hash(cls)

    def build(values: Mapping[str, Any]) -> Any:
        record = new(cls)
        for name in values:
            assign(record, name, values[name])
        if has_cache:
            assign(record, "_attrs_cached_hash", None)
        return record

    return build


def derive_attributes(record: Any, values: Mapping[str, Any]) -> None:
    """Run a record's post-init method, so that it sets the attributes that are not fields.

    Afterwards the fields are set to `values` again, in case the method has changed them.
    """
    if post_init := post_init_of(type(record)):
        # Errors are ignored, because the method may have gained a check since the record was
        # stored.
        with suppress(Exception):
            post_init(record)
    for name, value in values.items():
        object.__setattr__(record, name, value)


def validate(value: Any) -> None:
    """Run the validators of all records in a value that a client has sent, without changing it.

    The first error is raised. A validator may convert its input, and then crash on its own result,
    so a crash becomes a `RefusedCodeError` with advice.
    """
    cls: Any = type(value)
    if cls not in _LEAVES and (validator := _validator_of(cls)):
        try:
            validator(value)
        except Exception as exc:
            if not isinstance(exc, _REFUSALS) and not isinstance(exc.__cause__, _REFUSALS):
                error = f"{type(exc).__name__}: {exc}"
                refuse(RefusedCode.CRASHED_VALIDATOR, cls.__qualname__, error)
            raise


@lru_cache(1024)
def _validator_of(cls: type) -> Callable[[Any], None] | None:
    if issubclass(cls, Enum):
        return None
    if has_fields(cls):
        return _record_validator(cls)
    if issubclass(cls, Sequence | Set | Mapping | MappingView) and not issubclass(cls, _TEXT):
        return _validate_items
    if not pydantic_support.is_model(cls):
        return None
    model: Any = cls
    fields = {*model.__pydantic_fields__} if pydantic_support.has_only_fields(cls) else None
    return partial(_validate_model, fields)


def _validate_items(items: Any) -> None:
    for item in items.items() if isinstance(items, dict | Mapping) else items:
        validate(item)


def _record_validator(cls: type) -> Callable[[Any], None]:
    fields = _fields(cls)
    names = [field.name for field in fields]
    has_converter = any(getattr(field, "converter", None) for field in fields)

    arguments: dict[str, str] = {}
    for field in fields:
        if argument := _argument(cls, field):
            arguments[argument] = field.name

    may_change = post_init_of(cls) or hasattr(cls, "__pydantic_fields__")
    is_of_pydantic = is_pydantic(cls)

    def validate_record(record: Any) -> None:
        values = {name: getattr(record, name) for name in names}
        if not _LEAVES.issuperset(map(type, values.values())):
            _validate_items(values.values())

        if has_converter:
            # Only run the validators. The constructor would run the converters again, and a
            # converter need not accept its own result as input.
            attrs.validate(record)
        elif is_of_pydantic:
            given = {field.name: values[field.name] for field in fields if field.init}
            pydantic_support.check_fields(cls, _copied(given))
        else:
            given = {argument: values[name] for argument, name in arguments.items()}
            cls(**(_copied(given) if may_change else given))

    return validate_record


def _validate_model(fields: Set[str] | None, model: Any) -> None:
    attributes = model.__dict__
    is_complete = attributes.keys() == fields == model.__pydantic_fields_set__
    if is_complete and _LEAVES.issuperset(map(type, attributes.values())):
        # A shortcut: all fields are set, and hold scalars that a validator cannot change in place.
        pydantic_support.check_fields(type(model), {**attributes})
        return

    given = pydantic_support.attributes_of(model)
    if not _LEAVES.issuperset(map(type, given.values())):
        _validate_items(given.values())
        given = _copied(given)
    pydantic_support.validate_again(model, given)


def _copied(values: dict[str, Any]) -> dict[str, Any]:
    """Return deep copies of the values, because a validator may change them in place."""
    return {
        name: value if type(value) in _LEAVES else deepcopy(value) for name, value in values.items()
    }
