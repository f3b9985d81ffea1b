"""`MachineTests` passes correct and nondeterministic machines, and finds real mistakes."""

from __future__ import annotations

import random
import re
import tempfile
from collections.abc import Callable
from contextlib import closing
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from functools import partial
from itertools import count
from pathlib import Path
from typing import Annotated
from uuid import UUID, uuid4

import attrs
import pytest
from conformance.plugins.shop import NewShop, Shop

from dengine_sm import Machine, Rejected, Secret, Survives, Timer, command, cron
from dengine_sm.application import Application
from dengine_sm.conformance import MachineTests, StateMachineTests
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS
from dengine_sm.contract import Outcome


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

    @cron("@monthly", zone="Europe/Berlin")
    @command
    def take_stock(self, due: datetime) -> None:
        self.latest = self.latest and (self.latest[0], due)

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


@pytest.mark.slow
@pytest.mark.exhaustive  # `Impure` has all of its commands
class TestInventory(MachineTests):
    machine = Inventory


COMMON_TAGS = {"gift", "heavy", "large", "new", "sale", "small", "special", "used"}
NUMBERS = count()
orders = 0


class Impure(Inventory, version=2):
    """Would make replicas diverge, if they ran its commands."""

    notes: dict[UUID, str]
    tags: list[str]

    def __init__(self) -> None:
        super().__init__()
        self.notes[uuid4()] = "created"

    @command
    def stamp(self) -> UUID:
        global orders
        orders += 1
        key, size = uuid4(), len(Path(__file__).read_text())
        self.notes[key] = f"{datetime.now()} {random.random()} {orders} {size:n}"
        return key

    @command
    def tag(self, tags: list[str]) -> None:
        self.tags[:] = COMMON_TAGS | set(tags)


@pytest.mark.slow
class TestImpure(MachineTests):
    machine = Impure


@pytest.mark.slow
class TestApplication(StateMachineTests):
    workload = machine_workload(Impure)
    repeats = "start_|snap_2|det_"  # of `TestImpure` and `TestApplicationOnSQLite`

    @pytest.fixture
    def open_state_machine(self):
        return partial(Application, Impure)


@pytest.mark.slow
class TestApplicationOnSQLite(StateMachineTests):
    survives = Survives.KILL
    workload = machine_workload(Impure)
    # `TestApplication` or SQLite's own run has these, and APPLY-3 fills the disk here.
    repeats = "apply_[1245]|crash_4|snap_[15]|read_[12]|share_|det_"

    @pytest.fixture
    def open_state_machine(self):
        engine = pytest.importorskip("dengine_sm_sqlite").SQLiteEngine
        return lambda directory: Application(Impure, directory, engine(directory))


def test_the_log_of_a_check_holds_the_effects_of_the_commands(tmp_path: Path) -> None:
    subject = Subject(partial(Application, Impure), Survives.NOTHING, machine_workload(Impure))

    with Trial(subject, "quick", tmp_path).case([[(Impure.stamp.to_bytes((), {}), 0)]]) as case:
        driver = case.open()
        driver.apply(case.log)
        notes = len(driver.machine.machine.notes)
        case.expect_state("the state", driver)

    assert (case.findings, notes) == ([], 2)


def test_machines_agree_before_their_first_effect(tmp_path: Path) -> None:
    class Named(Machine):
        name: str = ""

        def __init__(self) -> None:
            super().__init__()
            self.name = str(uuid4())

    subject = Subject(partial(Application, Named), Survives.NOTHING, machine_workload(Named))

    with closing(subject.open(tmp_path)) as one, closing(subject.open(tmp_path)) as other:
        assert one.state() == other.state()


# Mistakes


class Careless(Machine):
    @command
    def note(self, text: str) -> None:
        self.latest = text


class FailsLater(Machine):
    @command
    def begin(self) -> None:
        self.call_later(timedelta(seconds=1), FailsLater.end, "rare")

    @command
    def end(self, order: str) -> None:
        if order == "rare":
            raise KeyError(order)


class FailsLaterWithASecret(FailsLater, version=2):
    password: Annotated[str, Secret] = ""


