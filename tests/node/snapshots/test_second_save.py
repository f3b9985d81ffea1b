"""The test of a snapshot saves the loaded state again, unless that is the saved one."""

import json
import pickle
import sqlite3
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta, tzinfo
from functools import cached_property

import attrs
import pytest
from support.wallets import node_of

from dengine_sm import SnapshotError

NO_EFFECT = "load has no effect"
LARGE = 5000


class Rows:
    snapshot_format = "rows/1"

    def __init__(self):
        self._rows = {}

    def apply(self, command):
        self._rows.update((str(number), {"number": number}) for number in range(int(command)))

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(json.dumps(self._rows))

    def load(self, path):
        self._rows = json.loads(path.read_text())


@dataclass
class Row:
    number: int


class PickledObjects(Rows):
    def apply(self, command):
        self._rows = {number: Row(number) for number in range(int(command))}

    def save(self, path):
        path.write_bytes(pickle.dumps(self._rows))

    def load(self, path):
        self._rows = pickle.loads(path.read_bytes())


class Reproducible(Rows):
    has_reproducible_snapshots = True


class LoadsOnlyItsCount(Rows):
    """A public attribute comes back, although all that `save` writes is lost."""

    count = 0

    def apply(self, command):
        super().apply(command)
        self.count = len(self._rows)

    def load(self, path):
        self.count = len(json.loads(path.read_text()))


class LosesCells(LoadsOnlyItsCount):
    """The lost attribute keeps its size and its types."""

    def __init__(self):
        self._rows = [0] * LARGE

    def apply(self, command):
        self._rows[-1] = 1
        self.count = LARGE


class LosesDatabase(LoadsOnlyItsCount):
    def __init__(self):
        self._db = sqlite3.connect(":memory:")
        self._db.execute("CREATE TABLE rows (command)")

    def apply(self, command):
        self._db.execute("INSERT INTO rows VALUES (1)")
        self.count = 1

    def save(self, path):
        path.write_text(json.dumps(self._db.execute("SELECT * FROM rows").fetchall()))


class LosesFile(LoadsOnlyItsCount):
    def __init__(self, directory):
        self._file = str(directory / "rows")
        self._write("[]")

    def _write(self, text):
        with open(self._file, "w") as file:
            file.write(text)

    def apply(self, command):
        self._write("[1]")
        self.count = 1

    def save(self, path):
        with open(self._file) as file:
            path.write_text(file.read())


class CannotSaveWhatItLoads(Rows):
    """Only the last row is an object, which loads as a dict."""

    def apply(self, command):
        self._rows = {str(number): None for number in range(int(command))} | {"last": Row(1)}

    def save(self, path):
        path.write_text(json.dumps({key: row and asdict(row) for key, row in self._rows.items()}))


class LoadsOneNestedValueAsList(Rows):
    def apply(self, command):
        self._rows = {str(number): {"tags": None} for number in range(int(command))}
        self._rows["last"] = {"tags": {"new"}}

    def save(self, path):
        rows = self._rows.items()
        tags = {key: {"tags": row["tags"] and [*row["tags"] - {""}]} for key, row in rows}
        path.write_text(json.dumps(tags))


class LosesOneField(Rows):
    def load(self, path):
        super().load(path)
        if self._rows:
            [*self._rows.values()][-1].clear()

    def save(self, path):
        rows = self._rows.items()
        path.write_text(json.dumps({key: {"number": row["number"]} for key, row in rows}))


class Slotted:
    __slots__ = ("_size", "number")


class LosesOneSlot(PickledObjects):
    def apply(self, command):
        self._rows = [Slotted() for _ in range(int(command))]
        self._rows[-1].number = self._rows[-1]._size = 1

    def save(self, path):
        assert all(row._size for row in self._rows if hasattr(row, "number"))
        super().save(path)

    def load(self, path):
        super().load(path)
        if self._rows:
            del self._rows[-1]._size


class LosesPrivateValues(Rows):
    """The lost values keep their number and their types."""

    def apply(self, command):
        self._rows = {str(number): number for number in range(int(command))}
        self._names = [*self._rows]

    def save(self, path):
        names = getattr(self, "_names", [])
        path.write_text(json.dumps({name: self._rows[name] for name in names}))

    def load(self, path):
        super().load(path)
        self._names = [""] * len(self._rows)


class LosesTimeZone(Rows):
    """The loaded time is equal to the saved one."""

    def apply(self, command):
        self._rows = {"time": datetime(2020, 1, 1, tzinfo=Zone())}

    def save(self, path):
        rows = self._rows.items()
        path.write_text(json.dumps({key: [str(time), time.tzinfo.key] for key, time in rows}))

    def load(self, path):
        rows = json.loads(path.read_text()).items()
        self._rows = {key: datetime.fromisoformat(text) for key, (text, _) in rows}


class Zone(tzinfo):
    key = "zone"

    def utcoffset(self, time):
        return timedelta(0)


class Cyclic(PickledObjects):
    def apply(self, command):
        self._rows.update(dict.fromkeys(range(int(command)), self._rows))


async def saves_and_problem(machine, directory, rows):
    saves = []

    class Counted(machine):
        def save(self, path):
            saves.append(path)
            super().save(path)

    async with node_of(Counted, directory) as node:
        await node.propose(b"%d" % rows)
        saves.clear()
        with suppress(SnapshotError):
            await node.take_snapshot()
        return len(saves), node.status().snapshot_problem


@pytest.mark.parametrize("rows", [3, LARGE])
@pytest.mark.parametrize(
    ("machine", "saves"), [(Rows, 1), (PickledObjects, 1), (Reproducible, 2), (Cyclic, 2)]
)
async def test_a_state_that_has_come_back_is_saved_once(tmp_path, machine, saves, rows):
    assert await saves_and_problem(machine, tmp_path, rows) == (saves, "")


@pytest.mark.parametrize("rows", [3, LARGE])
@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (LoadsOnlyItsCount, NO_EFFECT),
        (LosesCells, NO_EFFECT),
        (LosesDatabase, NO_EFFECT),
        (LosesFile, NO_EFFECT),
        (CannotSaveWhatItLoads, "save raised TypeError"),
        (LoadsOneNestedValueAsList, "save raised TypeError"),
        (LosesOneField, "save raised KeyError"),
        (LosesOneSlot, "save raised AttributeError"),
        (LosesPrivateValues, "save raised KeyError"),
        (LosesTimeZone, "save raised AttributeError"),
    ],
)
async def test_what_only_a_second_save_shows_is_noticed(tmp_path, machine, expected, rows):
    _, problem = await saves_and_problem(machine, tmp_path, rows)

    assert expected in problem


async def test_the_test_keeps_no_value_of_the_state_alive(tmp_path):
    value = bytes(range(100))

    class Holds(PickledObjects):
        def apply(self, command):
            self._rows = [value] if command == b"add" else []

    async with node_of(Holds, tmp_path) as node:
        references = sys.getrefcount(value)
        await node.propose(b"add")
        await node.take_snapshot()
        await node.propose(b"delete")

        assert sys.getrefcount(value) == references


async def test_the_test_computes_no_cached_property(tmp_path):
    computed = []

    @attrs.define
    class Order:
        number: int

        @cached_property
        def total(self):
            computed.append(self.number)

    class Orders(Rows):
        def apply(self, command):
            self._rows = [Order(1)]

        def save(self, path):
            path.write_text(json.dumps([order.number for order in self._rows]))

        def load(self, path):
            self._rows = [*map(Order, json.loads(path.read_text()))]

    _, problem = await saves_and_problem(Orders, tmp_path, 1)

    assert (problem, computed) == ("", [])
