"""Results that stand for a value of the annotated class, such as a `Counter` for a `dict`."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, NamedTuple, TypedDict

import pydantic
import pytest

from dengine_sm import CommandFailed, Machine, query


class Colour(StrEnum):
    RED = "red"


class Pair(NamedTuple):
    name: str
    total: Decimal


class Totals(TypedDict):
    total: Decimal


@dataclass(frozen=True, slots=True)
class Bill:
    total: Decimal


@dataclass(frozen=True)
class TaxedBill(Bill):
    tax: int = 0


class Invoice(pydantic.BaseModel):
    total: Decimal


def returned(annotation, value):
    class Sample(Machine):
        @query
        def get(self) -> annotation:
            return value

    return Sample().get()


ZERO = Decimal(0)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (dict[str, int], Counter("aab"), {"a": 2, "b": 1}),
        (dict[str, int], MappingProxyType({"a": 1}), {"a": 1}),
        (dict[str, list[int]], defaultdict(list, a={1: 2}.values()), {"a": [2]}),
        (list[dict[str, Decimal]] | None, [OrderedDict(a=0)], [{"a": ZERO}]),
        (dict[str, Any], {"a": Counter([Colour.RED]), "b": True}, {"a": {"red": 1}, "b": True}),
        (set[int], frozenset([1]), {1}),
        (tuple[str, Decimal], Pair("a", 0), ("a", ZERO)),
        (tuple[Decimal | int, Decimal | None], (0, 0), (0, ZERO)),
        (Decimal, 0, ZERO),
        (timedelta, 0, timedelta(0)),
        (float, 0, 0),
        (str, Colour.RED, "red"),
        (int, HTTPStatus.OK, 200),
        (Pair, Pair("a", 0), Pair("a", ZERO)),
        (Totals, Counter(total=0), {"total": ZERO}),
        (Bill, Bill(0), Bill(ZERO)),
        (Invoice, Invoice.model_construct(total=0), Invoice(total=ZERO)),
    ],
)
def test_a_result_arrives_as_its_annotated_class(annotation, value, expected):
    before = repr(value)

    assert repr(returned(annotation, value)) == repr(expected)
    assert repr(value) == before


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Decimal, 0.1),
        (timedelta, 5),
        (date, datetime(2030, 1, 31, 20, tzinfo=UTC)),
        (Bill, TaxedBill(ZERO, 1)),
        (list[str], "ab"),
        (tuple[str], Pair("a", ZERO)),
        (dict[str, str], Counter("a")),
        (Totals, Counter(total=0, other=1)),
    ],
)
def test_a_result_that_would_lose_data_or_meaning_fails(annotation, value):
    with pytest.raises(CommandFailed, match=r"expected .*, observed"):
        returned(annotation, value)