@pytest.fixture
def findings(tmp_path):
    """Return a function that runs a check which must fail, and returns its message."""

    def fail(machine: type[Machine], check: Callable[..., None], create=None, **members) -> str:
        tests = type("Tests", (MachineTests,), {"machine": machine, **members})
        subject = Subject(create or partial(Application, machine), Survives.NOTHING, tests.workload)
        trial = Trial(subject, "quick", Path(tempfile.mkdtemp(dir=tmp_path)))
        trial.shrinking_steps = 4000
        with pytest.raises(pytest.fail.Exception) as failed:
            check(tests(), trial)
        return str(failed.value)

    return fail


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "message"),
    [
        (Careless, r"note\(\)\n.*\n.*:\d+: .* declares no field 'latest'(.|\n)*note\(text="),
        (
            FailsLater,
            r"scheduled end\(\)\n.*\n.*:\d+: KeyError: 'rare'(.|\n)*begin\(\)\n +wait 1 second\n",
        ),
        (FailsLaterWithASecret, r"scheduled end\(\)\n.*\n.*:\d+: KeyError\n"),
    ],
)
def test_names_the_line_that_fails(findings, machine, message) -> None:
    found = findings(machine, MachineTests.test_commands_do_not_fail)

    assert re.search(message, found)


@pytest.mark.slow
def test_a_finding_about_effects_shows_their_calls(findings) -> None:
    class Forgetful(Application):
        async def apply_snapshot_from_file(self, metadata, snapshot_path) -> None:
            pass

    found = findings(Shop, CHECKS["SNAP-2"], partial(Forgetful, Shop))

    assert re.search(r"ms: the effect of (add|clear)\('", found)


def test_a_model_is_compared_with_the_evaluated_commands(tmp_path: Path) -> None:
    class Accepting:
        def apply(self, entry):
            return Outcome.APPLIED, None

        def state(self):
            return {}

    workload = attrs.evolve(machine_workload(Shop), model=Accepting)
    trial = Trial(
        Subject(partial(Application, Shop), Survives.NOTHING, workload), "quick", tmp_path
    )

    for call in (Shop.clear.to_bytes(("a",), {}), Shop.add.to_bytes(("a", 1), {})):
        assert trial.findings == {}
        with trial.case([[(call, 0)]]):
            pass

    assert [*trial.findings] == ["result of a command"]


def test_a_type_that_cannot_be_stored_is_refused_when_the_class_is_defined() -> None:
    with pytest.raises(TypeError, match=r"Basket.items: complex cannot be stored"):

        class Basket(Machine):
            items: dict[str, list[complex]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("convert", "message"),
    [
        (lambda quantity: quantity / 0, r"convert_stock.*ZeroDivisionError"),
        (lambda quantity: float(date.today().year), r"argument alone\n.*uses date.today\(\)"),
        (lambda quantity: float(next(NUMBERS)), r"alone\n.*\d, then \d"),
    ],
    ids=["fails", "clock", "counter"],
)
def test_finds_a_wrong_converter(findings, convert, message) -> None:
    class Shares(Shop, version=2):
        stock: dict[str, float]

        @staticmethod
        def convert_stock(quantity: int) -> float:
            return convert(quantity)

    assert re.search(message, findings(Shares, MachineTests.test_an_upgrade_converts_the_state))


class TestNewShop(MachineTests):
    machine = NewShop
    repeats = "commands_do|new_process|log_alone|snapshot"  # of `TestImpure`


def test_a_changed_call_of_a_history_is_named(findings) -> None:
    history = Path(__file__).parent / "data" / "6286cdb.history"

    class Changed(Machine, data_name="Shop"):
        stock: dict[str, int]

        @command
        def clear(self, item: str) -> None:
            pass

        @command
        def add(self, item: str, quantity: int) -> int:
            return 0

    message = findings(Changed, MachineTests.test_recorded_results_stay, histories=[history])

    assert re.search(
        r"add in .*\n.*returns 3\n.*returns 0\n.*entry \d+: add\('chair', 3\)", message
    )
    assert re.search(r"the last state in .*\n.*\n.*another stock", message)
