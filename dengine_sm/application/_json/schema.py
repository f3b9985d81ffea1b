"""The JSON form of types, as schemas of OpenAPI 3.1."""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import deepcopy
from itertools import chain, count
from typing import Any, TypeAlias, get_args

import attrs

from dengine_sm.application._json.keys import keys_of
from dengine_sm.application._json.reading import (
    NOT_FINITE,
    choices_of,
    has_rules,
    may_be_pairs,
)
from dengine_sm.application._types import pydantic_support, records
from dengine_sm.application._types.base import Type
from dengine_sm.application._types.kinds import Choice, Collection, OneOf, Scalar
from dengine_sm.application._types.pydantic_rules import Rules, rules_of
from dengine_sm.application._types.structures import Model, Record, Structure

Schema: TypeAlias = dict[str, Any]

_PREFIX = "#/components/schemas/"
_BASE64 = {
    "type": "object",
    "properties": {"base64": {"type": "string", "contentEncoding": "base64"}},
    "required": ["base64"],
    "additionalProperties": False,
}
_SCALARS: dict[str, Schema] = {
    "NoneType": {"type": "null"},
    "bool": {"type": "boolean"},
    "int": {"type": "integer"},
    "float": {"anyOf": [{"type": "number"}, {"type": "string", "enum": [*NOT_FINITE]}]},
    "Decimal": {"type": ["string", "number"], "format": "decimal"},
    "bytes": {"anyOf": [{"type": "string"}, _BASE64]},
    "datetime": {"type": "string", "format": "date-time"},
    "date": {"type": "string", "format": "date"},
    "time": {"type": "string", "examples": ["20:15:00"]},  # the format `time` demands an offset
    "timedelta": {"type": "string", "examples": ["10s", "5m", "1.5h"]},
    "UUID": {"type": "string", "format": "uuid"},
}
_BOUNDS = {"gt": "exclusiveMinimum", "ge": "minimum", "lt": "exclusiveMaximum", "le": "maximum"}
_LENGTHS = {"string": "Length", "array": "Items", "object": "Properties"}


class _Component(dict[str, Any]):
    """A named JSON schema in the components of an OpenAPI document.

    `source` identifies the type that it describes, because two classes may have the same name.
    """

    source: Any = None


def json_schema(
    type_: Type, components: dict[str, Any], *, is_result: bool = False
) -> dict[str, Any]:
    """Return the schema of what `from_json` reads, or of what `json_of` writes.

    Args:
        type_: to describe.
        components: the `components.schemas` of a document. Named types are added, each once, and
            referenced as `#/components/schemas/NAME`.
        is_result: describe what `json_of` writes. That differs for pydantic classes with
            exclusions, serializers, computed fields or an alias for one direction.
    """
    is_result = is_result and has_rules(type_)
    if not isinstance(type_, Structure) and not _is_alias_cycle(type_):
        return _unnamed(type_, components, is_result)

    hint = type_.hint if isinstance(type_, Structure) else type_
    source = hint, is_result
    known = (
        name for name, schema in components.items() if getattr(schema, "source", None) == source
    )
    if (name := next(known, None)) is None:
        suffix = "Result" if is_result else ""
        name = _free_name(_title(hint), components, suffix)
        components[name] = component = _Component()
        component.source = source
        component.update(_unnamed(type_, components, is_result))
        if "title" in component:
            component["title"] = name  # client generators name their classes by the title

    return {"$ref": _PREFIX + name}


def _free_name(title: str, components: dict[str, Any], suffix: str = "") -> str:
    """Return a name, based on `title`, that no schema in `components` has yet.

    Names are compared without their underscores and case, because a generated client may drop both.
    """
    stem = re.sub(r"[^A-Za-z0-9]+", "_", title).strip("_") or "Value"
    taken = {name.replace("_", "").lower() for name in components}
    names = chain([stem, f"{stem}_{suffix}"], (f"{stem}_{number}" for number in count(2)))
    return next(name for name in names if name.replace("_", "").lower() not in taken)


