"""Calls from a shell: arguments as text, results as JSON."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from types import NoneType
from typing import Any, Literal
from uuid import UUID

import attrs
import pytest
from support.applications import (
    MINUTE,
)

from dengine_sm import (
    Machine,
    Timer,
    command,
)
from dengine_sm.application._types.values import JSON
from dengine_sm.application.text import parse_arguments, to_json


class Colour(StrEnum):
    RED = "#f00"


@attrs.frozen
class Price:
    amount: Decimal = attrs.field(validator=attrs.validators.ge(0))
    count: int = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Offer:
    prices: tuple[Price, ...]
    colour: Colour | None = None


ID = UUID("12345678-1234-5678-1234-567812345678")
OFFER = Offer((Price(Decimal("1.50"), 2), Price(Decimal(3))), Colour.RED)


def parsed(annotation: Any, text: str) -> Any:
    """Return what a command with one argument, `value`, gets from a shell."""

    def take(self: Machine, value: Any) -> None: ...

    take.__annotations__ = {"value": annotation, "return": NoneType}
    call = command(take)
    call.read_types({})
    [value] = parse_arguments(call, [text])
    return value


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (str, "3", "3"),
        (str, '"quoted"', '"quoted"'),
        (str | None, "null", None),
        (str | None, '"null"', "null"),
        (str, "null", "null"),
        (JSON, '{"a": [1.5]}', {"a": [1.5]}),
        (JSON, "red", "red"),
        (JSON, '"[red"', "[red"),
        (str, "[red", "[red"),
        (bytes, '{"a": 1', b'{"a": 1'),
        (str | list[str], '["red"]', ["red"]),
        (str | list[str], "red", "red"),
        (int | str, "12e4567", "12e4567"),
        (str, "a=b", "a=b"),
        (float, "-Infinity", float("-inf")),
        (int, "9" * 600, int("9" * 600)),
        (int | None, "null", None),
        (bool, "true", True),
        (float, "3", 3.0),
        (bytes, "red", b"red"),
        (Timer, "3", 3),
        (Decimal, "0.10", Decimal("0.10")),
        (list[Decimal], '[0.10, "0.10", 1]', [Decimal("0.10"), Decimal("0.10"), Decimal(1)]),
        (int | Decimal | None, "3", 3),
        (int | Decimal | None, "3.0", Decimal("3.0")),
        (timedelta, "1.5h", timedelta(hours=1.5)),
        (datetime, "2026-01-31T12:00Z", datetime(2026, 1, 31, 12, tzinfo=UTC)),
        (UUID, str(ID), ID),
        (UUID, ID.hex, ID),
        (Colour, "RED", Colour.RED),
        (Literal["a", 1], "a", "a"),
        (Literal["a", 1], "1", 1),
        (list[str], '["red", "blue"]', ["red", "blue"]),
        (set[int], "[1, 2]", {1, 2}),
        (tuple[int, str], '[1, "a"]', (1, "a")),
        (dict[str, str], '{"fg": "blue"}', {"fg": "blue"}),
        (dict[int, frozenset[timedelta]], '{"1": ["5m"]}', {1: frozenset({5 * MINUTE})}),
        (
            Offer,
            '{"prices": [{"amount": 1.50, "count": 2}, {"amount": 3}], "colour": "RED"}',
            OFFER,
        ),
    ],
)
def test_a_shell_can_give_values_of_every_type(annotation: Any, text: str, expected: Any) -> None:
    assert repr(parsed(annotation, text)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "text", "message"),
    [
        (int, "3.0", "expected int, observed 3.0"),
        (int, "true", "expected int, observed true"),
        (int | None, "x", 'expected int, observed "x"; expected null, observed "x"'),
        (timedelta, "10", "expected a duration such as 10s, 5m or 1.5h, observed 10"),
        (datetime, "2026-01-31T12:00", "expected a datetime with a time zone"),
        (Colour, "BLUE", 'expected one of RED, observed "BLUE"'),
        (JSON, '{"limit": 5,}', "expected JSON"),
        (JSON, "{'limit': 5}", "expected JSON"),
        (JSON, "True", "expected JSON"),
        (JSON, "NaN", "no JSON value"),
        (JSON, "1e999", "too large"),
        (list[str] | str, '["red",]', "expected JSON"),
        (list[str] | str, "[1]", "expected str, observed 1"),
        (float, "1e400", "expected float"),
        (Decimal, "1e200000", "too large"),
        (Decimal, "-Infinity", "expected a finite number"),
        (dict[Decimal, int], '{"sNaN": 1}', "expected a finite number"),
        (list[str], "red", 'expected list[str], observed "red"'),
        (list[str], "[1]", "expected str, observed 1"),
        (tuple[int, str], "[1]", "expected tuple[int, str], observed [1]"),
        (dict[str, str], '["fg"]', 'expected dict[str, str], observed ["fg"]'),
        (Price, '{"amount": -1}', "'amount' must be >= 0"),
        (Price, '{"amount": 1, "sum": 1}', "Price has no field sum"),
        (Price, "{}", "missing 1 required positional argument: 'amount'"),
    ],
)
def test_a_shell_is_told_what_was_expected(annotation: Any, text: str, message: str) -> None:
    with pytest.raises(TypeError) as caught:
        parsed(annotation, text)

    assert str(caught.value).startswith("value: ")
    assert message in str(caught.value)


def test_a_misspelt_or_repeated_name_is_not_taken_for_text() -> None:
    class Notes(Machine):
        @command
        def greet(self, name: str, note: str = "") -> None: ...

    for words in (["ann", "notes=hi"], ["nmae=ann"]):
        with pytest.raises(TypeError, match=r"unknown argument .*: expected name, note"):
            parse_arguments(Notes.greet, words)
    with pytest.raises(TypeError, match="note is given twice"):
        parse_arguments(Notes.greet, ["ann", "note=a", "note=b"])
    assert parse_arguments(Notes.greet, ["x=1", "note=notes=hi"]) == ["x=1", "notes=hi"]
    assert parse_arguments(Notes.greet, ["ann", "colour=red"]) == ["ann", "colour=red"]
    assert parse_arguments(Notes.greet, ["ann", "YQ=="]) == ["ann", "YQ=="]


def test_an_integer_of_any_length_is_written() -> None:
    number = -(7**9000)
    digits = str(Decimal(number))

    assert to_json({number: [number, "é"]}) == f'{{"{digits}": [{digits}, "é"]}}'


def test_results_are_json_for_a_shell() -> None:
    prices = [{"amount": "1.50", "count": 2}, {"amount": "3", "count": 1}]
    assert json.loads(to_json({ID: OFFER})) == {str(ID): {"prices": prices, "colour": "RED"}}


@pytest.mark.parametrize(
    ("duration", "text"),
    [
        (10 * MINUTE, "10m"),
        (timedelta(hours=1.5), "90m"),
        (timedelta(days=2), "2d"),
        (timedelta(0), "0s"),
        (timedelta(seconds=-5), "-5s"),
        (timedelta(microseconds=1_000_010), "1.00001s"),
    ],
)
def test_a_duration_in_a_result_can_be_typed_as_an_argument(duration: timedelta, text: str) -> None:
    assert json.loads(to_json([duration])) == [text]
    assert parsed(timedelta, text) == duration
