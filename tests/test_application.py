"""Applications: state machines that are typed classes, alone and on a node."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import io
import json
from asyncio import CancelledError
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import Flag, StrEnum, auto
from functools import partial
from itertools import islice
from pathlib import Path
from types import NoneType, new_class
from typing import Any, Literal, cast
from uuid import UUID

import attrs
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dengine_sm import (
    CommandFailed,
    Machine,
    ManualClock,
    Node,
    NodeBuilder,
    NodeConfig,
    Rejected,
    Timer,
    command,
    query,
)
from dengine_sm.application import Application, result_of
from dengine_sm.application.containers import StateDict
from dengine_sm.application.text import parse_arguments, to_json
from dengine_sm.application.values import codec_of
from dengine_sm.codec import decode_prefix, encode
from dengine_sm.config import NodeSection
from dengine_sm.contract import Entry, LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, DEngineError, StorageError
from dengine_sm.kv.commands import OpenSession, Put, encode_command
from dengine_sm.node.backup import restore

MINUTE = timedelta(minutes=1)


@attrs.frozen
class Hold:
    item: str
    quantity: int
    ends: Timer


class OutOfStock(Rejected):
    left: int


type("OutOfStock", (Rejected,), {"__module__": "another"})  # the name alone does not tell


class Inventory(Machine, version=1):
    stock: dict[str, int]
    holds: dict[str, Hold]

    @command
    def add(self, item: str, quantity: int = 1) -> int:
        """Put items into the stock."""
        self.stock[item] = self.stock.get(item, 0) + quantity
        return self.stock[item]

    @command
    def reserve(self, order: str, item: str, quantity: int, keep: timedelta) -> int:
        left = self.stock.get(item, 0)
        if left < quantity:
            raise OutOfStock(left=left)
        self.stock[item] = left - quantity
        self.holds[order] = Hold(item, quantity, self.call_later(keep, Inventory.release, order))
        return left - quantity

    @command
    def release(self, order: str) -> None:
        if hold := self.holds.pop(order, None):
            self.cancel(hold.ends)
            self.stock[hold.item] += hold.quantity

    @query
    def free(self, item: str) -> int:
        return self.stock.get(item, 0)


def builder(machine: type[Machine], data_dir: Path) -> NodeBuilder:
    config = NodeConfig(node=NodeSection(data_dir=data_dir))
    return NodeBuilder(config).state_machine(machine)


# On a node


async def test_state_survives_restarts_with_and_without_a_snapshot(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path).build() as node:
        await node.execute(Inventory.add, "chair", 10)
        assert await node.execute(Inventory.reserve, "o1", "chair", 3, MINUTE) == 7
        await node.take_snapshot()
        await node.execute(Inventory.add, "lamp")

    async with builder(Inventory, tmp_path).build() as node:
        assert await node.query(Inventory.free, "chair") == 7
        assert await node.query(Inventory.free, item="lamp") == 1


async def test_a_backend_refuses_the_data_of_an_application(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path / "first").build() as node:
        await node.execute(Inventory.add, "chair")
        backup = b"".join([piece async for piece in node.backup()])
    restore(io.BytesIO(backup), tmp_path / "restored")

    for directory in (tmp_path / "first", tmp_path / "restored"):
        with pytest.raises(ConfigError, match="expected the backend or --machine"):
            await NodeBuilder(builder(Inventory, directory).build().config).build().start()
        async with builder(Inventory, directory).build() as node:
            assert await node.query(Inventory.free, "chair") == 1


async def test_a_rejection_arrives_as_itself_and_a_bug_with_its_line(tmp_path: Path) -> None:
    class Door(Machine):
        count: int = 0

        @command
        def kick(self) -> None:
            self.count += 1
            raise ZeroDivisionError("ouch")

        @query
        def kicks(self) -> int:
            return self.count

    async with builder(Inventory, tmp_path / "1").build() as node:
        with pytest.raises(OutOfStock) as refused:
            await node.execute(Inventory.reserve, "o1", "chair", 3, MINUTE)
    async with builder(Door, tmp_path / "2").build() as node:
        with pytest.raises(CommandFailed, match="ZeroDivisionError: ouch") as failed:
            await node.execute(Door.kick)
        assert await node.query(Door.kicks) == 0

    assert refused.value.left == 0
    source = Path(failed.value.file).read_text().splitlines()
    assert "ouch" in source[failed.value.line - 1]


class TextlessError(Exception):
    def __str__(self) -> str:
        raise ValueError


class Odd(Machine):
    items: dict[str, int]
    names: list[str]

    @command
    def fail(self, number: int) -> dict[str, int]:
        """Fail in an odd way; succeed with 0."""
        self.items["a"] = number
        match number:
            case 0:
                return self.items
            case 1:
                raise OutOfStock(left=cast("int", "many"))
            case 2:
                self.fail(2)
            case 3:
                self.names.append("\ud800")  # no snapshot could hold it
        raise [TextlessError(), PermissionError("not yours"), SystemExit(), CancelledError()][
            number - 4
        ]

    @query
    def everything(self) -> dict[str, int]:
        return self.items

    @query
    def listed(self) -> list[str]:
        return self.names


async def test_a_recursion_error_stops_the_node(tmp_path: Path) -> None:
    """Another Python, or another limit, might have finished the command."""
    async with builder(Odd, tmp_path).build() as node:
        with pytest.raises(DEngineError, match=r"stopped.*application.py:\d+: RecursionError"):
            await node.execute(Odd.fail, 2)


async def test_deterministic_exceptions_do_not_stop_the_node(tmp_path: Path) -> None:
    async with builder(Odd, tmp_path).build() as node:
        assert type(await node.execute(Odd.fail, 0)) is dict
        for number in (1, *range(3, 8)):
            with pytest.raises(CommandFailed, match=r"test_application.py:\d+: "):
                await node.execute(Odd.fail, number)
        with pytest.raises(TypeError, match=r"expected a method of Odd, observed <command Inv"):
            await node.execute(Inventory.add, "chair")
        with pytest.raises(TypeError, match=r"marked with @command, observed <query Odd.listed>"):
            await node.execute(cast("Any", Odd.listed))
        refused = await node.propose(encode_command(Put(b"a", b"1")))
        assert refused.value == b"this node runs Odd, not a key-value store"

    async with builder(Odd, tmp_path).build() as node:
        assert repr(await node.query(Odd.listed)) == "[]"
        assert repr(await node.query(Odd.everything)) == "{'a': 0}"


async def test_data_belongs_to_the_first_class_in_the_line(tmp_path: Path) -> None:
    class Goods(Machine, version=2, data_name="Inventory"):
        stock: dict[str, int]

    async with builder(Inventory, tmp_path).build() as node:
        await node.execute(Inventory.add, "chair")

    with pytest.raises(ConfigError, match=r"renamed needs data_name='Inventory'"):
        await builder(Odd, tmp_path).build().start()
    assert Goods.data_name == type("NewGoods", (Goods,), {}, version=3).data_name == "Inventory"


async def test_a_disk_that_refuses_a_snapshot_is_told_as_such(tmp_path: Path) -> None:
    application = Application(Inventory, tmp_path)
    application.start()

    with pytest.raises(StorageError, match="cannot write the snapshot"):
        await application.generate_snapshot_data(tmp_path / "missing", LogId.ZERO)


async def test_scheduled_commands_run_once_on_an_idle_node(tmp_path: Path) -> None:
    clock = ManualClock()
    async with builder(Inventory, tmp_path).clock(clock).build() as node:
        await node.execute(Inventory.add, "chair", 10)
        await node.execute(Inventory.reserve, "o1", "chair", 3, 10 * MINUTE)
        await node.execute(Inventory.reserve, "o2", "chair", 1, 20 * MINUTE)

        clock.advance(600)
        await node.tick()

        assert await node.query(Inventory.free, "chair") == 9

    async with builder(Inventory, tmp_path).clock(clock).build() as node:
        clock.advance(599)
        await node.tick()
        assert await node.query(Inventory.free, "chair") == 9
        clock.advance(1)
        await node.tick()
        assert await node.query(Inventory.free, "chair") == 10


async def test_watch_yields_each_new_value(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path).build() as node:
        seen = []
        watching = node.watch(Inventory.free, "chair")
        for expected in (0, 2, 5):
            async for free in watching:
                seen.append(free)
                break
            assert seen[-1] == expected
            await node.execute(Inventory.add, "lamp", 1)
            await node.execute(Inventory.add, "chair", expected or 2)
            if expected == 2:
                await node.execute(Inventory.add, "chair", 1)
        await watching.aclose()


async def test_a_query_sees_one_state_while_commands_go_on(tmp_path: Path) -> None:
    async with builder(Slow, tmp_path).build() as node:
        await node.execute(Slow.add, 0)
        looking = asyncio.create_task(node.query(Slow.look_twice))
        while not Slow.looked_once:
            await asyncio.sleep(0)
        await node.execute(Slow.add, 1)
        Slow.may_go_on = True

        assert await looking == (1, 1)


class Slow(Machine):
    """A query that waits until a command has run."""

    items: set[int]

    looked_once = False
    may_go_on = False

    @command
    def add(self, item: int) -> None:
        self.items.add(item)

    @query
    def look_twice(self) -> tuple[int, int]:
        first = len(self.items)
        Slow.looked_once = True
        while not Slow.may_go_on:
            pass
        return first, len(self.items)


async def types_are_inferred(node: Node) -> None:
    """Checked by mypy, never run: an unused ignore is an error."""
    left: int = await node.execute(Inventory.add, "chair", 1)
    nothing: None = await node.execute(Inventory.release, order="o1")
    text: str = await node.query(Inventory.free, "chair")  # type: ignore[assignment]
    await node.execute(Inventory.add, "chair", "3")  # type: ignore[arg-type]
    await node.execute(Inventory.free, "chair")  # type: ignore[arg-type]
    print(left, nothing, text)


# Alone


class Color(StrEnum):
    RED = "red"


@attrs.frozen
class Point:
    x: int
    tags: tuple[str, ...] = ()


class Lab(Machine):
    """Uses all that a command can use."""

    points: dict[Point, Color | None]
    seen: dict[str, datetime]
    log: list[str]
    names: set[str]
    total: int = 0

    @command
    def draw(self, key: str) -> int:
        self.total += self.random.randrange(1000)
        self.seen[key] = self.now
        self.names.add(key)
        self.log.append(key)
        self.points[Point(self.total, (key,))] = Color.RED
        return self.total

    @command
    def later(self, key: str, delay: timedelta) -> None:
        self.call_later(delay, Lab.draw, key)
        self.call_at(self.now + delay, Lab.drop, key)

    @command
    def drop(self, key: str) -> None:
        self.seen.pop(key, None)
        self.names.discard(key)
        if self.points and self.total % 2:
            self.points.popitem()

    @command
    def spoil(self, key: str) -> None:
        self.draw(key)
        self.seen.clear()
        self.log.clear()
        raise ValueError(key)

    @command
    def recover(self, key: str) -> None:
        self.draw(key)
        try:
            self.spoil(key)
        except ValueError:
            self.log.append("undone")


def entries(calls: Sequence[bytes]) -> list[Entry]:
    return [
        Entry(index, 1, 10**12 + index * 20_000, index * 20_000, call)
        for index, call in enumerate(calls, 1)
    ]


async def state_of(application: Application, directory: Path) -> bytes:
    directory.mkdir(parents=True)
    await application.generate_snapshot_data(directory, application.last_applied())
    return (directory / "machine.cbor").read_bytes()


async def restored(machine: type[Machine], application: Application, path: Path) -> Application:
    last = application.last_applied()
    checksum = await application.generate_snapshot_data(path, last)
    other = Application(machine, path)
    other.start()
    await other.apply_snapshot_from_file(SnapshotMetadata(last, checksum), path)
    return other


KEYS = st.text("ab", max_size=2)
CALLS = st.one_of(
    st.builds(lambda key: Lab.draw.to_bytes((key,), {}), KEYS),
    st.builds(
        lambda key, s: Lab.later.to_bytes((key, timedelta(seconds=s)), {}), KEYS, st.integers(0, 90)
    ),
    st.builds(lambda key: Lab.drop.to_bytes((key,), {}), KEYS),
    st.builds(lambda key: Lab.spoil.to_bytes((key,), {}), KEYS),
    st.builds(lambda key: Lab.recover.to_bytes((key,), {}), KEYS),
    st.just(b""),
    st.just(b"nonsense"),
)


@settings(max_examples=100, deadline=None)
@given(st.lists(CALLS, max_size=25), st.integers(0, 25), st.integers(1, 7))
def test_replicas_agree_whatever_the_chunks_and_snapshots(
    tmp_path_factory: pytest.TempPathFactory, calls: list[bytes], cut: int, size: int
) -> None:
    async def run() -> None:
        tmp_path = tmp_path_factory.mktemp("replicas")
        log = entries([encode(["node", "", 1]), *calls])
        one, other = Application(Lab, tmp_path), Application(Lab, tmp_path)
        one.start()
        other.start()
        expected = list(await one.apply_chunk(log))

        observed = []
        for start in range(0, len(log), size):
            observed += await other.apply_chunk(log[start : start + size])
            if start <= cut < start + size:
                (tmp_path / "snapshot").mkdir()
                other = await restored(Lab, other, tmp_path / "snapshot")

        assert observed == expected
        assert await state_of(one, tmp_path / "one") == await state_of(other, tmp_path / "other")

    asyncio.run(run())


CHANGES = st.sampled_from(
    ["set", "del", "popitem", "setdefault", "clear", "undo", "commit", "unpin", "convert", "settle"]
)


def next_hundred(value: int, version: int) -> int:
    assert value // 100 == version, "a value was converted twice"
    return value + 100


@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(CHANGES, st.integers(0, 5)), max_size=40))
@example([("convert", 0), ("commit", 0), ("settle", 1), ("set", 1), ("commit", 0)])
def test_a_dict_field_behaves_like_a_dict_and_its_views_stay(
    changes: list[tuple[str, int]],
) -> None:
    real: dict[int, int] = {}
    committed: dict[int, int] = {}
    held = StateDict[int, int](int, int, [])
    views = []
    settling = held.settle()
    version = 0
    for number, (change, key) in enumerate(changes):
        if change == "undo":
            held.restore(None)
            real = dict(committed)
        elif change == "commit":
            held.commit()
            committed = dict(real)
            views.append((held.pin(), dict(real)))
        elif change == "unpin" and views:
            held.unpin(views.pop(0)[0])
        elif change == "convert":
            held.commit()
            convert = partial(next_hundred, version=version)
            real = {key: convert(value) for key, value in real.items()}
            committed = dict(real)
            version += 1
            held.convert(convert, int)
            settling = held.settle()
        elif change == "settle":
            list(islice(settling, 5 * key))
        for mapping in (real, held):
            match change:
                case "set":
                    mapping[key] = 100 * version + number
                case "del":
                    mapping.pop(key, None)
                case "popitem" if mapping:
                    mapping.popitem()
                case "setdefault":
                    mapping.setdefault(key, 100 * version + number)
                case "clear":
                    mapping.clear()
        assert list(held.items()) == list(real.items())
        assert len(held) == len(real)
        for view, expected in views:
            assert list(view.items()) == list(expected.items())
            assert len(view) == len(expected)
            assert [view.get(key) for key in range(6)] == [expected.get(key) for key in range(6)]
    for view, _ in views:
        held.unpin(view)
    list(settling)
    assert list(held.items()) == list(real.items())
    assert type(held._data) is dict, "reading should not take longer for ever"


class Interrupted(dict[str, int]):
    """Has the writer go on right after a value was read."""

    def write(self) -> None:
        pass

    def get(self, key: str, default: Any = None) -> Any:
        value = super().get(key, default)
        write, self.write = self.write, lambda: None  # type: ignore[method-assign]  # once
        write()
        return value


@pytest.mark.parametrize("is_converted", [False, True])
def test_a_value_is_converted_once_while_another_thread_reads_it(is_converted: bool) -> None:
    def settle() -> None:
        list(islice(settling, 100))

    def delete() -> None:
        held.pop("a")
        held.commit()

    held = StateDict[str, int](str, int, [])
    held._data = data = Interrupted(a=1)
    held.convert(partial(next_hundred, version=0), int)
    settling = held.settle()
    if is_converted:
        next(settling)
    view = held.pin()
    data.write = delete if is_converted else settle  # type: ignore[method-assign]

    assert view["a"] == 101


def test_a_view_stays_while_it_is_read() -> None:
    held = StateDict[int, int](int, int, [])
    held.fill(dict.fromkeys(range(100_000), 0))
    seen = []
    for key, value in held.pin().items():
        seen.append((key, value))
        if key % 10_000 == 0:
            held[-key - 1] = held[key + 1] = 1
            if key > 50_000:
                del held[key - 1], held[key + 2]
            held.commit()

    assert seen == [(key, 0) for key in range(100_000)]


async def test_garbage_collection_passes_over_the_state(tmp_path: Path) -> None:
    inventory = Inventory()
    inventory.add("chair", 2)
    inventory.reserve("o1", "chair", 1, MINUTE)
    holds: StateDict[str, Hold] = vars(inventory)["holds"]

    assert not gc.is_tracked(holds["o1"])
    assert not gc.is_tracked(holds._data)


class Planned(Machine):
    ran: list[int]

    @command
    def plan(self, count: int) -> None:
        """Schedule one command that fails, and another one behind many that are cancelled."""
        self.call_later(MINUTE, Planned.note, 0)
        cancelled = [self.call_later(MINUTE, Planned.note, number) for number in range(count)]
        self.call_later(MINUTE, Planned.note, count)
        for timer in cancelled:
            self.cancel(timer)

    @command
    def note(self, number: int) -> int:
        self.ran.append(number)
        return len(self.ran) // number


async def test_timers_are_the_same_on_nodes_that_begin_with_a_snapshot(tmp_path: Path) -> None:
    calls = [encode(["node", "", 1]), Planned.plan.to_bytes((100,), {}), *[b""] * 5]
    log = entries(calls)
    whole = Application(Planned, tmp_path)
    whole.start()
    others = []
    for entry in log:
        for application in (whole, *others):
            await application.apply_chunk([entry])
        (snapshot := tmp_path / f"{entry.index}").mkdir()
        others.append(await restored(Planned, whole, snapshot))
        assert len({repr(one.machine.now) for one in (whole, *others)}) == 1
        assert len({repr(vars(one.machine)["ran"]) for one in (whole, *others)}) == 1

    assert vars(whole.machine)["ran"] == [100]
    assert not whole.machine.timers


# Values


class Mode(Flag):
    READ = auto()
    WRITE = auto()


@attrs.frozen
class Price:
    cents: int = attrs.field(converter=lambda euros: int(euros * 100))


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    count: int
    total: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "total", self.count * 2)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Mode, Mode.READ | Mode.WRITE),
        (Literal[Mode.READ, "none"], Mode.READ),
        (Price, Price(1.5)),
        (tuple[Order, ...], (Order(3),)),
    ],
)
def test_values_come_back_from_snapshots_as_they_were(annotation: Any, value: object) -> None:
    codec = codec_of(annotation, {})

    assert codec.decode(decode_prefix(encode(codec.encode(value)))) == value


def test_containers_have_the_methods_of_pythons_own() -> None:
    class Sample(Machine):
        names: list[str]
        tags: set[str]
        counts: dict[str, int]

        @command
        def change(self, name: str) -> dict[str, list[list[str]]]:
            self.names += [name]
            self.tags |= {name, "b"}
            self.tags.intersection_update("ab")
            self.counts |= {name: 1}
            return {"all": [self.names]}

    machine = Sample()
    first = machine.change("a")
    machine.change("b")
    assert first == {"all": [["a"]]}
    assert machine.names * 2 + ["c"] == [*"ababc"]
    assert (machine.tags.union("c"), machine.counts | {"b": 2}) == ({*"abc"}, {"a": 1, "b": 2})
    for kind, container in (
        (list, machine.names),
        (set, machine.tags),
        (dict, machine.counts),
    ):
        missing = {name for name in {*dir(kind)} - {*dir(container)} if name[0] != "_"}
        assert missing <= {"fromkeys"}


def test_what_a_test_prepares_survives_a_refused_command() -> None:
    machine = Inventory()
    machine.stock["chair"] = 5

    with pytest.raises(OutOfStock):
        machine.reserve("o1", "chair", 9, MINUTE)

    assert machine.stock == {"chair": 5}


def _shop(field: str) -> type[Machine]:
    """Return a machine that stores records, which have one field."""
    record = attrs.make_class("Item", {field: attrs.field(type=str)}, frozen=True)

    class Shop(Machine):
        items: dict[str, record]  # type: ignore[valid-type]  # made above

        @command
        def add(self, item: record) -> None:  # type: ignore[valid-type]  # made above
            self.items[str(item)] = item

    return Shop


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_record_that_was_changed_without_a_new_version_is_told(
    tmp_path: Path, has_snapshot: bool
) -> None:
    old, new = _shop("colour"), _shop("color")
    async with builder(old, tmp_path).build() as node:
        await node.propose(encode([1, "add", [{"colour": "red"}]]))
        with pytest.raises(TypeError, match="Item has no field 'price'; nothing was proposed"):
            await node.propose(encode([1, "add", [{"price": "red"}]]))
        if has_snapshot:
            await node.take_snapshot()

    with pytest.raises(DEngineError, match="Item has no field 'colour'"):
        await builder(new, tmp_path).build().start()

    async with builder(old, tmp_path).build() as node:
        assert await node.count() == 1


# New versions


class Stock(Machine, version=1):
    stock: dict[str, int]
    order: dict[int, str]

    @command
    def put(self, item: str, quantity: int) -> int:
        self.stock[item] = quantity
        self.order[len(self.order)] = item
        return self.stock[item]

    @command
    def drop(self, item: str) -> None:
        self.stock.pop(item, None)

    @command
    def sell(self, item: str) -> None:
        del self.stock[item]


class NewStock(Stock, version=2):
    stock: dict[str, str]  # type: ignore[assignment]  # the new type
    order: dict[int, bytes]  # type: ignore[assignment]  # the new type

    @staticmethod
    def convert_stock(quantity: int) -> str:
        return str(quantity)

    @staticmethod
    def convert_order(item: str) -> bytes:
        return item.encode()

    @query
    def quantity(self, item: str) -> str:
        return self.stock[item]

    @command
    def put(self, item: str, quantity: int) -> str:  # type: ignore[override]  # the new type
        self.stock[item] = f"{quantity}!"
        return self.stock[item]


class LaterStock(NewStock, version=3):
    stock: dict[str, str]

    @staticmethod
    def convert_stock(quantity: str) -> str:
        return f"{quantity}?"


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from(["put", "drop", "upgrade"]), st.integers(0, 60))),
    st.integers(0, 10),
)
def test_a_new_version_is_in_force_at_once(
    tmp_path_factory: pytest.TempPathFactory, changes: list[tuple[str, int]], cut: int
) -> None:
    async def run() -> None:
        tmp_path = tmp_path_factory.mktemp("upgrade")
        calls = [encode(["node", "", 1])]
        calls += [Stock.put.to_bytes((str(n), n), {}) for n in range(50)]
        stock: dict[str, Any] = {str(n): n for n in range(50)}
        expected: list[Any] = []
        version = 1
        for change, n in changes:
            result = None
            if change == "put":
                calls.append(Stock.put.to_bytes((str(n), n), {}))
                stock[str(n)] = result = n if version == 1 else f"{n}!"
            elif change == "drop":
                calls.append(Stock.drop.to_bytes((str(n),), {}))
                stock.pop(str(n), None)
            else:
                new_version = min(version + 1 + n % 2, 3)
                calls.append(encode(["node", "", new_version]))
                for one in range(version + 1, new_version + 1):
                    convert = LaterStock.versions[one].converters["stock"]
                    stock = {key: convert(value) for key, value in stock.items()}
                version = new_version
            expected.append(result)
        log = entries(calls)
        application, other = (Application(LaterStock, tmp_path) for _ in range(2))
        application.start()
        other.start()
        await other.apply_chunk(log)
        await application.apply_chunk(log[:51])

        for number, entry in enumerate(log[51:]):
            if number == cut:
                (tmp_path / "snapshot").mkdir()
                application = await restored(LaterStock, application, tmp_path / "snapshot")
            (result,) = await application.apply_chunk([entry])
            assert result_of(Stock.put, result, LaterStock.versions) == expected[number]

        assert application.machine.version == version
        assert list(vars(application.machine)["stock"].items()) == list(stock.items())
        assert await state_of(application, tmp_path / "1") == await state_of(other, tmp_path / "2")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dengine_sm.application.host._CONVERTED_PER_CHUNK", 20)
        asyncio.run(run())


@pytest.mark.parametrize("converted_per_chunk", [0, 1])
async def test_a_node_stops_when_a_converter_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, converted_per_chunk: int
) -> None:
    class Wrong(Stock, version=2):
        stock: dict[str, str]  # type: ignore[assignment]  # the new type

        @staticmethod
        def convert_stock(quantity: int) -> int:
            return quantity

        @command
        def look(self) -> int:
            return len(self.stock["a"])

    monkeypatch.setattr("dengine_sm.application.host._CONVERTED_PER_CHUNK", converted_per_chunk)
    application = Application(Wrong, tmp_path)
    application.start()
    calls = [encode(["node", "", 1]), Stock.put.to_bytes(("a", 1), {}), encode(["node", "", 2])]
    if not converted_per_chunk:
        calls.append(Wrong.look.to_bytes((), {}))

    with pytest.raises(
        DEngineError, match=r"Wrong\.convert_stock\(1\): TypeError: expected str, observed 1"
    ):
        await application.apply_chunk(entries(calls))


async def test_the_first_command_of_a_machine_has_the_time_of_its_entry(tmp_path: Path) -> None:
    application = Application(Lab, tmp_path)
    application.start()
    calls = [encode(["node", "", 1]), Lab.draw.to_bytes(("a",), {})]

    await application.apply_chunk(EntryBlock(1, 1, [(60_000, 0)] * 2, calls))

    assert vars(application.machine)["seen"]["a"] == datetime(1970, 1, 1, 0, 1, tzinfo=UTC)


async def test_code_without_a_needed_version_stops(tmp_path: Path) -> None:
    async with builder(NewStock, tmp_path).build() as node:
        await node.execute(Stock.put, "a", 1)

    with pytest.raises(DEngineError, match="version 2 of Stock"):
        await builder(Stock, tmp_path).build().start()


async def test_the_node_tells_when_an_old_class_may_go(tmp_path: Path) -> None:
    async with builder(Stock, tmp_path).build() as node:
        await node.execute(Stock.put, "a", 1)
        await node.take_snapshot()

    async with builder(NewStock, tmp_path).build() as node:
        described = []
        for _ in range(3):
            await node.execute(NewStock.put, "a", 1)
            described.append(await node.describe_machine())
            await node.take_snapshot()

    assert described == [
        {"version": 2, "oldest_needed": 1},
        {"version": 2, "oldest_needed": 1},
        {"version": 2, "oldest_needed": 2},
    ]


@attrs.frozen
class Card:
    pin: str


@attrs.frozen
class Words:
    words: tuple[str, ...] = attrs.field(converter=lambda text: tuple(text.split()))


def test_another_name_for_a_command_leaves_the_old_version_alone() -> None:
    class Renamed(Stock, version=2):
        remove = Stock.drop

    calls = [one.to_bytes(("a",), {}) for one in (Stock.drop, Renamed.remove)]

    assert calls == [encode([1, "drop", ["a"]]), encode([2, "remove", ["a"]])]


def bell(version: int) -> Any:
    """Return a class without earlier versions."""

    class Bell(Machine, version=version):
        if version == 1:
            card: Card = Card("1234")
        rings: int = 0
        if version == 2:  # in another order
            card: Card = Card("1234")  # type: ignore[no-redef]  # in one class only

        @command
        def ring(self) -> int:
            self.rings += 1
            return self.rings

        @command
        def plan(self) -> None:
            self.call_later(timedelta(hours=1), Bell.ring)

    return Bell


BELL, BELL_ALONE = bell(1), bell(2)
BELL_WITH_BASE: Any = new_class("Bell", (BELL,), {"version": 2})


async def test_deleting_a_base_changes_neither_calls_nor_state(tmp_path: Path) -> None:
    alone = Application(BELL_ALONE, tmp_path)
    alone.start()
    announcement = alone.settings_command("a") or b""
    observed = []
    for number, machine in enumerate((BELL_WITH_BASE, BELL_ALONE)):
        application = Application(machine, tmp_path)
        application.start()
        calls = [one.to_bytes((), {}) for one in (machine.ring, machine.plan, BELL.ring)]
        results = await application.apply_chunk(entries([announcement, *calls]))
        assert [result.succeeded for result in results] == [True, True, True, False]
        observed.append((calls, [*results], await state_of(application, tmp_path / str(number))))

    assert observed[0] == observed[1]


async def test_timers_and_old_clients_keep_an_old_class_needed(tmp_path: Path) -> None:
    async def needed_after_a_snapshot(node: Node) -> int:
        await node.execute(BELL.ring)
        await node.take_snapshot()
        return int((await node.describe_machine() or {})["oldest_needed"])

    clock, old_call = ManualClock(), BELL.ring.to_bytes((), {})
    async with builder(BELL, tmp_path).build() as node:
        await node.execute(BELL.plan)
    async with builder(BELL_WITH_BASE, tmp_path).build() as node:
        assert [await needed_after_a_snapshot(node) for _ in range(2)] == [1, 1]
    with pytest.raises(DEngineError, match="needs version 1"):
        await builder(BELL_ALONE, tmp_path).build().start()

    async with builder(BELL_WITH_BASE, tmp_path).clock(clock).build() as node:
        clock.advance(3600)
        assert [await needed_after_a_snapshot(node) for _ in range(2)] == [1, 2]
        await node.propose(old_call)
    with pytest.raises(DEngineError, match="lacks version 1"):
        await builder(BELL_ALONE, tmp_path).build().start()

    async with builder(BELL_WITH_BASE, tmp_path).build() as node:
        assert [await needed_after_a_snapshot(node) for _ in range(2)] == [1, 2]
    async with builder(BELL_ALONE, tmp_path).build() as node:
        for call in (old_call, encode([2, "unknown", []]), encode(["node", "", 99])):
            with pytest.raises(TypeError, match="nothing was proposed"):
                await node.propose(call)
        assert await node.execute(BELL_ALONE.ring) == 9


async def test_code_without_a_command_of_the_log_does_not_start(tmp_path: Path) -> None:
    class Bell(Machine):
        rings: int = 0

    async with builder(BELL, tmp_path).build() as node:
        await node.execute(BELL.ring)

    with pytest.raises(DEngineError, match=r"application.py:\d+: Bell has no command 'ring'"):
        await builder(Bell, tmp_path).build().start()


async def test_a_wrong_result_and_a_writing_query_leave_no_trace(tmp_path: Path) -> None:
    class Notes(Machine):
        lines: list[str]
        tags: set[int]
        sizes: dict[str, int]

        @command
        def add(self, line: str) -> str:
            self.lines.append(line)
            self.tags.symmetric_difference_update([3, 1, 2])
            self.sizes[line] = len(line)
            return cast("str", line or None)

        @query
        def spoil(self) -> None:
            self.lines.append("")

        @query
        def show(self) -> str:
            return f"{self.lines} {self.tags} {self.sizes} {[*reversed(self.sizes)]}"

    async with builder(Notes, tmp_path).build() as node:
        await node.execute(Notes.add, "a")
        with pytest.raises(CommandFailed, match="expected str"):
            await node.execute(Notes.add, "")
        with pytest.raises(TypeError, match="a query changed the state"):
            await node.query(Notes.spoil)
        assert await node.query(Notes.show) == "['a'] {3, 1, 2} {'a': 1} ['a']"


def test_a_rejection_with_other_fields_arrives_as_a_plain_one() -> None:
    error = Rejected.decoded("OutOfStock", {"message": "", "more": 0}, globals())

    assert (type(error), str(error)) == (Rejected, "OutOfStock: more=0")


async def test_old_and_new_code_agree_until_the_new_version_is_in_force(tmp_path: Path) -> None:
    calls = [
        encode(["node", "a", 1]),
        encode_command(OpenSession()),
        encode([1, "sell", ["nothing"], 2, 1]),
        Stock.put.to_bytes(("x", 1), {}),
        encode(["node", "b", 2]),
        NewStock.put.to_bytes(("x", 2), {}),
    ]
    observed = []
    for machine in (Stock, NewStock):
        application = Application(machine, tmp_path)
        application.start()
        results = await application.apply_chunk(entries(calls))
        observed.append((list(results), await state_of(application, tmp_path / machine.__name__)))

    assert observed[0] == observed[1]
    assert not observed[0][0][-1].succeeded
    assert __file__.encode() in (observed[0][0][2].value or b"")
    assert __file__.encode() not in observed[0][1], "other nodes have the code elsewhere"


async def test_calls_use_the_version_in_force_whatever_the_caller_has(tmp_path: Path) -> None:
    async with builder(Stock, tmp_path).build() as node:
        assert await node.execute(NewStock.put, "a", 1) == 1  # type: ignore[comparison-overlap]

    async with builder(NewStock, tmp_path).build() as node:
        await node.tick()
        assert await node.execute(Stock.put, "a", 1) == "1!"  # type: ignore[comparison-overlap]
        assert await node.query(NewStock.quantity, "a") == "1!"


async def test_only_a_node_that_is_silent_while_others_speak_is_passed_over(
    tmp_path: Path,
) -> None:
    application = Application(NewStock, tmp_path)
    application.start()
    versions = []
    for index, (minute, node, version) in enumerate(
        [
            (0, "a", 1),
            (0, "b", 1),
            (30, "a", 2),  # the log's servers were down
            (31, "b", 1),
            *((minute, "a", 2) for minute in range(31, 36)),
        ],
        1,
    ):
        entry = Entry(index, 1, 0, minute * 60_000, encode(["node", node, version]))
        await application.apply_chunk([entry])
        versions.append(application.machine.version)

    assert versions == [1, 1, 1, 1, 1, 1, 1, 1, 2]


# Mistakes that are refused


def define(annotation: Any, base: type[Machine] = Machine, **body: Any) -> Callable[[], object]:
    names = {"__annotations__": {"field": annotation}, "__module__": __name__, **body}
    return lambda: new_class("Sample", (base,), {"version": 3}, lambda body: body.update(names))


class Old(Machine):
    field: dict[str, int]


class OldList(Machine):
    field: list[int]


class Mixin:
    go = command(lambda machine: None)


class Zone(tzinfo):
    """Has rules, as those of `zoneinfo`."""

    def utcoffset(self, _: datetime | None) -> timedelta:
        return timedelta(hours=1)


NOON = datetime(2026, 3, 28, 12, tzinfo=Zone())


def drop(machine: Machine, item: str, why: str) -> None:
    """Has one more argument than `Stock.drop`."""


async def wait(machine: Machine) -> None:
    """Cannot be a command."""


@attrs.define
class Mutable:
    x: int


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (define(dict[str, list[int]]), "Sample.field: list.* cannot be stored"),
        (define(dict[str, Mutable]), "Sample.field: Mutable cannot be stored"),
        (define(dict[str, Any]), "Sample.field: .*Any cannot be stored"),
        (define(int), "Sample.field: expected a default"),
        (define(dict[str, int], field={}), "Sample.field: expected no default: it begins empty"),
        (define(int, field="3"), "Sample.field: expected int, observed '3'"),
        (define(int, field=3, now=3), "Sample: Machine uses the name 'now' itself"),
        (define(int, field=3, cache={}), "Sample.cache: expected a type, or ClassVar"),
        (define(dict[str, str], Old), "expected a static method convert_field"),
        (define(dict[int, int], Old, convert_field=int), "Sample.field: only its values are conv"),
        (define(set[int], OldList, convert_field=int), "Sample.field: only its values are conv"),
        (define(int, __annotations__={"timers": dict[str, int]}), "uses the name 'timers' itself"),
        (define(int, Stock, field=0, drop=drop), "Sample.drop: expected @command"),
        (define(int, Stock, field=0, drop=command(drop)), "earlier arguments: missing .* 'why'"),
        (
            define(int, NewStock, __annotations__={"stock": dict[str, str]}),
            "expected a static method convert_stock",
        ),
        (define(tuple[int, int], field=[1, 2]), "Sample.field: expected tuple"),
        (define(Words, field=Words("a b")), "Sample.field: .* could not be read again"),
        (lambda: codec_of(list[str], {}, in_call=True).decode({"a"}), "expected list"),
        (lambda: new_class("Sample", (Old,)), r"expected version=2 or more"),
        (lambda: new_class("Sample", (Old, OldList), {"version": 2}), "expected one Machine among"),
        (
            lambda: new_class("Sample", (Mixin, Machine)),
            r"Mixin.go: expected a class that is a Mac",
        ),
        (lambda: type("No", (Rejected,), {"__init__": None}), "expected annotated fields, not"),
        (lambda: Lab().seen.update(a=NOON), "with a fixed offset"),
        (lambda: command(wait).read_types({}), "not async def"),
        (lambda: setattr(Inventory(), "cache", {}), "Inventory declares no field 'cache'"),
        (lambda: setattr(Inventory(), "stock", {}), "stock is a dict: change its items"),
        (lambda: Inventory().stock.update(a=[1]), r"expected int, observed \[1\]"),
        (
            lambda: Inventory.add.to_bytes(("a", "3"), {}),
            "add: quantity: expected int, observed '3'",
        ),
        (lambda: Inventory.add.to_bytes((), {}), "missing a required argument: 'item'"),
    ],
)
def test_mistakes_are_told_with_their_place(mistake: Callable[[], object], message: str) -> None:
    with pytest.raises((TypeError, AttributeError), match=message):
        mistake()


def test_a_query_that_writes_is_refused() -> None:
    class Sample(Machine):
        total: int = 0

        @query
        def look(self) -> int:
            self.total += 1
            return self.total

    machine = Sample()

    with pytest.raises(TypeError, match="a query changed the state"):
        machine.look()

    assert machine.total == 0


def test_times_are_those_of_the_log() -> None:
    assert Inventory().now == datetime(1970, 1, 1, tzinfo=UTC)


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
        (str | None, "null", "null"),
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
