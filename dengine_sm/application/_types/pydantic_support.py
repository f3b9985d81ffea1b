"""Inspects, builds and validates pydantic models.

This module never imports pydantic: a program that has models has already imported it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, datetime
from typing import Annotated, Any, get_type_hints

from dengine_sm.application._types.pydantic_rules import rules_of
from dengine_sm.application._types.scalars import SCALARS, Codec, checker, converted

EXTRA = "*"
"""The attribute name under which all extra fields of a pydantic model are stored as one dict."""

_STAND_INS: dict[str, type] = {
    "EmailStr": str,
    **dict.fromkeys(("AwareDatetime", "PastDatetime", "FutureDatetime"), datetime),
    **dict.fromkeys(("PastDate", "FutureDate"), date),
}


def _is_subclass(cls: Any, module: str, name: str) -> bool:
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and isinstance(cls, type) and base in cls.__mro__


def is_model(cls: Any) -> bool:
    """Tell whether a class is a model of pydantic 2."""
    return hasattr(cls, "__pydantic_fields__") and _is_subclass(cls, "pydantic.main", "BaseModel")


def is_url(cls: Any) -> bool:
    """Tell whether a class is `AnyUrl` or a subclass, such as `HttpUrl`."""
    return _is_subclass(cls, "pydantic.networks", "AnyUrl")


def is_secret(cls: Any) -> bool:
    """Tell whether a class is `SecretStr`."""
    return _is_subclass(cls, "pydantic.types", "SecretStr")


def stand_in(cls: type) -> type | None:
    """Return the real class behind a pydantic annotation, such as `str` for `EmailStr`, or None."""
    return _STAND_INS.get(cls.__name__) if cls.__module__.startswith("pydantic.") else None


def text_codec(cls: Any) -> Codec | None:
    """Return the codec of a class that pydantic validates from text; None for any other class.

    These classes are URLs, `SecretStr`, and subclasses of `str` with a pydantic core schema.
    """
    text = SCALARS[str]
    if is_url(cls) or is_secret(cls):
        read: Callable[[Any], str] = str if is_url(cls) else cls.get_secret_value
        codec = converted(
            cls, lambda value: text.encode(read(value)), lambda data: cls(text.decode(data))
        )
        return Codec(codec.encode, codec.decode, lambda value: {"p": codec.encode(value)})

    if not issubclass(cls, str) or not hasattr(cls, "__get_pydantic_core_schema__"):
        return None

    check = checker(cls, str)  # the class's validator may return an instance or a plain `str`

    def encode(value: Any) -> Any:
        data = text.encode(str.__str__(check(value)))
        return data if type(value) is str else [data]

    def decode(data: Any) -> Any:
        if type(data) is list and len(data) == 1:
            return str.__new__(cls, text.decode(data[0]))
        return text.decode(data)

    return Codec(encode, decode)


def annotations_of(cls: Any, names: Mapping[str, Any]) -> dict[str, Any]:
    """Return the annotations of a model's fields, private attributes and extra fields."""
    if not cls.__pydantic_complete__:
        cls.model_rebuild(_types_namespace=dict(names))
    hints = {name: info.annotation for name, info in cls.__pydantic_fields__.items()}
    for name in cls.__private_attributes__:
        hints[name] = _declared(cls, name, names, Any)
    if cls.model_config.get("extra") == "allow":
        hints[EXTRA] = _declared(cls, "__pydantic_extra__", names, dict[str, Any])
    return hints


def extras_of(cls: Any) -> dict[str, Any]:
    """Return the annotation of each field of a model, as an `Annotated` with its metadata."""
    annotated: Any = Annotated
    return {
        name: annotated[(info.annotation, None, *info.metadata)]
        for name, info in cls.__pydantic_fields__.items()
    }


def _declared(cls: Any, name: str, names: Mapping[str, Any], default: Any) -> Any:
    """Resolve the annotation of one attribute of a model, or return `default` if it has none.

    Resolving all of the model's annotations would fail, because some annotations of `BaseModel` use
    names that exist only for type checkers.
    """
    for base in cls.__mro__:
        if name in (declared := getattr(base, "__annotations__", {})):
            if base.__module__.startswith("pydantic."):
                break
            body = {"__annotations__": {name: declared[name]}, "__module__": base.__module__}
            return get_type_hints(type(base.__name__, (), body), None, dict(names))[name]
    return default


def dereferenced(hint: Any, model: Any) -> Any:
    """Return the real class if `hint` is pydantic's placeholder for it; otherwise `hint` itself.

    Pydantic puts such a placeholder into the annotations of a generic `model` that contains itself.
    """
    if type(hint).__name__ == "PydanticRecursiveRef":
        for schema in model.__pydantic_core_schema__.get("definitions", ()):
            if schema["ref"] == hint.type_ref:
                while "cls" not in schema and "schema" in schema:  # skip the validators around it
                    schema = schema["schema"]
                return schema.get("cls", hint)
    return hint


def origin_of(cls: Any) -> Any:
    """Return a generic model without its arguments, or any other model itself."""
    return cls.__pydantic_generic_metadata__["origin"] or cls


def has_own_eq(cls: Any) -> bool:
    """Tell whether a model replaces the `__eq__` of pydantic."""
    return not cls.__eq__.__module__.startswith("pydantic.")


def key_of(cls: Any, name: str) -> str:
    """Return the alias of a model's field, or its name if it has no alias."""
    info = cls.__pydantic_fields__[name]
    return str(info.alias or name)


