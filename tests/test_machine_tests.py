"""`MachineTests` passes a correct machine, and finds ten mistakes."""

from __future__ import annotations

import asyncio
import locale
import random
import re
from collections.abc import Callable
from datetime import datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from functools import partial
from pathlib import Path

import attrs
import pytest
from click.testing import CliRunner
from hypothesis import strategies as st

from dengine_sm import Machine, NodeBuilder, NodeConfig, Rejected, Timer, command
from dengine_sm.application import Application
from dengine_sm.cli import main
from dengine_sm.codec import encode
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.conformance import MachineTests, StateMachineTests
from dengine_sm.conformance.history import changes
from dengine_sm.conformance.machine import machine_workload
from dengine_sm.conformance.subject import subject_of_class
from dengine_sm.conformance.suite import CHECKS
from dengine_sm.conformance.trial import Trial


class Size(StrEnum):
    SMALL = "s"
    LARGE = "l"


@attrs.frozen
class Item:
    name: str
    size: Size = Size.SMALL


@attrs.frozen
class Hold:
    item: Item
    quantity: int = attrs.field(validator=attrs.validators.ge(0))
    ends: Timer | None = None


class OutOfStock(Rejected):
    left: int


class Inventory(Machine):
    stock: dict[Item, int]
    holds: dict[str, Hold]
    prices: dict[Item, Decimal]
    customers: set[str]
    latest: tuple[Item, datetime] | None

    @command
    def add(self, items: list[Item], quantity: int) -> None:
        for item in items:
            self.stock[item] = self.stock.get(item, 0) + max(0, quantity)
            self.latest = item, self.now

    @command
    def price(self, item: Item, price: Decimal | None) -> None:
        if price is None:
            self.prices.pop(item, None)
        else:
            self.prices[item] = price

    @command
    def reserve(self, order: str, hold: Hold, keep: timedelta, customer: str | None) -> int:
        left = self.stock.get(hold.item, 0) - hold.quantity
        if left < 0 or order in self.holds:
            raise OutOfStock(left=left)
        self.stock[hold.item] = left
        ends = self.call_later(keep, Inventory.release, order)
        self.holds[order] = attrs.evolve(hold, ends=ends)
        if customer:
            self.customers.add(customer)
        return left

    @command
    def release(self, order: str) -> None:
        if hold := self.holds.pop(order, None):
            if hold.ends:
                self.cancel(hold.ends)
            self.stock[hold.item] += hold.quantity


class TestInventory(MachineTests):
    machine = Inventory


class TestApplication(StateMachineTests):
    workload = machine_workload(Inventory)

    @pytest.fixture
    def open_state_machine(self):
        return partial(Application, Inventory)


# Mistakes


class Careless(Machine):
    day: str = ""
    winner: str = ""

    @command
    def begin(self) -> None:
        self.day = str(datetime.now().date())

    @command
    def draw(self, names: list[str]) -> None:
        self.winner = random.choice([*names, ""])

    @command
    def total(self, amount: float) -> str:
        return locale.format_string("%.2f", amount, grouping=True)

    @command
    def label(self, amount: float) -> str:
        return f"{amount:n}" if Path("labels").exists() else ""

    @command
    def tax(self) -> int:
        return len(Path(__file__).read_text())

    @command
    def note(self, text: str) -> None:
        self.latest = text


COMMON_TAGS = {"gift", "heavy", "large", "new", "sale", "small", "special", "used"}


class SetOrder(Machine):
    tags: dict[str, tuple[str, ...]]

    @command
    def tag(self, item: str, tags: list[str]) -> None:
        unique = COMMON_TAGS | set(tags)
        self.tags[item] = tuple(unique)


orders = 0


class ChangedGlobal(Machine):
    items: dict[int, str]

    @command
    def order(self, item: str) -> None:
        global orders
        orders += 1
        self.items[orders] = item


def count_again(item: str, seen: list[str] = []) -> int:  # noqa: B006 - the mistake
    seen.append(item)
    return seen.count(item)


class SharedDefault(Machine):
    @command
    def add(self, item: str) -> int:
        return count_again(item)


class FailsLater(Machine):
    @command
    def begin(self) -> None:
        self.call_later(timedelta(seconds=1), FailsLater.end, "rare")

    @command
    def end(self, order: str) -> None:
        if order == "rare":
            raise KeyError(order)


class CarelessTests(MachineTests):
    machine = Careless


class SetOrderTests(MachineTests):
    machine = SetOrder


class ChangedGlobalTests(MachineTests):
    machine = ChangedGlobal


class SharedDefaultTests(MachineTests):
    machine = SharedDefault


class FailsLaterTests(MachineTests):
    machine = FailsLater


LOG_ALONE = MachineTests.test_applying_looks_at_the_log_alone
ELSEWHERE = MachineTests.test_a_new_process_agrees
RAISES = MachineTests.test_commands_do_not_fail


@pytest.fixture
def findings(tmp_path, conformance_server):
    """Return a function that runs a check which must fail, and returns its message."""

    def fail(tests: type[MachineTests], check: Callable[..., None]) -> str:
        subject = subject_of_class(tests, partial(Application, tests.machine))
        trial = Trial(subject, "quick", tmp_path, server=conformance_server)
        trial.shrinking_s = 0.2
        with pytest.raises(pytest.fail.Exception) as failed:
            check(tests(), trial)
        return str(failed.value)

    return fail


