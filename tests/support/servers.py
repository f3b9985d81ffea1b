"""Engines and a custom machine on a database server that can go back in time.

This module is also the plugin with the backends `pinning`, `overlaying` and `trusted`. It uses only
names that release 0.12.0 has, so that this release can run it too.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Protocol

import attrs
from sortedcontainers import SortedDict

from dengine_sm import (
    ApplyResult,
    Backend,
    BaseStateMachine,
    CorruptionError,
    LogId,
    Machine,
    NodeConfig,
    NotRunningError,
    Outcome,
    QueryError,
    Rejected,
    Survives,
    command,
    hookimpl,
    in_thread,
    query,
)
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Engine, KeyValueOptions, key_value_backend, state_id
from dengine_sm.snapshots import checksum_of

Row = tuple[bytes, bytes]
PAGE_ROWS = 16


class Server(Protocol):
    """A client of a server with ordered tables."""

    def read(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]: ...

    def page(self, table: str, start: bytes, stop: bytes | None) -> list[Row]: ...

    def write(self, table: str, rows: Mapping[bytes, bytes | None]) -> None: ...

    def drop(self, table: str) -> None: ...


SERVERS: dict[str, Server] = {}
"""The servers of the running test, by the name that a node's options give."""


def _within(key: bytes, start: bytes, stop: bytes | None) -> bool:
    return start <= key and (stop is None or key < stop)


class FakeServer:
    """Keeps all its earlier states, and can run a function just before any one of its calls.

    A call that a client library repeats after a restart is a call just after that restart.
    """

    def __init__(self) -> None:
        self.states: list[dict[str, dict[bytes, bytes]]] = [{}]
        self.calls = 0
        self.planned: dict[int, Callable[[], None]] = {}
        self.after_write: Callable[[], None] = lambda: None
        self.lock = threading.RLock()

    def plan(self, calls_before: int, action: Callable[[], None]) -> None:
        with self.lock:
            self.planned[self.calls + calls_before] = action

    def go_back(self, writes: int = 1) -> None:
        with self.lock:
            del self.states[max(1, len(self.states) - writes) :]

    @contextmanager
    def call(self, table: str) -> Iterator[dict[bytes, bytes]]:
        with self.lock:
            action = self.planned.pop(self.calls, None)
            self.calls += 1
            if action is not None:
                action()
            yield self.states[-1].get(table, {})

    def read(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]:
        with self.call(table) as rows:
            return [*map(rows.get, keys)]

    def page(self, table: str, start: bytes, stop: bytes | None) -> list[Row]:
        with self.call(table) as rows:
            return sorted(row for row in rows.items() if _within(row[0], start, stop))[:PAGE_ROWS]

    def write(self, table: str, rows: Mapping[bytes, bytes | None]) -> None:
        with self.call(table) as stored:
            self.store(table, {**stored, **rows})

    def store(self, table: str, rows: Mapping[bytes, bytes | None]) -> None:
        kept = {key: value for key, value in rows.items() if value is not None}
        self.states.append({**self.states[-1], table: kept})
        self.after_write()

    def drop(self, table: str) -> None:
        with self.call(table):
            for state in self.states:  # no write, so that going back always hits a state in use
                state.pop(table, None)


@attrs.frozen
class Options(KeyValueOptions):
    server: str = "test"


class OverlayView:
    """Reads the live server, and keeps the old values of changed rows, as `View` describes."""

    def __init__(self, engine: OverlayingEngine) -> None:
        self._engine = engine
        self.old = SortedDict()

    def get(self, key: bytes) -> bytes | None:
        with self._engine.lock:
            return self.old[key] if key in self.old else self._engine.get(key)

    def scan(self, start: bytes | None, stop: bytes | None) -> Iterator[Row]:
        engine = self._engine
        while start is not None:
            with engine.lock:
                live = engine.server.page(engine.table, start, stop)
                following = live[-1][0] + b"\0" if len(live) == PAGE_ROWS else None
                changed = self.old.irange(start, following or stop, (True, False))
                page = dict(live) | {key: self.old[key] for key in changed}

            yield from sorted(row for row in page.items() if row[1] is not None)
            start = following

    def close(self) -> None:
        with self._engine.lock:
            self._engine.views.discard(self)


class OverlayingEngine(Engine):
    """An engine for a server without read snapshots, such as Valkey."""

    def __init__(self, directory: Path, options: Options) -> None:
        self._directory = directory
        self._options = options
        self.lock = threading.RLock()
        self.views: set[OverlayView] = set()

    def open(self) -> None:
        self.server = SERVERS[self._options.server]
        self.table = state_id(self._directory)

    def close(self) -> None:
        pass

    def destroy_state(self) -> None:
        self.open()
        self.server.drop(self.table)

    def get(self, key: bytes) -> bytes | None:
        return self.get_many([key])[0]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        with self.lock:
            return self.server.read(self.table, keys) if keys else []

    def view(self) -> OverlayView:
        with self.lock:
            self.views.add(view := OverlayView(self))
            return view

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        with self.lock:
            if views := [*self.views]:
                for key, value in zip(rows, self.get_many([*rows]), strict=True):
                    for view in views:
                        view.old.setdefault(key, value)
            self.server.write(self.table, rows)


