"""The loader checks all that a node is given, and a machine of twenty methods is enough."""

from __future__ import annotations

import asyncio
import functools
import json
import threading
import zlib
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from urllib.request import urlopen

import pytest
from conformance.plugins.broken_engines import SharesAStaleState
from conformance.plugins.engines import OnDisk
from conformance.plugins.stores import SqliteStore
from support.nodes import JournalEngine
from support.polling import until_async
from support.twenty_methods import Plain

from dengine_sm import (
    Backend,
    BaseStateMachine,
    ClientError,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    PluginError,
    StateMachine,
    Survives,
)
from dengine_sm._base.signatures import methods_of
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection
from dengine_sm.contract import SupportsScan
from dengine_sm.kv import KeyValueStateMachine
from dengine_sm.log._embedded.writer import FileLog, FileLogOptions
from dengine_sm.log.shared import SharedLog
from dengine_sm.plugins._loader import trial_run
from dengine_sm.plugins._loader.load import backend_source
from dengine_sm.plugins._loader.trial_run import check_machine
from dengine_sm.server import NodeServer
from dengine_sm.storage._model import MismatchError, ModelledEngine


class Without:
    """Forwards to an object, but for one name."""

    def __init__(self, inner: object, missing: str) -> None:
        self._inner, self._missing = inner, missing

    def __getattr__(self, name: str) -> Any:
        if name == self._missing:
            raise AttributeError(name)
        return getattr(self._inner, name)


@pytest.fixture
def builder(tmp_path: Path) -> NodeBuilder:
    return NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "node")))


def test_isinstance_recognizes_a_machine(tmp_path: Path) -> None:
    assert isinstance(Plain(tmp_path), StateMachine)
    assert not isinstance(BaseStateMachine(tmp_path), StateMachine)


@pytest.mark.parametrize("missing", methods_of(StateMachine))
def test_an_instance_that_lacks_a_method_is_refused(builder, tmp_path, missing) -> None:
    with pytest.raises(PluginError) as caught:
        builder.state_machine(Without(Plain(tmp_path), missing)).build()

    assert [f"{missing}: missing"] == list(caught.value.findings)


def test_an_instance_is_checked_without_calling_it(builder, tmp_path) -> None:
    machine, calls = Plain(tmp_path), []
    for name in methods_of(StateMachine):
        decorate = functools.wraps(getattr(machine, name))
        setattr(machine, name, decorate(lambda *_, name=name: calls.append(name)))

    builder.state_machine(machine).build()

    assert calls == []


@pytest.mark.parametrize("missing", ["is_shared", "append", "follow", "purge"])
def test_a_log_that_lacks_a_member_is_refused(builder, tmp_path, missing) -> None:
    log = Without(FileLog(tmp_path / "log", FileLogOptions()), missing)

    with pytest.raises(PluginError, match=f"commit log 'Without' .* 1 place:\n  - {missing}: miss"):
        builder.commit_log(log).build()


async def test_attributes_of_a_log_are_checked_once_it_is_open(builder, tmp_path) -> None:
    log = Without(FileLog(tmp_path / "log", FileLogOptions()), "max_bytes")
    node = builder.commit_log(log).build()

    with pytest.raises(PluginError, match="max_bytes: missing"):
        await node.start()


def test_all_findings_of_a_store_are_named(builder, tmp_path) -> None:
    class Store(SqliteStore):
        trim = None

        def tail(self, after): ...

        async def append(self, data): ...

    store = Store(tmp_path / "log.db")
    del store.name

    with pytest.raises(PluginError) as raised:
        builder.commit_log(SharedLog(tmp_path / "log", store)).build()

    assert list(raised.value.findings) == [
        "store.append: expected (key, kind, data, after), observed (data)",
        "store.tail: expected async def",
        "store.trim: missing",
        "store.name: missing",
    ]


async def test_limits_of_a_store_are_checked_once_it_is_open(builder, tmp_path) -> None:
    store = SqliteStore(tmp_path / "log.db")
    store.max_record_bytes, store.max_bytes = 1000, "1 GB"
    node = builder.commit_log(SharedLog(tmp_path / "log", store)).build()

    with pytest.raises(PluginError) as raised:
        await node.start()

    assert list(raised.value.findings) == [
        "store.max_record_bytes: expected an int of at least 32768, observed 1000",
        "store.max_bytes: expected at least 32768, or math.inf, observed str",
    ]


