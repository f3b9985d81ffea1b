"""Everyday values: their types, their round trips, and how each may change."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, NotRequired, Required, TypedDict, TypeVar

import attrs
import pydantic
import pytest
from typing_extensions import TypeAliasType

from dengine_sm.application import records
from dengine_sm.application.text import from_json, json_of, json_schema
from dengine_sm.application.values import JSON, call_codec, type_of
from dengine_sm.codec import decode_prefix, encode

K = TypeVar("K")
V = TypeVar("V")


@dataclass(frozen=True)
class Page(Generic[K, V]):
    items: list[tuple[K, V]]
    cursor: str | None


@dataclass(frozen=True)
class Numbered(Page[int, V]):
    first: V | None = None


@dataclass
class Cart:
    items: dict[str, list[int]] = field(default_factory=dict)


@attrs.define
class Basket:
    tags: set[str]
    _count: int = 0


@attrs.frozen
class Folder:
    name: str
    files: tuple[File, ...] = ()


@attrs.frozen
class File:
    archive: Folder | None = None


class Seat(NamedTuple):
    row: int
    letter: str = "a"


class Address(TypedDict):
    city: str
    zip: NotRequired[int]


class Filter(TypedDict, total=False):
    name: Required[str]
    more: list[Filter]


class Line(pydantic.BaseModel, frozen=True):
    count: Annotated[int, pydantic.Field(gt=0)]
    day: date | None = None


class Order(pydantic.BaseModel, extra="allow"):
    mail: str = pydantic.Field(alias="eMail")
    lines: list[Line] = pydantic.Field(default_factory=list)
    meta: pydantic.JsonValue = None
    _seen: int = 0


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl
    at: pydantic.AwareDatetime


class Tree(pydantic.BaseModel, Generic[V]):
    value: V
    children: list[Tree[V]] = []


class Tags(pydantic.RootModel[list[str]]):
    pass


Nested = TypeAliasType("Nested", "int | list[Nested]")  # type: ignore[misc]
Pairs = TypeAliasType("Pairs", list[tuple[K, K]], type_params=(K,))
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
ORDER = Order(eMail="a@b", lines=[Line(count=2)], note={"x": [1]})
EXAMPLES = [
    (Page[int, Order], Page([(1, ORDER)], "next")),
    (Numbered[date], Numbered([(1, date(2030, 1, 2))], None, date.min)),
    (Cart, Cart({"a": [1]})),
    (Basket, Basket({"a"}, 3)),
    (Folder, Folder("a", (File(Folder("b")), File()))),
    (Seat, Seat(1)),
    (Address, {"city": "a"}),
    (Filter, {"name": "a", "more": [{"name": "b"}]}),
    (Order, ORDER),
    (Link, Link(url="https://example.org", at="2030-01-01T20:00:00+02:00")),
    (Tree[int], Tree[int](value=1, children=[Tree[int](value=2)])),
    (Tags, Tags(["a"])),
    (Nested, [1, [2, []]]),
    (Nested | None, None),
    (Pairs[time], [(time(1), time(2, tzinfo=UTC))]),
    (JSON, {"|int": [1, 2.5, None, True, {"j": "é"}]}),
    (JSON | None, None),
    (dict[str, Any] | Line, {"a": {}}),
    (dict[Seat, frozenset[int]], {Seat(1, "b"): frozenset({1})}),
]


def copied(hint: Any, value: Any) -> Any:
    codec = call_codec(type_of(hint, {}))
    return codec.decode(decode_prefix(encode(codec.encode(value))))


@pytest.mark.parametrize(("hint", "value"), EXAMPLES)
def test_values_come_back_as_they_were(hint: Any, value: Any) -> None:
    copy = copied(hint, value)
    records.validate(copy)

    assert (type(value), value) == (type(copy), copy)


def through_json(hint: Any, value: Any) -> Any:
    text = json.dumps(json_of(value), allow_nan=False)
    return from_json(type_of(hint, {}), json.loads(text, parse_float=Decimal))


@pytest.mark.parametrize(("hint", "value"), EXAMPLES)
def test_values_come_back_from_json(hint: Any, value: Any) -> None:
    copy = through_json(hint, value)

    assert (type(value), value) == (type(copy), copy)


@pytest.mark.parametrize("hint", [hint for hint, _ in EXAMPLES])
def test_every_reference_of_a_schema_has_its_component(hint: Any) -> None:
    components: dict[str, Any] = {}

    text = json.dumps([json_schema(type_of(hint, {}), components), components], allow_nan=False)

    assert {*components} == {*re.findall(r'"#/components/schemas/(\w+)"', text)}
