"""`record` writes what a node's calls did, and `changes` compares other code with that."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tarfile
from contextvars import copy_context
from datetime import date, timedelta
from pathlib import Path
from uuid import uuid4

import attrs
import pytest
from conformance.plugins.shop import NewShop, Shop
from support.applications import program
from support.cli import cli

from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command
from dengine_sm._base.codec import decode_any
from dengine_sm.application import SchemaError
from dengine_sm.application._containers.btree import GROWS_AS_RELEASED
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.conformance._application.history import changes, record
from dengine_sm.errors import ConfigError, DEngineError

DATA = Path(__file__).parent / "data"


class EditedShop(Machine, data_name="Shop"):
    stock: dict[str, int]

    @command
    def add(self, item: str, quantity: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + quantity
        return 0

    @command
    def clear(self, item: str) -> None:
        self.stock[item] = 0


class EmptyShop(Machine, data_name="Shop"):
    stock: dict[str, int]


def run(machine, directory: Path, *batches, backend: str = "file", snapshots: int = 0) -> None:
    """Run a node; the calls of a batch are made together."""

    async def use() -> None:
        config = NodeConfig(
            node=NodeSection(data_dir=directory / "data"),
            log=LogSection(options={"segment_bytes": 4096}),
            state_machine=StateMachineSection(backend=backend),
        )
        async with NodeBuilder(config).state_machine(machine).build() as node:
            for _ in range(snapshots):
                await node.execute(machine.add, "x" * 5000, 1)
                await node.take_snapshot()
            for batch in batches:
                await asyncio.gather(*(node.execute(*call) for call in batch))

    asyncio.run(use())


def recorded(machine, directory: Path) -> tuple[Path, dict[str, int]]:
    file = directory / "history"
    return file, record(machine, directory / "data", file).unchecked


def found(machine, file: Path) -> list[tuple[str, str, str]]:
    """Return the changes, each with the name of its command."""
    return [
        ("state" if entry is None else decode_any(entry.data)[1] if entry.data else "timers", *rest)
        for entry, *rest in changes(machine, file)
    ]


@pytest.mark.parametrize(("backend", "snapshots"), [("file", 0), ("file", 3), ("sqlite", 3)])
def test_names_each_call_with_another_result_or_state(tmp_path, backend, snapshots) -> None:
    pytest.importorskip("dengine_sm_sqlite")
    calls = [(Shop.add, "chair", 3), (Shop.clear, "chair")]
    run(Shop, tmp_path, calls, backend=backend, snapshots=snapshots)
    file = tmp_path / "history"
    options = ["--machine", f"{__name__}:Shop", "--target", str(tmp_path / "data"), str(file)]

    result = cli("record", "--json", *options)

    cleared = ("clear", "stock['chair'] = nothing", "stock['chair'] = 0")
    assert json.loads(result.output)["unchecked"] == {}
    assert found(Shop, file) == []
    assert found(NewShop, file) == [cleared]
    assert found(EditedShop, file)[-2:] == [("add", "returns 3", "returns 0"), cleared]
    assert "EmptyShop has no command 'clear'" in found(EmptyShop, file)[-1][2]


def test_a_new_field_has_its_value_from_init_as_after_a_deploy(tmp_path) -> None:
    class BonusShop(Machine, data_name="Shop"):
        stock: dict[str, int]
        bonus: dict[str, int]

        def __init__(self) -> None:
            super().__init__()
            self.bonus["desk"] = 1

        @command
        def add(self, item: str, quantity: int) -> int:
            self.stock[item] = quantity
            return quantity + self.bonus.get(item, 0)

    run(Shop, tmp_path, [(Shop.add, "chair", 3), (Shop.add, "desk", 3)])
    file, _ = recorded(Shop, tmp_path)

    assert found(BonusShop, file) == [("add", "returns 3", "returns 4")]


class Raffle(Machine):
    tickets: dict[str, str]
    draws: list[float]

    @command
    def sell(self, name: str) -> None:
        self.tickets[name] = str(uuid4())

    @command
    def ticket(self, name: str) -> str:
        return self.tickets[name]

    @command
    def day(self) -> str:
        return str(date.today())

    @command
    def count(self) -> int:
        COUNTED.append(1)
        return len(COUNTED)

    @command
    def draw(self) -> str:
        self.draws.append(self.random.random())
        self.call_later(timedelta(0), Raffle.close)
        return str(self.now)

    @command
    def close(self) -> None:
        self.draws.append(self.random.random())


COUNTED: list[int] = []


class LateRaffle(Raffle, version=2):
    @command
    def close(self) -> None:
        pass


def test_only_reproducible_calls_are_compared(tmp_path: Path) -> None:
    impure = [(Raffle.sell, "a"), (Raffle.day,), (Raffle.count,)]
    run(Raffle, tmp_path, [*impure, (Raffle.ticket, "a"), (Raffle.draw,), (Raffle.draw,)])

    file, unchecked = recorded(Raffle, tmp_path)

    assert unchecked == {"sell": 1, "day": 1, "count": 1}
    assert found(Raffle, file) == []
    assert {name for name, *_ in found(LateRaffle, file)} == {"timers"}


def test_calls_of_earlier_code_are_not_blamed(tmp_path: Path) -> None:
    run(Shop, tmp_path, [(Shop.add, "chair", 3)], [(Shop.clear, "chair")])
    run(EditedShop, tmp_path, [(EditedShop.clear, "bench")])

    file, unchecked = recorded(EditedShop, tmp_path)

    assert unchecked == {"clear": 1}
    assert found(EditedShop, file) == []
    assert found(Shop, file)[-1] == ("clear", "stock['bench'] = 0", "stock['bench'] = nothing")


def test_calls_on_a_state_of_a_deleted_version_are_not_compared(tmp_path: Path) -> None:
    class Latest(Machine, data_name="Shop", version=2):
        stock: dict[str, int]

        @command
        def clear(self, item: str) -> None:
            self.stock[item] = 0

    run(Shop, tmp_path, [(Shop.add, "chair", 3)])
    run(NewShop, tmp_path, [(NewShop.clear, "chair")])

    file, unchecked = recorded(Latest, tmp_path)

    assert (found(Latest, file), unchecked) == ([], {"add": 1})


@attrs.frozen
class Order:
    item: str


class Orders(Machine):
    orders: dict[int, Order]
    items: list[Order]
    sizes: dict[str, int]

    @command
    def place(self, item: str) -> None:
        self.orders[len(self.orders)] = Order(item)
        self.items.append(Order(item))
        self.sizes[item] = len(item)
        self.call_later(timedelta(hours=1), Orders.place, item)


@attrs.frozen
class NotedOrder:
    note: str = ""
    item: str = ""


class ExtendedOrders(Machine, data_name="Orders"):
    count: int = 0
    orders: dict[int, NotedOrder]
    items: list[NotedOrder]
    sizes: dict[str, int]

    @command
    def place(self, item: str, note: str = "") -> None:
        self.count += 1
        self.orders[len(self.orders)] = NotedOrder(note, item)
        self.items.append(NotedOrder(note, item))
        self.sizes[item] = len(item)
        self.call_later(timedelta(hours=1), ExtendedOrders.place, item)


class ConvertedOrders(Orders, version=2):
    sizes: dict[str, str]

    @staticmethod
    def convert_sizes(size: int) -> str:
        return str(size)

    @command
    def place(self, item: str) -> None:
        self.orders[len(self.orders)] = Order(item)
        self.items.append(Order(item))
        self.sizes[item] = str(len(item) % 5)
        self.call_later(timedelta(hours=1), ConvertedOrders.place, item)


def test_a_new_schema_is_compared_by_its_values(tmp_path: Path) -> None:
    class Unfit(Machine, data_name="Orders"):
        orders: dict[int, str]

    run(
        Orders, tmp_path, [(Orders.place, "bed")], [(Orders.place, "sofa"), (Orders.place, "chair")]
    )

    file, _ = recorded(Orders, tmp_path)

    assert found(ExtendedOrders, file) == []
    assert found(ConvertedOrders, file) == [
        ("place", "sizes['chair'] = '5'", "sizes['chair'] = '0'")
    ]
    with pytest.raises(SchemaError):
        found(Unfit, file)


def test_a_history_runs_on_code_that_reads_a_new_index(tmp_path: Path) -> None:
    source = """
        class Sums(Machine):
            rows: Table[int, dict] = table(%s)

            @command
            def add(self, n: int) -> int:
                self.rows[n] = {"n": n}
                return sum(self.rows%s.range().keys())
    """
    old, new = (program(source % one).Sums for one in (("", ""), ("indexes=['n']", ".index('n')")))
    run(old, tmp_path, [(old.add, 1)], [(old.add, 2)])

    assert found(new, recorded(old, tmp_path)[0]) == []


def test_another_class_is_refused(tmp_path: Path) -> None:
    run(Shop, tmp_path, [(Shop.add, "chair", 3)])

    with pytest.raises(ConfigError, match="the data is of 'Shop', not Orders"):
        recorded(Orders, tmp_path)


@pytest.mark.slow
def test_recording_needs_no_package_of_the_kit() -> None:
    code = "import sys, dengine_sm.conformance._application.history\n"
    code += "print({'hypothesis', 'pytest'} & {*sys.modules})"

    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


# Release 6286cdb; `data/write_6286cdb.py` wrote the files

OLD_VERDICTS = [
    ("add", "returns 3", "returns 0"),
    ("add", "returns 2", "returns 0"),
    ("state", "as recorded", "another stock"),
]


@pytest.mark.parametrize("name", ["6286cdb.history", "6286cdb-snapshot.history"])
def test_a_released_history_gives_the_same_verdicts(name: str) -> None:
    assert found(Shop, DATA / name) == found(NewShop, DATA / name) == []
    assert found(EditedShop, DATA / name)[-3:] == OLD_VERDICTS
    with pytest.raises(DEngineError, match="EmptyShop has no command"):
        found(EmptyShop, DATA / name)


@pytest.fixture(params=["0", "3"], ids=["whole", "after-a-snapshot"])
def old_directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    with tarfile.open(DATA / "6286cdb.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (tmp_path / request.param).rename(tmp_path / "data")
    return tmp_path


def test_records_a_released_log(old_directory: Path) -> None:
    file, _ = recorded(Shop, old_directory)

    assert found(Shop, file) == []
    assert found(EditedShop, file)[-3:] == OLD_VERDICTS


def test_records_a_log_of_calls_and_effects(old_directory: Path) -> None:
    run(Shop, old_directory, [(Shop.add, "bench", 5)])

    file, _ = recorded(Shop, old_directory)

    assert found(Shop, file) == []
    assert found(EditedShop, file)[-4:] == [*OLD_VERDICTS, ("add", "returns 7", "returns 0")]


def test_released_calls_that_the_code_has_lost_are_left_out(old_directory: Path) -> None:
    run(Shop, old_directory, [(Shop.add, "bench", 5)])

    file, unchecked = recorded(EmptyShop, old_directory)

    assert (found(EmptyShop, file), unchecked) == ([], {"add": 1})


class Names(Machine):
    names: Table[int, str]

    @command
    def add(self, count: int) -> None:
        for _ in range(count):
            self.names.add("ann")


class OtherNames(Machine, data_name="Names"):
    names: Table[int, str]

    @command
    def add(self, count: int) -> None:
        for _ in range(count):
            self.names.add("bob")


@pytest.mark.slow
@pytest.mark.parametrize("is_of_0_3_0", [False, True])
def test_calls_are_checked_however_their_release_split_the_pages(tmp_path, is_of_0_3_0) -> None:
    context = copy_context()
    context.run(GROWS_AS_RELEASED.set, is_of_0_3_0)
    context.run(run, Names, tmp_path, *[[(Names.add, 60)]] * 3)

    file, unchecked = recorded(Names, tmp_path)

    assert unchecked == {}
    assert found(Names, file) == []
    assert len(found(OtherNames, file)) == 3


CRASHING = """
    class Mill(Machine):
        ground: dict[str, int]

        @command
        def plan(self) -> None:
            self.call_later(timedelta(), Mill.grind)

        @command
        def grind(self) -> None:
            self.ground["rye"] = 1 // {}

        @command
        def look(self) -> None: ...
"""


def test_a_timer_that_crashed_is_checked_also_if_its_line_has_moved(tmp_path: Path) -> None:
    broken, moved = (program("\n" * lines + CRASHING.format(0)).Mill for lines in (0, 5))
    run(broken, tmp_path, [(broken.plan,)], [(broken.look,)])

    file, unchecked = recorded(moved, tmp_path)

    assert (unchecked, found(broken, file)) == ({}, [])
    fixed = program(CRASHING.format(1)).Mill
    assert found(fixed, file) == [("timers", "ground['rye'] = nothing", "ground['rye'] = 1")]