def test_a_declared_capability_must_fit(builder) -> None:
    class Scanning(Plain, SupportsScan):
        def scan_prefix(self, prefix): ...

    with pytest.raises(PluginError, match=r"scan_prefix: expected \(prefix, \*, limit, start_a"):
        builder.state_machine(Scanning).build()


def test_a_later_contract_loads_a_plugin_that_declares_no_version(monkeypatch) -> None:
    monkeypatch.setattr("dengine_sm.plugins._loader.load.CONTRACT_VERSION", 3)

    assert Backend("plain", Plain).contract_version == 2
    assert backend_source("file").name == "file"


async def test_unrelated_attributes_do_not_disturb(builder, caplog) -> None:
    class Busy(Plain):
        storage_engine = "innodb"
        times = 3

        def users(self):
            return ["ann"]

        def get_many(self):
            raise AssertionError

        def destroy(self):
            raise AssertionError

        @property
        def events(self):
            raise NotRunningError("stopped")

    node = builder.state_machine(Busy).build()
    async with node, NodeServer(node) as server, Client(server.address) as client:
        assert await client.get_many([b"a", b"b"]) == [b"0", b"0"]
    assert "get_many: expected (keys), observed ()" in caplog.text


async def test_twenty_methods_serve_the_clients(builder) -> None:
    def blocking(address: str) -> Any:
        for page in ("", "metrics", "readyz"):
            urlopen(f"http://{address}/{page}").close()
        with BlockingClient(address) as client:
            return client.get_many([b"a", b"b"]), json.dumps(client.status())

    async with builder.state_machine(Plain).build() as node, NodeServer(node) as server:
        async with Client(server.address) as client:
            with pytest.raises(ClientError, match="has no key-value commands"):
                await client.put(b"a", b"")
            reads = map(client.get, [b"a", b"bad", b"b"])
            first, bad, last = await asyncio.gather(*reads, return_exceptions=True)
            assert [piece async for piece in client.backup()]
        values, _ = await asyncio.to_thread(blocking, server.address)

    assert [b"1", b"1"] == [first, last] == values
    assert "not a key" in str(bad)


async def test_several_keys_are_read_between_two_chunks(builder) -> None:
    reading, proposed = threading.Event(), threading.Event()

    class Pausing(Plain):
        def get(self, key):
            if key == b"pause":
                reading.set()
                proposed.wait()
            return super().get(key)

    async with builder.state_machine(Pausing).build() as node:
        read = asyncio.create_task(node.read_many([b"a", b"pause"]))
        await asyncio.to_thread(reading.wait, 20)
        write = node.submit(b"x")
        await until_async(lambda: node.status().commit_index)
        await asyncio.wait([write], timeout=0.05)  # lets a wrong node apply it
        proposed.set()

        assert await read in ([b"0", b"0"], [b"1", b"1"])
        await write


async def test_settings_are_asked_for_repeatedly(builder, monkeypatch) -> None:
    monkeypatch.setattr("dengine_sm.node._start.steps._SETTINGS_S", 0.001)
    asked = asyncio.Queue()

    class WithSettings(Plain):
        def settings_command(self, node):
            asked.put_nowait(node)

    async with builder.state_machine(WithSettings).build(), asyncio.timeout(20):
        for _ in range(5):
            await asked.get()


class OneTable(JournalEngine):
    """Ignores its directory, as an engine with a fixed table name does."""

    table: ClassVar[Path]

    def __init__(self, _: Path) -> None:
        super().__init__(self.table)


@pytest.mark.parametrize("rows", [{}, {b"a": b"real"}])
def test_a_shared_table_is_refused_and_left_as_it_was(tmp_path, monkeypatch, rows) -> None:
    monkeypatch.setattr(OneTable, "table", tmp_path, raising=False)
    (engine := OneTable(tmp_path)).open()
    engine.write(rows)
    engine.close()

    with pytest.raises(PluginError, match="in a new directory: expected no rows"):
        check_machine("one", lambda path: KeyValueStateMachine(path, OneTable(path)), Survives.KILL)

    engine.open()
    assert rows == dict(engine.view().scan(b"", None))
    engine.close()


