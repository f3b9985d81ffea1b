"""While a database server writes a large delete, the node's event loop does not wait for it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing, asynccontextmanager

import pytest
from support.polling import until_async
from support.servers import SERVERS, FakeServer, OverlayingEngine, config_on, register

from dengine_sm import Node, NodeBuilder
from dengine_sm.client import Client
from dengine_sm.kv import Delete, GrantLease, KeepAlive, Put, encode_command
from dengine_sm.kv._results import decode_answer
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.server import NodeServer

KEYS = [b"old/%03d" % number for number in range(200)]
LEASE = 7
PATIENCE_S = 30


class SlowServer(FakeServer):
    """Can keep a write waiting, and meanwhile refuses the calls of the event loop.

    Many servers and client libraries let every call wait for a write, so none of those is safe.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_writing = False
        self.calls_of_the_loop = 0

    def call(self, table: str) -> AbstractContextManager[dict[bytes, bytes]]:
        if self.is_writing and threading.current_thread() is threading.main_thread():
            self.calls_of_the_loop += 1
            raise OSError("the event loop would wait for the write")
        return super().call(table)

    @asynccontextmanager
    async def deleting(self, node: Node) -> AsyncIterator[None]:
        """Keep the write of a large delete waiting until the block ends."""
        release = threading.Event()
        write = OverlayingEngine.write

        def write_later(engine: OverlayingEngine, rows: Mapping[bytes, bytes | None]) -> None:
            self.is_writing = True
            assert release.wait(2 * PATIENCE_S)
            self.is_writing = False
            write(engine, rows)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(OverlayingEngine, "write", write_later)
            deleted = node.submit(encode_command(Delete(b"old/", b"old0")))
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await until_async(lambda: self.is_writing)
                    yield
            finally:
                release.set()
            assert (await deleted).succeeded

        assert self.calls_of_the_loop == 0


@pytest.fixture
def server(tmp_path, monkeypatch) -> SlowServer:
    slow = SlowServer()
    monkeypatch.setattr("dengine_sm.kv._machine._SHORT_ROWS", 100)
    monkeypatch.syspath_prepend(register(tmp_path / "site"))
    monkeypatch.setitem(SERVERS, "test", slow)
    return slow


@pytest.fixture
async def node(server, tmp_path) -> AsyncIterator[Node]:
    commands = [GrantLease(600_000, LEASE), *(Put(key, b"1") for key in KEYS), Put(b"other", b"1")]

    async with NodeBuilder(config_on("pinning", tmp_path / "data")).build() as running:
        await running.propose_many([*map(encode_command, commands)])
        yield running


async def test_renewals_and_single_reads_are_answered_meanwhile(server, node):
    async with server.deleting(node):
        renewed = await node.propose(encode_command(KeepAlive(LEASE)))

        assert decode_answer(renewed.value).ttl_ms == 600_000
        assert await node.read(KEYS[0]) == b"1"
        assert await node.read(b"absent") is None
        assert await node.count() == len(KEYS) + 1


async def test_a_new_watch_waits_in_a_thread(server, node):
    revision, _ = await node.revisions()

    async with aclosing(node.events(revision, b"other", b"")) as pages:
        async with server.deleting(node):
            views = machine_of(node)._storage.store._views
            page = asyncio.ensure_future(anext(pages))
            await until_async(lambda: views or server.calls_of_the_loop)

        _, events = await page

    assert [event.key for event in events] == [b"other"]


async def test_a_snapshot_waits_without_blocking_the_loop(server, node):
    earlier = await node.take_snapshot()

    async with server.deleting(node):
        taking = asyncio.ensure_future(node.take_snapshot())
        await until_async(lambda: core_of(node).snapshotter._writing.locked() or taking.done())

    assert (await taking).last_included > earlier.last_included


async def test_a_client_gets_the_status_meanwhile(server, node):
    async with NodeServer(node) as served, Client(served.address) as client, server.deleting(node):
        assert (await client.status())["entries"] == len(KEYS) + 1
        assert await client.get(b"other") == b"1"
