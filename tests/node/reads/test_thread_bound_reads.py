"""A read runs on the event loop only if it works in no other thread."""

import math
import sqlite3
import threading

import pytest
from support.twenty_methods import Plain

from dengine_sm import CorruptionError, NodeBuilder, NodeConfig
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.node._reads import reads as _reads
from dengine_sm.server import NodeServer


@pytest.fixture(autouse=True)
def _every_failure_is_quick(monkeypatch):
    monkeypatch.setattr(_reads, "_AT_ONCE_S", math.inf)


@pytest.fixture
def builder(tmp_path):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "node")))


class OnSqlite(Plain):
    async def start(self):
        super().start()
        self.db, self.local = sqlite3.connect(":memory:"), threading.local()
        self.local.db = self.db

    async def stop(self):
        super().stop()
        self.db.close()

    def get(self, key):
        return self.db.execute("SELECT ?", [key]).fetchone()[0]


class ReportsDamage(OnSqlite):
    def get(self, key):
        try:
            return super().get(key)
        except sqlite3.DatabaseError as exc:
            raise CorruptionError("damaged") from exc


class ThreadLocal(OnSqlite):
    def get(self, key):
        return self.local.db and key


@pytest.mark.parametrize("machine", [OnSqlite, ReportsDamage, ThreadLocal])
async def test_a_get_may_be_bound_to_its_thread(builder, machine, caplog):
    node = builder.state_machine(machine).build()
    async with node, NodeServer(node) as server, Client(server.address) as client:
        assert [await client.get(b"a"), await node.read(b"b")] == [b"a", b"b"]
        assert caplog.text.count("fails in other threads") == 1
        assert await client.get_many([b"a", b"b"]) == [b"a", b"b"]


def failing(times, on_loop):
    class Failing(Plain):
        def get(self, key):
            on_loop.append(threading.current_thread() is threading.main_thread())
            if len(on_loop) <= times:
                raise TimeoutError
            return key

    return Failing


@pytest.mark.parametrize(("times", "at_once_s"), [(1, math.inf), (9, 0)], ids=["passing", "slow"])
async def test_a_failure_brings_no_get_to_the_loop(builder, monkeypatch, times, at_once_s):
    monkeypatch.setattr(_reads, "_AT_ONCE_S", at_once_s)

    async with builder.state_machine(failing(times, on_loop := [])).build() as node:
        with pytest.raises(TimeoutError):
            await node.read(b"a")

    assert not any(on_loop)


async def test_a_fault_that_ends_during_the_test_binds_nothing(builder):
    async with builder.state_machine(failing(2, on_loop := [])).build() as node:
        assert [await node.read(b"a"), await node.read(b"b")] == [b"a", b"b"]

    assert on_loop == [False, False, True, False, False]