def test_a_key_limit_behind_compression_is_found() -> None:
    class Compressing(JournalEngine):
        def write(self, rows):
            if any(len(zlib.compress(key)) > 2700 for key in rows):
                raise ValueError("too long for the index")
            super().write(rows)

    with pytest.raises(PluginError, match=r"max_key_bytes.*too long for the index"):
        check_machine("mine", lambda at: KeyValueStateMachine(at, Compressing(at)), Survives.KILL)


def test_a_node_accepts_other_buffers_that_the_kit_refuses(tmp_path) -> None:
    class Buffers(JournalEngine):
        def get_many(self, keys):
            return [value and bytearray(value) for value in super().get_many(keys)]

    check_machine("mine", lambda at: KeyValueStateMachine(at, Buffers(at)), Survives.KILL)

    with closing(ModelledEngine(lambda: Buffers(tmp_path))) as engine:
        engine.open()
        engine.write({b"a": b"1"})
        with pytest.raises(MismatchError, match="bytearray"):
            engine.get_many([b"a"])


class SharesWithAnArgument(OnDisk):
    def open_shared_reader(self, mode): ...


class SharesWithoutClose(OnDisk):
    def open_shared_reader(self):
        return SimpleNamespace(view=lambda: None)


@pytest.mark.parametrize(
    ("engine", "finding"),
    [
        (SharesWithAnArgument, r"open_shared_reader: expected \(\), observed \(mode\)"),
        (SharesWithoutClose, "close: missing"),
        (SharesAStaleState, r"get\(b'a'\) of a shared reader: expected b'shared', observed b'ch"),
    ],
)
def test_a_broken_shared_reader_is_refused(engine, finding) -> None:
    with pytest.raises(PluginError, match=finding):
        check_machine("mine", lambda at: KeyValueStateMachine(at, engine(at)), Survives.KILL)


def test_a_refused_machine_is_stopped_and_destroyed() -> None:
    stored = set()

    class Remote(Plain):
        def start(self):
            stored.add(self.directory)
            super().start()

        def destroy_state(self):
            stored.discard(self.directory)

        async def apply_snapshot_from_file(self, metadata, path):
            raise ValueError("no")

    with pytest.raises(PluginError, match="ValueError: no"):
        check_machine("remote", Remote, Survives.NOTHING)

    assert stored == set()


def test_the_time_limit_applies_to_each_call(monkeypatch) -> None:
    """The limit expires after every read of the engine; no clock is involved."""
    turn, answered = threading.Semaphore(0), threading.Semaphore(0)
    reads = []

    class Slow(JournalEngine):
        def get(self, key):
            if key == b"absent":
                answered.release()
                turn.acquire()
            reads.append(key)
            return super().get(key)

    class Thread(threading.Thread):
        def join(self, timeout=None):
            # Let exactly one blocked read go on, and return when the next one has blocked.
            if self.is_blocked():
                turn.release()
            if self.is_blocked():
                answered.release()

        def is_blocked(self):
            while self.is_alive():
                if answered.acquire(timeout=0.01):
                    return True
            return False

    monkeypatch.setattr(trial_run, "threading", SimpleNamespace(Thread=Thread))

    check_machine("slow", lambda path: KeyValueStateMachine(path, Slow(path)), Survives.KILL)

    assert len(reads) < 200


def test_a_call_that_hangs_is_named(monkeypatch) -> None:
    monkeypatch.setattr(trial_run, "_TIMEOUT_S", 0.05)
    hangs, released, threads = threading.Event(), threading.Event(), []

    class Hanging(Plain):
        def start(self):
            hangs.set()
            released.wait()

    class Thread(threading.Thread):
        def start(self):
            threads.append(self)
            super().start()
            assert hangs.wait(60)  # the short limit is only for the call that hangs

    monkeypatch.setattr(trial_run, "threading", SimpleNamespace(Thread=Thread))

    with pytest.raises(PluginError, match=r"starting: still busy(?!.*forked)"):
        check_machine("hanging", Hanging, Survives.NOTHING)
    released.set()
    for thread in threads:
        thread.join()  # the rest of the check must not run during the next test