def _title(hint: Any) -> str:
    if isinstance(hint, Type):
        return f"Nested_{hint.name}"
    return "_".join([getattr(hint, "__name__", ""), *map(_title, get_args(hint))])


def _is_alias_cycle(type_: Type) -> bool:
    """Tell whether a collection's type contains itself, as with `type Tree = list[Tree]`.

    Recursion through a record's class does not count.
    """
    reached = [*type_.parts] if isinstance(type_, Collection) else []
    for inner in reached:
        if not isinstance(inner, Structure):
            reached += [part for part in inner.parts if part not in reached]
    return type_ in reached


def _unnamed(type_: Type, components: dict[str, Any], is_result: bool) -> Schema:
    if isinstance(type_, Structure):
        return _structure(type_, components, is_result)

    parts = [json_schema(part, components, is_result=is_result) for part in _described(type_)]
    if isinstance(type_, Collection):
        return _collection(type_, parts)
    if isinstance(type_, OneOf):
        return {"anyOf": parts}

    if isinstance(type_, Choice):
        if type_.kind == "flag":
            return {"type": "string", "description": f"Of {', '.join(type_.members)}, joined by |"}
        choices = [*{repr(choice): choice for choice in choices_of(type_)}.values()]
        return ({"type": "string"} if {*map(type, choices)} == {str} else {}) | {"enum": choices}

    if not isinstance(type_, Scalar):
        return {}
    if pydantic_support.is_url(type_.cls):
        return {"type": "string", "format": "uri"}
    if pydantic_support.is_secret(type_.cls):
        return {"type": "string", "format": "password"}
    return deepcopy(_SCALARS.get(type_.kind, {"type": "string"}))


def _described(type_: Type) -> Sequence[Type]:
    """Return the parts of a type that need a schema.

    That is all parts, except the key type of a dict that is always written as a JSON object.
    """
    is_object = isinstance(type_, Collection) and type_.cls is dict and not may_be_pairs(type_)
    return type_.parts[1:] if is_object else type_.parts


def _collection(type_: Collection, parts: list[Schema]) -> Schema:
    if type_.cls is dict:
        schema = {"type": "object", "additionalProperties": parts[-1]}
        if not may_be_pairs(type_):
            return schema
        return {"anyOf": [schema, {"type": "array", "items": _fixed(parts), "minItems": 1}]}
    if not type_.is_open:
        return _fixed(parts)
    is_unique = type_.cls in (set, frozenset) and not may_be_pairs(type_)
    return {"type": "array", "items": parts[0]} | ({"uniqueItems": True} if is_unique else {})


def _fixed(parts: list[Schema]) -> Schema:
    return {"type": "array", "prefixItems": parts, "minItems": len(parts), "maxItems": len(parts)}


def _structure(type_: Structure, components: dict[str, Any], is_result: bool) -> Schema:
    rules = rules_of(type_.cls) if is_result else None
    if rules and rules.is_serialized:
        return _Serialized(rules, components).part()

    serialized = _Serialized(rules, components) if rules and rules.needs_pydantic else None
    fields = _fields_in_json(type_, rules, is_result)
    required = [field.key for field in fields if field.is_required]

    properties = {}
    for field in fields:
        if serialized and field.is_serialized:
            schema = serialized.part("properties", field.key)
        else:
            schema = json_schema(type_.fields[field.name], components, is_result=is_result)
            _annotate(schema, type_, field.name)
        properties[field.key] = schema

    if isinstance(type_, Model) and type_.is_root:
        return properties["root"]

    others: Schema | bool = False
    if serialized and serialized.rules.serializes_extras:
        others = serialized.part("additionalProperties")
    elif extra := type_.attributes.get(pydantic_support.EXTRA):
        others = json_schema(extra.parts[1], components, is_result=is_result)

    if serialized:
        properties |= serialized.computed_properties()
        required += serialized.required_computed_keys()

    return {
        "type": "object",
        "title": type_.name,
        "properties": properties,
        "required": required,
        "additionalProperties": others,
    }


@attrs.frozen(kw_only=True)
class _JsonField:
    """A field of a record, as it appears in JSON."""

    name: str
    key: str
    is_required: bool
    is_serialized: bool
    """Whether only pydantic can write the field's JSON."""


