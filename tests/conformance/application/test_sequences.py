"""`MachineTests` reaches commands, takes strategies and invariants, and shrinks what fails."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, NewType, TypedDict
from uuid import uuid4

import attrs
import pydantic
import pytest
from hypothesis import strategies as st
from support.effort import EFFORT

from dengine_sm import Machine, Rejected, Survives, Table, command, query
from dengine_sm.application import Application
from dengine_sm.conformance import MachineTests
from dengine_sm.conformance._application.arguments import Replacer
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


class BriefTrial(Trial):
    """For machines whose outcomes do not depend on earlier calls."""

    def effort(self, quick: int, standard: int, deep: int) -> int:
        return min(quick, 10 * EFFORT)


@pytest.fixture
def run(tmp_path: Path):
    """Return a function that runs one check of a new test class, and returns its trial."""

    def run(machine: type[Machine], check="test_commands_do_not_fail", **members: Any) -> Trial:
        tests = type("Tests", (MachineTests,), {"machine": machine, **members})
        subject = Subject(partial(Application, machine), Survives.NOTHING, tests.workload)
        kind = BriefTrial if issubclass(machine, Accounts | Catalog) else Trial
        trial = kind(subject, "quick", tmp_path)
        with suppress(pytest.fail.Exception):
            getattr(tests(), check)(trial)
        return trial

    return run


def never_succeeded(trial: Trial) -> dict[str, str]:
    assert trial.findings == {}
    found: Any = dict(trial.properties).get("never_succeeded", [])
    return {one["name"]: one["error"] for one in found}


@attrs.frozen
class Person:
    email: str


class Accounts(Machine):
    @command
    def sign_up(self, email: str, again: str) -> None:
        if "@" not in email or email != again:
            raise Rejected("not an address")

    @command
    def invite(self, people: list[Person]) -> None:
        if not any("@" in person.email for person in people):
            raise Rejected("no address")


ADDRESS = st.just("a@b")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategies", "expected"),
    [
        ({}, {"sign_up": "Rejected: not an address", "invite": "Rejected: no address"}),
        ({str: ADDRESS}, {}),
        (
            {
                Person: st.builds(Person, ADDRESS),
                "sign_up.email": ADDRESS,
                "sign_up.again": ADDRESS,
            },
            {},
        ),
        (
            {
                "sign_up": st.sampled_from(["a@b", "c@d"]).map(
                    lambda email: {"email": email, "again": email}
                )
            },
            {"invite": "Rejected: no address"},
        ),
    ],
    ids=["none", "type", "argument", "command"],
)
def test_commands_are_named_until_a_strategy_reaches_them(run, strategies, expected) -> None:
    assert expected == never_succeeded(run(Accounts, strategies=strategies))


@pytest.mark.slow
def test_the_workload_of_the_contract_checks_uses_the_strategies(run) -> None:
    trial = run(Accounts, strategies={"sign_up.email": ADDRESS})

    commands = [command for chunk in trial.sample(50) for command, _ in chunk]

    assert {b"a@b" in command for command in commands if b"sign_up" in command} == {True}


def test_all_wrong_strategies_are_named_when_the_class_is_defined(run) -> None:
    strategies = {"signup": ADDRESS, "invite.who": ADDRESS, int: [1]}

    with pytest.raises(TypeError, match=r"query 'signup'.*argument 'who'.*observed \[1\]"):
        run(Accounts, strategies=strategies)


def test_a_strategy_of_another_type_is_a_finding(run) -> None:
    trial = run(Accounts, strategies={"sign_up.email": st.integers()})

    assert [*trial.findings] == ["the strategies for sign_up()"]


class Tickets(Machine):
    stored: set[str]
    last: str = ""

    @command
    def issue(self, role: str) -> str:
        if role != "admin":
            raise Rejected("not allowed")
        self.stored.add(str(uuid4()))
        self.last = uuid4().hex
        return self.last[::-1]

    @command
    def use_returned(self, token: str) -> None:
        if not token or token[::-1] != self.last:
            raise Rejected("no such token")

    @command
    def use_stored(self, key: str) -> None:
        if key not in self.stored:
            raise Rejected("no such key")


@pytest.mark.slow
def test_literals_results_and_stored_keys_become_arguments(run) -> None:
    assert never_succeeded(run(Tickets)) == {}


@pytest.mark.slow
def test_a_large_stored_number_is_no_count(run) -> None:
    class Random(Machine):
        ids: set[int]

        @command
        def create(self, count: int, number_of_ids: int, amount: int) -> None:
            assert max(count, number_of_ids, amount) < 10_000
            if count < 6:
                raise Rejected("too few")
            self.ids.add(10**12 + self.random.getrandbits(32))

        @command
        def delete(self, item_id: int) -> None:
            if item_id not in self.ids:
                raise Rejected("no such item")

    assert never_succeeded(run(Random)) == {}


@pytest.mark.slow
def test_a_failure_with_a_random_id_shrinks_to_the_calls_that_it_needs(run) -> None:
    class Orders(Machine):
        open: dict[str, int]
        notes: list[str]

        @command
        def note(self, text: str) -> None:
            self.notes.append(text)

        @command
        def place(self, quantity: int) -> str:
            self.open[order := uuid4().hex] = quantity
            return order

        @command
        def price(self, order: str) -> float:
            return 1 / min(0, self.open[order] - 3) if order in self.open else 0.0

    (finding,) = run(Orders, strategies={int: st.integers(0, 9)}).findings.values()

    assert re.fullmatch(
        r"place\(quantity=3\) returns ('\w{32}')\nprice\(order=\1\)",
        "\n".join(finding.history),
    )


Sku = NewType("Sku", str)


@attrs.define
class Line:
    sku: Sku
    unit: Literal["kg"] = "kg"


class Shelf(NamedTuple):
    place: tuple[str, int]


class Basket(pydantic.BaseModel):
    shelf: Shelf
    coupon: str | None


class Cart(TypedDict):
    lines: dict[str, list[Line]]
    basket: Basket


class Carts(Machine):
    @command
    def save(self, cart: Cart) -> None:
        pass


def cart(text: str, sku: str) -> Cart:
    basket = Basket(shelf=Shelf((text, 1)), coupon=text)
    return {"lines": {text: [Line(Sku(sku))]}, "basket": basket}


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (int, cart("id", "id")),
        *((key, cart("id", "a")) for key in (Sku, Line, list[Line])),
        *((key, cart("a", "a")) for key in (str, "save", "save.cart")),
    ],
)
def test_ids_go_into_each_field_that_has_no_strategy(key, expected) -> None:
    replacer = Replacer(Carts.save, {key: st.nothing()})

    observed = replacer.replaced(
        {"cart": cart("a", "a")}, lambda _, classes, drawn: "id" if str in classes else drawn
    )

    assert {"cart": expected} == observed


def require(condition: object) -> None:
    if not condition:
        raise Rejected("not now")


class Store(Machine):
    prices: dict[str, int]
    orders: Table[int, tuple[str, int]]
    parcels: dict[tuple[str, int], bool]

    @command
    def offer(self) -> None:
        self.prices[f"sku-{len(self.prices)}"] = 1999

    @command
    def place(self, lines: list[Line]) -> int:
        require(lines and all(line.sku in self.prices for line in lines))
        return self.orders.add(("placed", 495 + sum(self.prices[line.sku] for line in lines)))

    @command
    def pay(self, order: int, amount: int) -> None:
        require(self.orders.get(order) == ("placed", amount))
        self.orders[order] = "paid", 0

    @command
    def ship(self, order: int) -> None:
        require(self.orders.pop(order, None) == ("paid", 0))
        self.parcels[f"van-{order}", 700 + order] = False

    @command
    def deliver(self, van: str, stop: int) -> None:
        require((van, stop) in self.parcels)
        self.parcels[van, stop] = True

    @command
    def refund(self, parcel: tuple[str, int]) -> None:
        require(self.parcels.get(parcel))
        raise NotImplementedError


@pytest.mark.slow
def test_a_failure_at_the_end_of_a_workflow_is_found_and_shrunk(run) -> None:
    history = run(Store).findings["refund()"].history

    names = [call.partition("(")[0] for call in history]
    assert names == ["offer", "place", "pay", "ship", "deliver", "refund"]


class Counter(Machine):
    count: int = 0

    @command
    def up(self) -> None:
        self.count += 1

    @command
    def down(self) -> None:
        self.count -= 1


def asserts_a_limit(self: object, counter: Counter) -> None:
    assert counter.count < 3


@pytest.mark.slow
@pytest.mark.parametrize("invariant", [asserts_a_limit, lambda self, counter: counter.count < 3])
def test_a_broken_invariant_shows_the_shortest_sequence(run, invariant) -> None:
    trial = run(Counter, "test_invariants_hold", invariant_is_small=invariant)

    assert trial.findings["invariant_is_small()"].history == ("up()",) * 3


class Catalog(Machine):
    prices: dict[str, int]

    @query
    def price(self, item: str) -> int:
        return self.prices[item]


@pytest.mark.slow
def test_a_query_may_raise_and_is_named_if_it_always_does(run) -> None:
    assert never_succeeded(run(Catalog))["price"].startswith("KeyError")


@pytest.mark.slow
def test_a_query_must_not_write(run) -> None:
    class Caching(Catalog, version=2):
        @query
        def price(self, item: str) -> int:
            return self.prices.setdefault(item, 0)

    assert "changed the state" in run(Caching).findings["price()"].observed


class Plans(Machine):
    ends: dict[str, date]

    @command
    def for_life(self, user: str) -> None:
        self.ends[user] = date.max

    @command
    def for_a_month(self, user: str, start: date) -> None:
        if user in self.ends:
            raise Rejected("has a plan")
        self.ends[user] = start + timedelta(days=30)


@pytest.mark.slow
def test_a_date_that_stands_for_never_is_not_reused(run) -> None:
    assert run(Plans).findings == {}