class TrustedEngine(OverlayingEngine):
    """Gets no catalog, which would notice some lost rows by itself."""

    has_checksums = True


class PinnedView:
    def __init__(self, rows: dict[bytes, bytes]) -> None:
        self.get = rows.get
        self._rows = rows

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[Row]:
        return iter(sorted(row for row in self._rows.items() if _within(row[0], start, stop)))

    def close(self) -> None:
        pass


class PinningEngine(OverlayingEngine):
    """An engine for a `FakeServer`, whose views never change, as with PostgreSQL."""

    def view(self) -> PinnedView:
        with self.server.call(self.table) as rows:
            return PinnedView(rows)

    def open_shared_reader(self) -> PinningEngine:
        reader = PinningEngine(self._directory, self._options)
        reader.open()
        return reader


ENGINES = {"pinning": PinningEngine, "overlaying": OverlayingEngine, "trusted": TrustedEngine}


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    return [
        key_value_backend(name, engine, survives=Survives.KILL, options=Options, contract_version=2)
        for name, engine in ENGINES.items()
    ]


def register(site: Path) -> Path:
    """Make this module a plugin for each process that has the returned folder on its path."""
    info = site / "test_servers-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: test_servers\nVersion: 1\n")
    points = "".join(f"{name} = support.servers\n" for name in ENGINES)
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{points}")
    return site


def config_on(backend: str, data_dir: Path) -> NodeConfig:
    return NodeConfig(NodeSection(data_dir=data_dir), StateMachineSection(backend))


# Each machine below stores the latest three of the numbers 1, 2, 3 and so on, in three slots. So a
# lost write leaves an older value in an existing row, which no checksum or count reveals.


def slots_after(number: int) -> dict[int, int]:
    return {one % 3: one for one in islice(range(number, 0, -1), 3)}


class Ring(Machine):
    slots: dict[int, int]

    @command
    def add(self, number: int) -> None:
        if self.slots.get((number - 1) % 3, 0) != number - 1:
            raise Rejected("a number is missing")
        self.slots[number % 3] = number

    @query
    def all(self) -> dict[int, int]:
        return dict(self.slots)

    @query
    def slot_of(self, number: int) -> int:
        if self.slots.get(number % 3) != number:
            raise Rejected("the number is missing")
        return number % 3


class CustomRing(BaseStateMachine):
    """Keeps its slots and its log id on the `FakeServer`, as the engine guide asks."""

    snapshot_format = "ring/1"
    survives = Survives.KILL
    compares = True
    """Whether `apply_chunk` compares the stored log id with its chunk."""
    _table: str | None = None

    def start(self) -> None:
        self._table = state_id(self.directory)

    def stop(self) -> None:
        self._table = None

    def destroy_state(self) -> None:
        SERVERS["test"].drop(state_id(self.directory))

    @contextmanager
    def _transaction(self) -> Iterator[dict[bytes, bytes]]:
        if self._table is None:
            raise NotRunningError("the machine is stopped")
        with SERVERS["test"].call(self._table) as rows:
            yield {**rows}

    def _commit(self, rows: dict[bytes, bytes], applied: LogId) -> None:
        SERVERS["test"].store(self._table, rows | {b"id": b"%d %d" % (applied.term, applied.index)})

    def _slots(self) -> dict[str, int]:
        with self._transaction() as rows:
            return {key.decode(): int(rows[key]) for key in sorted(rows) if key != b"id"}

    def last_applied(self) -> LogId:
        with self._transaction() as rows:
            return _id_in(rows)

    async def apply_chunk(self, chunk):
        with self._transaction() as rows:
            if self.compares and _id_in(rows).index + 1 != chunk[0].index:
                raise CorruptionError(f"the database has gone back to {_id_in(rows)}")
            for entry in chunk:
                if entry.data.isdigit() and len(entry.data) < 10:
                    rows[b"%d" % (int(entry.data) % 3)] = entry.data
            self._commit(rows, chunk[-1].log_id)
        return [ApplyResult(entry.index, Outcome.APPLIED) for entry in chunk]

    def get(self, key: bytes) -> bytes | None:
        with self._transaction() as rows:
            return None if key == b"id" else rows.get(key)

    def len(self) -> int:
        return len(self._slots())

    def handle_query(self, query: bytes) -> bytes:
        """Return all slots; a query with a number fails unless a slot has that number."""
        slots = self._slots()
        if query and query not in [b"%d" % number for number in slots.values()]:
            raise QueryError("the number is missing")
        return json.dumps(slots).encode()

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        await in_thread((new_snapshot_dir / "slots").write_text, json.dumps(self._slots()))
        return await in_thread(checksum_of, new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        slots = json.loads((snapshot_path / "slots").read_text())
        with self._transaction():
            rows = {key.encode(): b"%d" % number for key, number in slots.items()}
            self._commit(rows, metadata.last_included)


def _id_in(rows: dict[bytes, bytes]) -> LogId:
    return LogId(*map(int, rows.get(b"id", b"0 0").split()))
