"""The arguments of a command or query, from the body or the URL of an HTTP request."""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import suppress
from decimal import Decimal
from itertools import accumulate
from typing import Any, NoReturn
from urllib.parse import parse_qsl

from dengine_sm.application import Operation
from dengine_sm.application.text import from_json, parse_arguments

MOST_LEVELS = 64
"""Of arrays and objects in a body, its own object included."""
MOST_DIGITS = 400
"""Of a number, and the largest exponent; every float fits."""
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHERS = bytes(set(range(256)) - set(b"[{]}"))


def from_body(call: Operation[Any, Any, Any], body: bytes) -> list[Any]:
    """Return all arguments in order, given a JSON object or nothing; or raise TypeError."""
    try:
        members = _parse(body) if body.strip() else {}
    except ValueError as exc:
        raise TypeError(f"expected JSON in UTF-8: {exc}") from None
    if type(members) is not dict:
        raise TypeError("expected a JSON object with the arguments by name")
    _check_names(call, members)
    given = {}
    for name, type_ in zip(call.arguments, call.types, strict=True):
        if name in members:
            try:
                given[name] = from_json(type_, members[name])
            except (TypeError, ValueError) as exc:
                raise TypeError(f"{name}: {exc}") from exc
    return [*call.bind((), given)]


def from_url(call: Operation[Any, Any, Any], query: str) -> list[Any]:
    """Return all arguments in order, given `name=value&...`; values are read as from a shell."""
    try:
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    except ValueError as exc:
        raise TypeError(f"expected a URL in UTF-8: {exc}") from None
    texts = dict(pairs)
    if len(texts) < len(pairs):
        raise TypeError("a parameter is repeated; write a list as JSON, such as [1,2]")
    _check_names(call, texts)
    for name, type_ in zip(call.arguments, call.types, strict=True):
        if name in texts and not type_.classes <= {str, bytes, type(None)}:
            with suppress(ValueError):  # a plain word, such as a date
                _parse(texts[name].encode())
    return parse_arguments(call, [f"{name}={text}" for name, text in pairs])


def _check_names(call: Operation[Any, Any, Any], given: Collection[str]) -> None:
    problems = [
        f"{name} is missing"
        for name, one in call.signature.parameters.items()
        if name not in given and one.default is one.empty
    ]
    if unknown := [name for name in given if name not in call.arguments]:
        expected = ", ".join(call.arguments) or "none"
        problems.append(f"unknown arguments {unknown[:5]!r:.200}: expected {expected}")
    if problems:
        raise TypeError("; ".join(problems))


def _parse(data: bytes) -> Any:
    """Decode JSON; raise ValueError if it is none, and TypeError if it exceeds a limit."""
    outside_strings = data.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2]
    steps = memoryview(b"".join(outside_strings).translate(_STEPS, _OTHERS)).cast("b")
    if MOST_LEVELS + 1 in accumulate(steps):
        raise TypeError(f"the JSON is nested more than {MOST_LEVELS} levels deep")
    text = data.decode("utf-8-sig")
    return json.loads(text, parse_int=_integer, parse_float=_fraction, parse_constant=_constant)


def _integer(text: str) -> int:
    if len(text.lstrip("-")) > MOST_DIGITS:
        _refuse_number(text)
    return int(text)


def _fraction(text: str) -> Decimal:
    digits, _, exponent = text.lower().partition("e")
    if len(digits.lstrip("-").replace(".", "")) > MOST_DIGITS:
        _refuse_number(text)
    if abs(_integer(exponent or "0")) > MOST_DIGITS:
        _refuse_number(text)
    return Decimal(text)


def _refuse_number(text: str) -> NoReturn:
    raise TypeError(
        f"the number {text:.20} is too large: expected at most {MOST_DIGITS} digits, and an "
        f"exponent within ±{MOST_DIGITS}"
    )


def _constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON value")