def _fields_in_json(type_: Structure, rules: Rules | None, is_result: bool) -> list[_JsonField]:
    """Return the declared fields of a record, except those that a result always omits.

    `rules` is given only for a result of a pydantic class.
    """
    keys = keys_of(type_)
    fields = []
    for name in type_.fields:
        rule = rules.fields.get(name) if rules else None
        omits = type_.exclusions.get(name) if is_result else None
        if omits is records.always or (rule and rule.is_excluded):
            continue

        may_be_omitted = omits or (rule and rule.exclude_if)
        field = _JsonField(
            name=name,
            key=rule.key if rule else keys[name],
            is_required=type_.is_required(name) and not may_be_omitted,
            is_serialized=rule is not None and rule.is_serialized,
        )
        fields.append(field)

    return fields


def _annotate(schema: Schema, type_: Structure, name: str) -> None:
    """Add to the schema of the field `name` what its class declares besides the field's type."""
    if isinstance(type_, Record) and name not in type_.arguments:
        schema["readOnly"] = True
    if isinstance(type_, Model):
        _constrain(schema, type_.cls.__pydantic_fields__[name])


class _Serialized:
    """The JSON schema that pydantic gives for its own serialization of a class.

    Pydantic writes nested models differently from `json_of`. Their schemas are therefore added to
    the OpenAPI document's components under separate names.
    """

    def __init__(self, rules: Rules, components: dict[str, Any]) -> None:
        self.rules = rules
        self._components = components
        self.root = rules.serialized_schema(ref_template="{model}")
        self._definitions = self.root.pop("$defs", {})
        self._names: dict[str, str] = {}
        if [*self.root] == ["$ref"]:  # the class contains itself
            self.root = self._definitions[self.root["$ref"]]

    def part(self, *path: str) -> Schema:
        """Return the schema at `path`, and add the definitions that it needs to the components."""
        schema = self.root
        for key in path:
            schema = schema.get(key, {})
        linked: Schema = self._linked(schema) if type(schema) is dict else {}
        return linked

    def computed_properties(self) -> dict[str, Schema]:
        """Return the schema of each computed field, by the field's key."""
        return {key: self.part("properties", key) for key in self.rules.computed}

    def required_computed_keys(self) -> list[str]:
        """Return the keys of the computed fields that pydantic's schema requires."""
        return [key for key in self.rules.computed if key in self.root.get("required", ())]

    def _linked(self, part: Any) -> Any:
        if type(part) is list:
            return [*map(self._linked, part)]
        if type(part) is not dict:
            return part

        # A union's `discriminator` is left out. Its mapping has references that would need renaming
        # too, and `oneOf` alone allows the same values.
        is_union = "oneOf" in part and "discriminator" in part
        return {
            key: self._reference(value)
            if key == "$ref" and type(value) is str
            else self._linked(value)
            for key, value in part.items()
            if not (is_union and key == "discriminator")
        }

    def _reference(self, defined: str) -> str:
        if defined not in self._definitions:
            return defined
        if defined not in self._names:
            name = _free_name(f"{self.rules.cls.__name__}_{defined}", self._components)
            self._names[defined] = name
            self._components[name] = {}
            self._components[name] = self._linked(self._definitions[defined]) | {"title": name}
        return _PREFIX + self._names[defined]


def _constrain(schema: Schema, info: Any) -> None:
    """Add the description and the limits of a pydantic field to its JSON schema."""
    if info.description:
        schema["description"] = info.description
    for part in schema.get("anyOf", [schema]):
        suffix = _LENGTHS.get(str(part.get("type")))
        limits = {"min_length": f"min{suffix}", "max_length": f"max{suffix}"} if suffix else _BOUNDS
        for constraint in info.metadata if part.get("type") != "null" else ():
            for name, keyword in limits.items():
                limit = getattr(constraint, name, None)
                if type(limit) in (int, float):
                    part[keyword] = limit
            if suffix == "Length" and type(getattr(constraint, "pattern", None)) is str:
                part["pattern"] = constraint.pattern
