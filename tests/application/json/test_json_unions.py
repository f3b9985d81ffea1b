"""JSON that fits two members of a union is read right where that is known, or is refused."""

import dataclasses
import json
import re
from collections import Counter
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from itertools import permutations
from typing import Any, Literal, NamedTuple
from uuid import UUID

import httpx
import pydantic
import pytest
from support.applications import node_of
from support.cli import cli_async
from typing_extensions import TypedDict

from dengine_sm import Machine, command, query
from dengine_sm.application._refused_code import RefusedCodeError
from dengine_sm.application.text import from_json, json_of, parse_arguments
from dengine_sm.application.values import type_of
from dengine_sm.server import NodeServer


def record(name, *fields, **options):
    return dataclasses.make_dataclass(name, fields, frozen=True, **options)


AMOUNT, NOTE = ("amount", int), ("note", str, "")
Deposit, Withdrawal = record("Deposit", AMOUNT), record("Withdrawal", AMOUNT)
Gift, Fee = record("Gift", AMOUNT, NOTE), record("Fee", AMOUNT, NOTE)
Box, Bag = record("Box", ("item", Gift)), record("Bag", ("item", Deposit))
Ratio = record("Ratio", ("amount", float))
In, Out = (record(n, AMOUNT, ("kind", Literal[n], n)) for n in ("In", "Out"))
Paid, Owed = (pydantic.create_model(name, amount=int) for name in ("Paid", "Owed"))
Entry = pydantic.create_model("Entry", event=Paid | Owed, number=(int, 0))
Root = pydantic.RootModel[Paid | Owed]
Hidden = pydantic.create_model("Hidden", amount=int, by=(str, pydantic.Field("", exclude=True)))
Color, Fruit = Enum("Color", "orange"), Enum("Fruit", "orange")
Size = StrEnum("Size", "small")
ID, DAY = UUID(int=1), date(2030, 1, 31)


class Point(NamedTuple):
    x: int
    y: int


class Amount(TypedDict):
    amount: int


@dataclasses.dataclass
class Positive:
    amount: int

    def __post_init__(self):
        if self.amount < 0:
            raise ValueError("expected no debt")


def read(hint, sent):
    return from_json(type_of(hint, {}), json.loads(json.dumps(sent), parse_float=Decimal))


@pytest.mark.parametrize(
    ("hint", "sent", "expected"),
    [
        (int | float, 1, 1),
        (float | int, 1, 1.0),
        (float | int, 2**60 + 1, 2**60 + 1),
        (int | Decimal, 1, 1),
        (Decimal | int, 1, Decimal(1)),
        (Decimal | float, 0.1, Decimal("0.1")),
        (date | str, "2030-01-31", DAY),
        (str | date, "soon", "soon"),
        (UUID | str, str(ID).upper(), ID),
        (timedelta | str, "1h30m", timedelta(minutes=90)),
        (date | Decimal, "20300131", Decimal(20300131)),
        (timedelta | pydantic.SecretStr, "1h30m", timedelta(minutes=90)),
        (Color | str, "orange", Color.orange),
        (str | Size, "small", "small"),
        (str | Literal["a"], "a", "a"),
        (str | bytes, "a", "a"),
        (list[int] | list[str], [], []),
        (list[Deposit] | list[Withdrawal], [], []),
        (list[date] | list[str], ["2030-01-31"], [DAY]),
        (list[int] | tuple[int, ...] | set[int], [2, 1, 1], [2, 1, 1]),
        (set[int] | list[int], [1, 2], {1, 2}),
        (Point | tuple[int, int], [1, 2], Point(1, 2)),
        (dict[int | str, int], {"1": 1, "a": 2}, {1: 1, "a": 2}),
        (Gift | dict[str, int], {"amount": 1}, Gift(1)),
        (Gift | Any, {"amount": 1}, Gift(1)),
        (list[Gift] | list[dict[str, Any]], [{"amount": 1}], [Gift(1)]),
        (Deposit | Gift, {"amount": 1}, Deposit(1)),
        (Gift | Positive, {"amount": -1}, Gift(-1)),
        (Deposit | Positive, {"amount": -1}, Deposit(-1)),
        (In | Out, {"amount": 1, "kind": "In"}, In(1)),
        (In | Out, {"amount": 1, "kind": "Out"}, Out(1)),
        (tuple[Deposit | Withdrawal, int] | tuple[Fee, str], [{"amount": 1}, ""], (Fee(1), "")),
    ],
    ids=str,
)
def test_one_meaning_is_accepted(hint, sent, expected, caplog):
    assert repr(read(hint, sent)) == repr(expected)
    assert not caplog.records


