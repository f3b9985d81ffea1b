"""Calls from a shell or over HTTP: arguments as text or JSON, results as JSON."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from datetime import timedelta
from difflib import get_close_matches
from enum import Enum
from inspect import Parameter
from typing import Any

from dengine_sm._adapters.rejected import fields_of
from dengine_sm._base.text.json_text import HTTP, dumps, loads
from dengine_sm.application._json.exclusions import without_excluded
from dengine_sm.application._json.reading import from_json, from_sent_json, from_text, is_word
from dengine_sm.application._json.schema import json_schema
from dengine_sm.application._json.writing import duration_text, json_of, stored_json_of
from dengine_sm.application._machine import Machine
from dengine_sm.application._model.operations import Operation
from dengine_sm.application._types import records
from dengine_sm.application._types.base import Type
from dengine_sm.application._types.pydantic_rules import is_pydantic
from dengine_sm.application.failures import Rejected, field_types

__all__ = ["describe", "from_json", "json_of", "json_schema", "parse_arguments", "to_json"]


def parse_arguments(call: Operation[Any, Any, Any], words: Sequence[str]) -> list[Any]:
    """Parse the arguments of a call from words, which give them in order or as `name=value`.

    A word is plain text if its parameter accepts that, and otherwise JSON. `null` is None for any
    optional parameter, and `"null"` in double quotes is the text. Likely mistakes are refused:

    - broken JSON, `True`, `False` or `None`, for a parameter that also takes arrays or objects;
    - `x=1`, if `x` resembles the name of a parameter; `note=x=1` sends it as text;
    - a name that is given twice, an unknown field of a model, or text that is not UTF-8;
    - a number of more than 4,300 digits or with an exponent beyond 400 or -400, a `float` that
      overflows, or a `Decimal` that is not finite.

    Raises:
        TypeError: an argument is missing, surplus, misspelt, or of the wrong type.
    """
    positional = []
    named = {}
    for word in words:
        name, equals, text = word.partition("=")
        if equals and name in call.arguments:
            if name in named:
                raise TypeError(f"{name} is given twice")
            named[name] = text
        else:
            positional.append(word)

    for word, parameter in zip(positional, call.signature.parameters.values(), strict=False):
        _refuse_unknown_name(word, parameter, call.arguments)

    bound = call.signature.bind(*positional, **named)
    return read_arguments(call, bound.arguments, from_text)


def read_arguments(
    call: Operation[Any, Any, Any], sent: Mapping[str, Any], read: Callable[[Type, Any], Any]
) -> list[Any]:
    """Return all arguments of a call in order, given the JSON or text of those that were sent.

    Raise TypeError if an argument is wrong, or is missing and has no default.
    """
    given = {}
    try:
        for name, type_ in zip(call.arguments, call.types, strict=True):
            if name in sent:
                given[name] = read(type_, sent[name])
    except (TypeError, ValueError) as exc:
        raise TypeError(f"{name}: {exc}") from exc
    return [*given.values()] if len(given) == len(call.arguments) else [*call.bind((), given)]


def _refuse_unknown_name(word: str, parameter: Parameter, names: Sequence[str]) -> None:
    """Refuse a positional word of the form `name=value` if `name` resembles one of `names`.

    Such a word is probably a named argument with a typing error.
    """
    match = re.match(r"([^\W\d][\w-]*)=", word)
    if match and get_close_matches(match[1].lower(), names, cutoff=0.66):
        raise TypeError(
            f"unknown argument {match[1]!r:.80}: expected {', '.join(names)}; if this is "
            f"text, write {parameter.name}={word:.80}"
        )


def to_json(value: Any) -> str:
    """Return a result as JSON text for the command line.

    The form differs from that of `json_of` in places, and has to stay, because scripts rely on it.
    """
    return dumps(_readable(value))


def _readable(value: Any) -> Any:
    if type(value) in (type(None), bool, int, float, str):
        return value
    if is_pydantic(type(value)) or (isinstance(value, tuple) and hasattr(value, "_fields")):
        return json_of(value)

    if isinstance(value, dict):
        readable = {_key_text(_readable(key)): _readable(item) for key, item in value.items()}
        return readable if len(readable) == len(value) else json_of(value)

    if isinstance(value, list | tuple | set | frozenset):
        return [_readable(item) for item in value]
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, timedelta):
        return duration_text(value)
    if records.has_fields(type(value)):
        return _readable(records.values_of(value))
    return str(value)


def _key_text(key: Any) -> str:
    try:
        return str(key)
    except ValueError:  # the key has an integer that is too long for `str`
        return dumps(key)


def message_of(error: Rejected) -> str:
    """Return the text of a rejection, without the data that its fields leave out of their JSON.

    The usual text has the `repr` of each field, which would reveal that data. So a field that
    leaves something out is shown as its JSON. A class with its own `__str__` keeps its own text.
    """
    if type(error).__str__ is not Rejected.__str__:
        return str(error)
    shown = copy(error)
    for name, value in shown_fields(error).items():
        if value is not getattr(error, name) or not is_shown_as_stored(value):
            vars(shown)[name] = json_of(value)
    return str(shown)


def shown_fields(error: Rejected) -> dict[str, Any]:
    """Return the fields of a rejection for `json_of`, without what pydantic's `exclude` hides."""
    types = field_types(type(error))
    return {
        name: without_excluded(types[name][1], value) for name, value in fields_of(error).items()
    }


def shown_result(call: Operation[Any, Any, Any], result: Any) -> Any:
    """Return a call's result for `json_of` or `to_json`, without what `exclude` hides in it."""
    return without_excluded(call.result_type, result)


def describe(machine: type[Machine]) -> str:
    """List the commands and queries of a machine, with the first lines of their docstrings."""
    lines = []
    for name, call in machine.operations.items():
        summary = (call.__doc__ or "").strip().partition("\n")[0]
        signature = str(call.signature).replace("'", "")
        lines.append(f"{type(call).__name__.lower():8} {name}{signature}  {summary}".rstrip())
    return "\n".join(lines)


# For the HTTP server


def parse_request(text: str) -> Any:
    """Decode a request's JSON; raise ValueError if invalid, and TypeError for a huge number."""
    return loads(text, HTTP)


def from_request(type_: Type, value: Any) -> Any:
    """Read a value of an HTTP request as `from_json` does.

    A number that is sent as a string has the same size limits as any other number in a request.
    """
    return from_sent_json(type_, value, HTTP)


def from_url_text(type_: Type, text: str) -> Any:
    """Read a URL's parameter like a word of a command line, with a request's limits on numbers."""
    return from_text(type_, text, HTTP)


def is_json_in_url(type_: Type) -> bool:
    """Tell whether a URL has a parameter of this type as JSON, and not as plain text.

    That is the case if the value may be an array or an object.
    """
    return not is_word(type_)


def is_shown_as_stored(value: Any) -> bool:
    """Tell whether a value has the same JSON with and without pydantic's rules for output."""
    return bool(json_of(value) == stored_json_of(value))


def response_of(data: Any) -> bytes:
    """Encode data as the body of an HTTP response, which is one line of JSON."""
    return dumps(data, ensure_ascii=True).encode() + b"\n"