@pytest.mark.parametrize(
    ("tests", "check", "message"),
    [
        (CarelessTests, LOG_ALONE, r"datetime.now\(\) .*\n.*\n.*:\d+ in Careless.begin"),
        (CarelessTests, LOG_ALONE, r"random.getrand.*\n.*\n.*:\d+ in Careless.draw"),
        (CarelessTests, LOG_ALONE, r"localeconv\(\) .*\n.*\n.*:\d+ in Careless.total"),
        (CarelessTests, LOG_ALONE, r"open\(.*\n.*\n.*:\d+ in Careless.tax"),
        (CarelessTests, LOG_ALONE, r"format 'n'.*\n.*\n.*:\d+ in Careless.label"),
        (CarelessTests, LOG_ALONE, r"os.stat.*\n.*\n.*:\d+ in Careless.label"),
        (SetOrderTests, ELSEWHERE, r":\d+ in SetOrder.tag\n.*self.tags = "),
        (ChangedGlobalTests, ELSEWHERE, r":\d+ in ChangedGlobal.order\n.*global orders = "),
        (SharedDefaultTests, ELSEWHERE, r":\d+ in count_again\n.*seen = "),
        (CarelessTests, RAISES, r"note\(\)\n.*\n.*:\d+: .* declares no field 'latest'"),
        (FailsLaterTests, RAISES, r"scheduled end\(\)\n.*\n.*:\d+: KeyError: 'rare'"),
    ],
    ids=[
        "clock",
        "random",
        "format",
        "file",
        "f-string",
        "exists",
        "set-order",
        "global",
        "default",
        "undeclared",
        "scheduled",
    ],
)
def test_names_the_line(findings, tests, check, message) -> None:
    found = findings(tests, check)

    assert re.search(message, found)
    assert "host.py" not in found  # the machine is to blame, not what runs it


def test_a_mutable_value_is_refused_when_the_class_is_defined() -> None:
    with pytest.raises(TypeError, match=r"Basket.items: list\[str\] cannot be stored"):

        class Basket(Machine):
            items: dict[str, list[str]]


class Shop(Machine):
    stock: dict[str, int]

    @command
    def add(self, item: str, quantity: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + quantity
        return self.stock[item]

    @command
    def clear(self, item: str) -> None:
        self.stock.pop(item, None)


class NewShop(Shop, version=2):
    @command
    def clear(self, item: str) -> None:
        self.stock[item] = 0


def test_finds_a_converter_that_fails(findings) -> None:
    class Shares(Shop, version=2):
        stock: dict[str, float]

        @staticmethod
        def convert_stock(quantity: int) -> float:
            return quantity / 0

    tests = type("Tests", (MachineTests,), {"machine": Shares})

    message = findings(tests, MachineTests.test_an_upgrade_converts_the_state)

    assert re.search(r"convert_stock.*ZeroDivisionError", message)


class TestNewShop(MachineTests):
    machine = NewShop


class RenamedShop(Machine):
    stock: dict[str, int]


class ChangedShop(Machine):
    stock: dict[str, int]

    @command
    def add(self, item: str, quantity: int) -> int:
        return 0

    @command
    def clear(self, item: str) -> None:
        self.stock[item] = 0


@pytest.mark.parametrize("snapshots", [0, 3])
def test_a_history_shows_changed_results(findings, tmp_path: Path, snapshots: int) -> None:
    async def use() -> None:
        log = LogSection(options={"segment_bytes": 4096})
        config = NodeConfig(node=NodeSection(data_dir=tmp_path / "data"), log=log)
        async with NodeBuilder(config).state_machine(Shop).build() as node:
            for _ in range(snapshots):
                await node.execute(Shop.add, "x" * 5000, 1)
                await node.take_snapshot()
            await node.execute(Shop.add, "chair", 3)
            await node.execute(Shop.clear, "chair")

    asyncio.run(use())
    file = tmp_path / "old.history"
    options = ["--machine", f"{__name__}:Shop", "--data-dir", str(tmp_path / "data"), str(file)]
    recorded = CliRunner().invoke(main, ["record", *options], catch_exceptions=False)
    changed = type("Tests", (MachineTests,), {"machine": ChangedShop, "histories": [file]})

    message = findings(changed, MachineTests.test_recorded_results_stay)

    assert re.match(r"recorded \d+ entries", recorded.output)
    assert [*changes(Shop, file), *changes(NewShop, file)] == []
    assert re.search(r"add in .*\n.*returns 3\n.*returns 0", message)
    assert re.search(r"the last state in .*\n.*\n.*another stock", message)
    changed.machine = RenamedShop
    message = findings(changed, MachineTests.test_recorded_results_stay)
    assert re.search(r"tests.py:\d+: RenamedShop has no command 'add'", message)


def test_the_kit_applies_no_call_that_a_node_would_refuse_to_propose(tmp_path: Path) -> None:
    subject = subject_of_class(TestApplication, partial(Application, Inventory))
    trial = Trial(subject, "quick", tmp_path)
    unreadable = st.just(encode([Inventory.version, "price", ["no item", "1"]]))
    trial.workload = attrs.evolve(trial.workload, commands=unreadable)

    CHECKS["APPLY-5"](None, trial)

    assert trial.findings == {}