@pytest.mark.parametrize(
    ("hint", "sent", "members"),
    [
        (Deposit | Withdrawal, {"amount": 1}, "Deposit and Withdrawal"),
        (Gift | Fee, {"amount": 1}, "Gift and Fee"),
        (Gift | Deposit, {"amount": 1}, "Gift and Deposit"),
        (Gift | Fee | Deposit | None, {"amount": 1}, "Gift and Fee"),
        (Box | Bag, {"item": {"amount": 1}}, "Box and Bag"),
        (In | Out, {"amount": 1}, "In and Out"),
        (Ratio | Deposit, {"amount": 1}, "Ratio and Deposit"),
        (Hidden | Paid, {"amount": 1}, "Hidden and Paid"),
        (Deposit | Amount, {"amount": 1}, "Deposit and Amount"),
        (dict[str, int] | Deposit, {"amount": 1}, "dict[str, int] and Deposit"),
        (str | date, "2030-01-31", "str and date"),
        (str | Color, "orange", "str and Color"),
        (Color | Fruit, "orange", "Color and Fruit"),
        (set[int] | list[int], [1, 1], "set[int] and list[int]"),
        (dict[str | int, int], {"1": 1}, "str and int"),
        (dict[Gift | Fee, int], {'{"amount": 1}': 2}, "Gift and Fee"),
        (Paid | Owed, {"amount": "1"}, "Paid and Owed"),
        (Paid | Owed, {"amount": 1, "ignored": 1}, "Paid and Owed"),
        (Root, {"amount": "1"}, "Paid and Owed"),
        (Entry, {"event": {"amount": 1}}, "Paid and Owed"),
        (list[Entry], [{"event": {"amount": 1}, "number": "0"}], "Paid and Owed"),
    ],
    ids=str,
)
def test_two_meanings_are_refused(hint, sent, members):
    with pytest.raises(TypeError, match=re.escape(f"a JSON value matches both {members}.")):
        read(hint, sent)


@pytest.mark.slow
@pytest.mark.every_python
def test_the_json_of_a_record_is_read_back_or_is_refused():
    gift = Gift(1)
    values = [Deposit(1), Withdrawal(1), gift, Fee(1, "a"), Box(gift), Bag(Deposit(1)), Point(1, 2)]
    values += [In(1), Out(1), Paid(amount=1), Hidden(amount=1), Ratio(1), Positive(1)]

    for first, second in permutations(values, 2):
        with suppress(RefusedCodeError):
            assert read(type(first) | type(second), json_of(second)) == second, first


made = Counter()


@dataclasses.dataclass
class Left:
    inner: "Left | Right | None"

    def __post_init__(self):
        made[type(self)] += 1


@dataclasses.dataclass
class Right(Left):
    pass


def test_nested_ambiguities_make_each_record_at_most_twice():
    made.clear()
    sent = None
    for _ in range(30):
        sent = {"inner": sent}

    with pytest.raises(RefusedCodeError):
        read(Left | Right, sent)

    assert made[Left] < 60
    assert made[Right] == 30


@pytest.mark.parametrize(
    ("fields", "sent"),
    [
        ([("kind", Literal["Other"], "Other")], {"kind": "Own"}),
        ([("kind", str), ("more", int)], {"kind": "Own"}),
        ([("kind", str), ("more", int, 0)], {"kind": "Own"}),
    ],
)
def test_a_member_that_cannot_be_meant_is_not_made(fields, sent):
    made.clear()
    counted = {"namespace": {"__post_init__": Left.__post_init__}}
    own = record("Own", ("kind", Literal["Own"], "Own"), **counted)

    read(own | record("Other", *fields, **counted), sent)

    assert made == {own: 1}


def test_the_constructor_of_another_member_does_not_change_the_value():
    def negate(self):
        self.item.amount *= -1
        raise ValueError("expected another member")

    first = record("First", ("item", Positive))
    second = record("Second", ("item", Positive), namespace={"__post_init__": negate})

    assert read(first | second, {"item": {"amount": 1}}) == first(Positive(1))


class Account(Machine):
    booked: int = 0

    @command
    def book(self, event: Deposit | Withdrawal) -> None:
        self.booked += 1

    @query
    def count(self, since: str | date | list[int] = "", name: str | int = "") -> int:
        return self.booked


def test_a_word_that_is_no_json_string_of_another_member_is_text():
    assert parse_arguments(Account.count, ["soon", "5"]) == ["soon", "5"]


async def test_a_machine_refuses_the_call_as_bad_input(tmp_path):
    async with (
        node_of(Account, tmp_path) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
        httpx.AsyncClient(base_url=f"http://{server.address}/machine", trust_env=False) as web,
    ):
        posted = await web.post("/commands/book", json={"event": {"amount": 1}})
        asked = await web.get("/queries/count", params={"since": '"2030-01-31"'})
        word = await web.get("/queries/count", params={"since": "2030-01-31"})
        called = await cli_async("call", "--target", server.address, "book", '{"amount":1}', code=5)

        assert await node.query(Account.count) == 0
    assert [one.status_code for one in (posted, asked, word)] == [400] * 3
    for text in (posted.text, called.output):
        assert "event: a JSON value matches both Deposit and Withdrawal" in text
    assert "since: a JSON value matches both str and date" in asked.text
