"""Reads a pydantic class's rules for JSON, such as aliases and serializers, from its core schema.

The core schema is pydantic's own description of the class, in `__pydantic_core_schema__`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from functools import lru_cache
from importlib import import_module
from itertools import permutations
from typing import Any, TypeAlias

import attrs

Path: TypeAlias = tuple[Any, ...]
"""Keys and indexes that lead to the input of a field."""

_FORMATS = {
    "ser_json_bytes": ("bytes",),
    "ser_json_inf_nan": ("float",),
    "ser_json_timedelta": ("timedelta",),
    "ser_json_temporal": ("timedelta", "datetime", "date", "time"),
}
"""For each pydantic setting that chooses a JSON format, the types that it applies to."""
_DECLARATIONS = ("serialization_exclude", "serialization_exclude_if", "computed_fields")
_NO_SCHEMAS = ("metadata", "default", "config", "expected", "members", "serialization")


@attrs.frozen
class Field:
    """What a pydantic class declares about the JSON of one of its fields."""

    paths: list[Path]
    """The paths at which pydantic looks for the field in input, in order."""
    key: str
    """The key of the field in results."""
    is_excluded: bool
    exclude_if: Callable[[Any], bool] | None
    is_serialized: bool
    """Whether only pydantic can write the field's JSON, as when the field has a serializer.
    Otherwise `json_of` writes the field like any value outside of a model.
    """


class Rules:
    """What one pydantic class declares about its JSON; each model within it has its own `Rules`."""

    def __init__(self, cls: Any) -> None:
        self.cls = cls
        schema = cls.__pydantic_core_schema__
        self._definitions = {
            definition["ref"]: definition for definition in schema.get("definitions", ())
        }

        config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
        self._formatted = {kind for name in config.keys() & _FORMATS for kind in _FORMATS[name]}
        self.takes_names = bool(config.get("validate_by_name") or config.get("populate_by_name"))
        self._takes_aliases = config.get("validate_by_alias") is not False
        self.bytes_encoding: str = config.get("val_json_bytes", "utf8")

        validators = cls.__pydantic_decorators__.model_validators.values()
        self.reads_any_key = any(validator.info.mode != "after" for validator in validators)
        self.is_root: bool = getattr(cls, "__pydantic_root_model__", False)
        self.is_serialized = False
        """Whether pydantic has to write the JSON of the whole value, as for a model serializer."""

        inner = self._fields_in(schema)
        fields = inner.get("fields", {})
        named = (
            fields.items() if type(fields) is dict else [(field["name"], field) for field in fields]
        )
        self.fields = {name: self._field(name, field) for name, field in named}
        self.computed = [
            field.get("alias") or field["property_name"]
            for field in inner.get("computed_fields", ())
        ]
        self.serializes_extras = self._declares(inner.get("extras_schema"), set())
        self.needs_pydantic = bool(self.computed) or self.serializes_extras
        self.needs_pydantic |= any(field.is_serialized for field in self.fields.values())

        paths = {name: field.paths[0] for name, field in self.fields.items()}
        self.has_aliases = any(path != (name,) for name, path in paths.items())
        self.has_overlaps = self.has_aliases and _overlap(paths.values())
        """Whether one field's alias path equals or lies within another's, as with `AliasPath("a")`
        and `AliasPath("a", 0)`, or has a negative index. Input by alias then cannot give every
        field a value of its own.
        """

    def _fields_in(self, schema: Any) -> Any:
        """Find the part of a class's core schema that lists its fields.

        The result is empty for a root model, and for a class that makes its own schema. On the way,
        this sets `is_serialized` if only pydantic can write the whole value.
        """
        while schema["type"] not in ("model-fields", "dataclass-args"):
            self.is_serialized |= _is_declared(schema.get("serialization"))
            if schema.get("root_model"):
                self.is_serialized |= self._declares(schema["schema"], set())
                return {}
            inner = self._definitions.get(schema.get("schema_ref")) or schema.get("schema")
            if inner is None:  # the class makes its own schema
                self.is_serialized = True
                return {}
            schema = inner
        return schema

    def _field(self, name: str, schema: Any) -> Field:
        alias = (self._takes_aliases and schema.get("validation_alias")) or name
        paths = [[alias]] if type(alias) is str else alias if type(alias[0]) is list else [alias]
        return Field(
            [*map(tuple, paths)],
            schema.get("serialization_alias") or name,
            bool(schema.get("serialization_exclude")),
            schema.get("serialization_exclude_if"),
            self._declares(schema["schema"], set()),
        )

    def _declares(self, schema: Any, seen: set[str]) -> bool:
        """Tell whether a field's core schema has JSON rules that only pydantic can apply.

        The rules of a nested pydantic class do not count, because that class has its own `Rules`.
        """
        if isinstance(schema, list | tuple):
            return any(self._declares(part, seen) for part in schema)
        if type(schema) is not dict:
            return False
        if type(schema.get("type")) is not str:  # fields by name, or the members of a union
            return self._declares([*schema.values()], seen)

        cls = schema.get("cls")
        serializer = schema.get("serialization")
        if cls and is_pydantic(cls):
            own_functions = [
                decorator.func
                for decorator in cls.__pydantic_decorators__.model_serializers.values()
            ]
            return (
                _is_declared(serializer)
                and schema["serialization"].get("function") not in own_functions
            )

        if _is_declared(serializer) or schema["type"] in self._formatted:
            return True
        if any(map(schema.get, _DECLARATIONS)):
            return True

        parts = [part for key, part in schema.items() if key not in _NO_SCHEMAS]
        if (ref := schema.get("schema_ref")) and ref not in seen:
            seen.add(ref)
            parts.append(self._definitions.get(ref))

        return self._declares([*parts, serializer and serializer.get("schema")], seen)

    def keyed(self, values: Mapping[str, Any], named: Collection[str] = ()) -> dict[str, Any]:
        """Turn field values by name into the input that pydantic expects, keyed by their aliases.

        The fields in `named` keep their names as keys, if the class accepts names in its input.
        """
        data: dict[str, Any] = {}
        for name, value in values.items():
            is_named = name not in self.fields or (self.takes_names and name in named)
            _place(data, (name,) if is_named else self.fields[name].paths[0], value)
        return data

    def serialized(self, value: Any, without: set[str] | None = None) -> Any:
        """Return the JSON data that pydantic writes for a value, omitting the fields `without`."""
        write = self.cls.__pydantic_serializer__.to_json
        text = write(value, by_alias=True, exclude=without, warnings=False)
        return json.loads(text, parse_int=lambda digits: int(Decimal(digits)))

    def serialized_schema(self, ref_template: str) -> dict[str, Any]:
        """Return the JSON schema of what pydantic writes."""
        schema: dict[str, Any] = _adapter(self.cls).json_schema(
            mode="serialization", ref_template=ref_template, schema_generator=_generator()
        )
        return schema


def is_pydantic(cls: type) -> bool:
    """Tell whether a class is a model or a dataclass of pydantic."""
    return "__pydantic_core_schema__" in vars(cls)


@lru_cache(1024)
def rules_of(cls: type) -> Rules | None:
    """Return the rules of a pydantic class; None for any other class."""
    return Rules(cls) if is_pydantic(cls) else None


def read(hint: Any, text: str) -> Any:
    """Let pydantic parse and validate JSON text as a value of the annotation `hint`."""
    return _adapter(hint).validate_json(text)


def decoded_bytes(encoding: str, text: str) -> bytes:
    """Decode text to bytes in a `val_json_bytes` encoding, such as base64; or raise ValueError."""
    decoded: bytes = _adapter(bytes, val_json_bytes=encoding).validate_json(json.dumps(text))
    return decoded


@lru_cache(1024)
def _adapter(hint: Any, **config: str) -> Any:
    return sys.modules["pydantic"].TypeAdapter(hint, config=config or None)


def _is_declared(serializer: Any) -> bool:
    """Tell whether a serializer was declared by the program, and is not built into pydantic.

    Pydantic has serializers of its own for URLs and similar classes.
    """
    if not serializer or serializer["type"] == "any":
        return False
    function = serializer.get("function")
    if getattr(function, "__qualname__", "").startswith(("EncodedBytes.", "EncodedStr.")):
        return True
    return not str(getattr(function, "__module__", "")).startswith("pydantic.")


def _overlap(paths: Collection[Path]) -> bool:
    from_the_end = any(type(step) is int and step < 0 for path in paths for step in path)
    return from_the_end or any(
        prefix == path[: len(prefix)] for prefix, path in permutations(paths, 2)
    )


def _place(data: Any, path: Path, value: Any) -> None:
    step, *rest = path
    if type(data) is list:
        data += [None] * (step + 1 - len(data))
    if not rest:
        data[step] = value
        return
    if (data[step] if type(data) is list else data.get(step)) is None:
        data[step] = [] if type(rest[0]) is int else {}
    _place(data[step], tuple(rest), value)


@lru_cache(1)
def _generator() -> Any:
    base: Any = import_module("pydantic.json_schema").GenerateJsonSchema

    class Generator(base):  # type: ignore[misc]  # pydantic is optional
        def ser_schema(self, schema: Any) -> Any:
            # For a serializer without a return annotation, pydantic would give the schema of the
            # field's type. The serializer may return anything, so allow any value instead.
            described = super().ser_schema(schema)
            return {} if described is None and _is_declared(schema) else described

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Any:
            return {}

    return Generator