def attributes_of(model: Any) -> dict[str, Any]:
    """Return the fields, private attributes and extra fields that a model has."""
    attributes = vars(model)
    cls = type(model)
    values = {name: attributes[name] for name in cls.__pydantic_fields__ if name in attributes}
    if private := model.__pydantic_private__:
        values.update(private)
    if cls.model_config.get("extra") == "allow":
        values[EXTRA] = model.__pydantic_extra__ or {}
    return values


def has_only_fields(cls: Any) -> bool:
    """Tell whether a model has neither private attributes nor extra fields."""
    return not cls.__private_attributes__ and cls.model_config.get("extra") != "allow"


def builder_of(cls: Any) -> Callable[[dict[str, Any], Sequence[str]], Any]:
    """Return a function that makes a model from its attributes and the names of the unset fields.

    No validator runs. `model_construct` is not used, because it would run `model_post_init`.
    """
    new = object.__new__
    assign = object.__setattr__
    private_names = [*cls.__private_attributes__]
    is_root = cls.__pydantic_root_model__

    def build(values: dict[str, Any], unset: Sequence[str]) -> Any:
        model = new(cls)
        extra = values.pop(EXTRA, None)
        private = None
        if private_names:
            private = {name: values.pop(name) for name in private_names if name in values}

        is_set = {*values, *extra} if extra else {*values}
        assign(model, "__dict__", values)
        assign(model, "__pydantic_fields_set__", is_set.difference(unset) if unset else is_set)
        if not is_root:
            assign(model, "__pydantic_extra__", extra)
        if private_names or not is_root:
            assign(model, "__pydantic_private__", private)
        return model

    return build


def takes_dicts(cls: Any) -> bool:
    """Tell whether a model can be made by validating nested dicts of field values.

    `Rules.keyed` makes these dicts. That does not work for a root model, a strict model, or a model
    with its own `__init__` or with overlapping alias paths.
    """
    rules: Any = rules_of(cls)
    is_special = rules.is_root or rules.has_overlaps
    return not (is_special or cls.model_config.get("strict") or cls.__pydantic_custom_init__)


def validated(cls: Any, values: Mapping[str, Any], named: Collection[str] = ()) -> Any:
    """Make a model or pydantic dataclass and run its validators; raise TypeError if it is invalid.

    Args:
        cls: the class to make an instance of.
        values: the values of the fields, by their names. Validators get them by alias, as from any
            other caller.
        named: the fields that the caller gave by name, and not by alias.
    """
    rules: Any = rules_of(cls)
    try:
        if rules.is_root:
            return cls(*values.values())
        if rules.has_overlaps:
            return cls.__pydantic_validator__.validate_python(values, by_alias=False, by_name=True)
        data = rules.keyed(values, named) if rules.has_aliases else values
        if getattr(cls, "__pydantic_custom_init__", True):
            return cls(**data)
        return cls.model_validate(data)
    except ValueError as exc:
        raise_if_invalid(cls, exc)
        raise


def field_value(cls: Any, name: str, given: Any) -> Any:
    """Convert a value to the type of a model's field; raise ValueError if it does not fit."""
    adapter = sys.modules["pydantic"].TypeAdapter(cls.__pydantic_fields__[name].annotation)
    return adapter.validate_python(given)


def raise_if_invalid(cls: Any, error: Any) -> None:
    """If `error` is a `ValidationError`, raise a TypeError of one line that omits the input."""
    if _is_subclass(type(error), "pydantic_core", "ValidationError"):
        problems = [
            f"{'.'.join(map(str, [cls.__name__, *problem['loc']]))}: {problem['msg']}"
            for problem in error.errors()
        ]
        raise TypeError("; ".join(problems)) from error


def check_fields(cls: Any, values: Mapping[str, Any]) -> None:
    """Run a pydantic class's validators on the given field values, and raise if they fail.

    The values are passed by alias first. If that fails, they are passed by name, provided that the
    class accepts both and has a model validator that sees the raw input. Such a validator may
    depend on the keys, and it is not known which keys the value was made with.
    """
    try:
        validated(cls, values)
    except Exception:  # validators may raise anything
        rules: Any = rules_of(cls)
        if not (rules.has_aliases and rules.takes_names and rules.reads_any_key):
            raise
        validated(cls, values, named=values)


def validate_again(model: Any, values: Mapping[str, Any]) -> None:
    """Run the validators of an existing model; raise TypeError if it is invalid.

    `values` is a copy of the model's attributes, so that validators cannot change the model. As in
    the constructor, a field that is not set and has its default is not validated.
    """
    given = {**values.get(EXTRA, {})}
    fields = type(model).__pydantic_fields__
    if given and (shadowed := given.keys() & fields.keys()):
        text = f"{type(model).__name__}.{min(shadowed)}: is a field and an extra field"
        # Invalid input is recognised by a ValueError as the cause, such as pydantic's own error.
        raise TypeError(text) from ValueError(text)

    is_set = model.__pydantic_fields_set__
    for name, info in fields.items():
        if name in is_set or not _is_default(info, values[name]):
            given[name] = values[name]
    check_fields(type(model), given)


def _is_default(info: Any, value: Any) -> bool:
    if info.default_factory in (list, dict, set):
        return not value
    return type(value) is type(info.default) and bool(value == info.default)


def has_default(private: Any) -> bool:
    """Tell whether a private attribute has a default."""
    undefined = sys.modules["pydantic_core"].PydanticUndefined
    return private.default is not undefined or private.default_factory is not None


def private_default(private: Any) -> Any:
    """Return the default of a private attribute."""
    return private.default_factory() if private.default_factory else private.default
