"""Generates the codec functions of one class, without a loop over its fields.

A record's functions handle the usual case, in which the value or the data has exactly the fields of
the class. They pass every other case to the general function, whose results and errors they share.

The source is made of fixed text and numbers only. Field names, stored keys and classes reach it as
variables: field 0 has the name `n0`, the key `k0`, the function `f0` and the value `v0`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from textwrap import indent
from typing import Any, TypeAlias

from dengine_sm.application._types.scalars import SCALARS

Convert: TypeAlias = Callable[[Any], Any]
Fields: TypeAlias = Sequence[tuple[Any, Any, Convert]]
"""The name, the stored key, and the encoder or decoder of each field."""

UNSET = "-"
"""Key in the data of a model: the fields that are not in its `model_fields_set`."""

_UNCHANGED = {
    **{
        SCALARS[cls].decode: f"type(v#) is {cls.__name__}" for cls in (int, float, bool, bytes, str)
    },
    SCALARS[str].encode: "type(v#) is str and v#.isascii()",
}
"""For each function of a scalar, a condition under which it returns its argument."""


def is_names(data: Any) -> bool:
    """Tell whether data is a list of text."""
    return type(data) is list and {str}.issuperset(map(type, data))


def _each(fields: Fields, text: str, separator: str = ", ") -> str:
    """Repeat some source for each field, with the field's number in place of `#`."""
    return separator.join(text.replace("#", str(at)) for at in range(len(fields)))


def _is_missing(fields: Fields, key: str, mapping: str) -> str:
    """Return the condition that some field is not in a mapping."""
    return _each(fields, f"{key} not in {mapping}", " or ") or "False"


def _unusual_model(fields: Fields) -> str:
    """Return the condition that a model has not exactly its fields; `own` gets its `__dict__`."""
    return (
        f"type(given) is not cls or len(own := given.__dict__) != {len(fields)} "
        f"or {_is_missing(fields, 'n#', 'own')} or given.__pydantic_private__"
    )


def _converted(fields: Fields, read: str) -> str:
    """Return one line that reads each field and converts it; most scalars need no call."""
    steps = []
    for at, (_, _, convert) in enumerate(fields):
        test = _UNCHANGED.get(convert)
        step = f"v# = {read}; v# = v# if {test} else f#(v#)" if test else f"v# = f#({read})"
        steps.append(step.replace("#", str(at)))
    return "; ".join(steps) or "pass"


@lru_cache(1024)
def _factory(parameters: str, body: str) -> Callable[..., Convert]:
    """Compile a function's body once for all classes whose fields are of the same kinds."""
    source = f"def make({parameters}):\n def convert(given):{indent(body, ' ')}\n return convert"
    scope: dict[str, Any] = {"__name__": __name__}
    exec(compile(source, "<dengine_sm codec>", "exec"), scope)  # noqa: S102 - it holds no data
    make: Callable[..., Convert] = scope["make"]
    return make


def _function(body: str, fields: Fields, **variables: Any) -> Convert:
    """Return a function of `given`, which also sees some variables and those of the fields."""
    variables |= {
        "names": frozenset(name for name, _, _ in fields),
        "new": object.__new__,
        "assign": object.__setattr__,
    }
    for at, (name, key, convert) in enumerate(fields):
        variables |= {f"n{at}": name, f"k{at}": key, f"f{at}": convert}
    return _factory(", ".join(variables), body)(*variables.values())


def tuple_converter(parts: Sequence[Convert], source: type, refuse: Convert) -> Convert:
    """Return what turns a tuple of fixed length into a list, or such a list into a tuple."""
    fields = [(at, at, one) for at, one in enumerate(parts)]
    items = _each(fields, "v#,", " ")
    body = f"""
    if type(given) is not source or len(given) != {len(parts)}:
        refuse(given)
    {_converted(fields, "given[#]")}
    return {f"[{items}]" if source is tuple else f"({items})"}"""
    return _function(body, fields, source=source, refuse=refuse)


def record_encoder(cls: type, fields: Fields, general: Convert, *, may_have_more: bool) -> Convert:
    """Return the encoder of a dataclass or attrs class, whose values may have more attributes."""
    has_more = "not names.issuperset(getattr(given, '__dict__', ()))" if may_have_more else "False"
    body = f"""
    if type(given) is not cls or {has_more}:
        return general(given)
    try:
        {_converted(fields, "getattr(given, n#)")}
    except AttributeError as exc:
        raise TypeError(str(exc)) from None
    return {{{_each(fields, "k#: v#")}}}"""
    return _function(body, fields, cls=cls, general=general)


def record_decoder(cls: type, fields: Fields, general: Convert, *, caches_hash: bool) -> Convert:
    """Return the decoder of a dataclass or attrs class."""
    is_missing = _is_missing(fields, "k#", "given")
    body = f"""
    if type(given) is not dict or len(given) != {len(fields)} or {is_missing}:
        return general(given)
    {_converted(fields, "given[k#]")}
    record = new(cls)
    {_each(fields, "assign(record, n#, v#)", "; ")}
    {"assign(record, '_attrs_cached_hash', None)" if caches_hash else ""}
    return record"""
    return _function(body, fields, cls=cls, general=general)


def model_encoder(cls: type, fields: Fields, general: Convert, add_unset: Any) -> Convert:
    """Return the encoder of a model that has only fields; `add_unset` takes the model and data."""
    body = f"""
    if {_unusual_model(fields)}:
        return general(given)
    {_converted(fields, "own[n#]")}
    data = {{{_each(fields, "k#: v#")}}}
    return data if names.issubset(given.__pydantic_fields_set__) else add_unset(given, data)"""
    return _function(body, fields, cls=cls, general=general, add_unset=add_unset)


def model_decoder(cls: Any, fields: Fields, general: Convert) -> Convert:
    """Return the decoder of a model that has only fields."""
    rest = "assign(model, '__pydantic_extra__', None); assign(model, '__pydantic_private__', None)"
    body = f"""
    if type(given) is not dict or {_is_missing(fields, "k#", "given")}:
        return general(given)
    if len(given) == {len(fields)}:
        is_set = {{*names}}
    elif len(given) == {len(fields) + 1} and is_names(given.get({UNSET!r})):
        is_set = set(names.difference(map(name_of, given[{UNSET!r}])))
    else:
        return general(given)
    {_converted(fields, "given[k#]")}
    model = new(cls)
    assign(model, '__dict__', {{{_each(fields, "n#: v#")}}})
    assign(model, '__pydantic_fields_set__', is_set)
    {"" if cls.__pydantic_root_model__ else rest}
    return model"""
    names = {key: name for name, key, _ in fields}

    return _function(body, fields, cls=cls, general=general, name_of=names.get, is_names=is_names)


def record_contents(names: Iterable[str]) -> Convert:
    """Return `Type.contents` for a dataclass or attrs class."""
    fields = [(name, name, type) for name in names]
    values = _each(fields, "getattr(given, n#, missing),", " ")
    body = f"""
    return type(given), {values} *getattr(given, '__dict__', ())"""
    return _function(body, fields, missing=object())


def model_contents(cls: type, names: Iterable[str], general: Convert) -> Convert:
    """Return `Type.contents` for a model that has only fields."""
    fields = [(name, name, type) for name in names]
    values = _each(fields, "own[n#],", " ")
    body = f"""
    if {_unusual_model(fields)}:
        return general(given)
    is_set = given.__pydantic_fields_set__
    return ({values}) if is_set == names else ({values} None, *is_set)"""
    return _function(body, fields, cls=cls, general=general)
