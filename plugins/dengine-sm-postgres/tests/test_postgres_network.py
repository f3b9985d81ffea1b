"""Nodes behind a proxy whose connections die without a word, as behind a NAT or a firewall."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from dengine_sm_postgres import _primary
from postgres_machinery import giving_up_after, until

from dengine_sm import CommitLogError
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.slow
SYNC = b"S\0\0\0\4"
"""The message that ends a statement; the server commits only when it arrives."""


class Link:
    """One connection. A dead direction drops all that is sent, also the end of the stream."""

    def __init__(self, dead):
        self.dead, self.is_listener = set(dead), False


class Proxy:
    def __init__(self, port):
        self.links, self.dead_for_new, self.cuts_an_append = [], set(), False
        self._port, self._writers, self._tasks = port, [], []

    def kill(self, *directions):
        for link in self.links:
            link.dead |= set(directions)

    async def relay(self, reader, writer):
        self._tasks.append(asyncio.current_task())
        self.links.append(link := Link(self.dead_for_new))
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers += writer, far_writer
        await asyncio.gather(
            self._carry(link, "up", reader, far_writer),
            self._carry(link, "down", far_reader, writer),
        )

    async def _carry(self, link, direction, reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                link.is_listener |= b'LISTEN "' in data
                if self.cuts_an_append and b"cut here" in data and data.endswith(SYNC):
                    writer.write(data.removesuffix(SYNC))
                    self.cuts_an_append, link.dead = False, {"up", "down"}
                    self.dead_for_new = {"up", "down"}  # only now: the append may need to connect
                elif direction not in link.dead:
                    writer.write(data)
        if direction not in link.dead:
            writer.close()

    async def close(self):
        for writer in self._writers:
            writer.close()
        await asyncio.gather(*self._tasks)


@asynccontextmanager
async def proxied(database):
    """Yield a proxy, and a connection string that would wait ten minutes for a connection."""
    proxy = Proxy(database.primary.port)
    async with await asyncio.start_server(proxy.relay, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        dsn = database.primary.dsn().replace(f":{database.primary.port}/", f":{port}/")
        try:
            yield proxy, f"{dsn}?connect_timeout=600"
        finally:
            server.close()
            await proxy.close()


@pytest.fixture
def shorten_limits(monkeypatch):
    """Return a function to call at a fault; the statements before it get the usual time."""
    monkeypatch.setattr(_primary, "_CONNECT_S", 0.5)
    return lambda: monkeypatch.setattr(_primary, "_FIRST_LIMIT_S", 0.5)


def put(key):
    return encode_command(Put(key, b"v"))


@pytest.mark.parametrize(
    "directions", [pytest.param(("up", "down"), marks=pytest.mark.exhaustive), ("up",), ("down",)]
)
async def test_a_node_writes_once_when_its_connections_have_died(
    database, tmp_path, shorten_limits, directions
):
    async with proxied(database) as (proxy, dsn), database.node(tmp_path, dsn=dsn) as node:
        await asyncio.gather(*(node._core.log.store.read_manifest() for _ in range(20)))
        before = (await node.propose(put(b"before"))).index
        shorten_limits()
        proxy.kill(*directions)

        assert (await node.propose(put(b"after"))).index == before + 1
        assert await node.read(b"after") == b"v"
        assert node.last_applied.index == before + 1


async def test_a_cut_leaves_no_long_limit_and_no_wait_for_a_dead_handshake(
    database, tmp_path, shorten_limits
):
    async with proxied(database) as (proxy, dsn), database.node(tmp_path, dsn=dsn) as node:
        shorten_limits()
        proxy.dead_for_new = {"up", "down"}
        proxy.kill("up", "down")
        with giving_up_after(3, node), pytest.raises(CommitLogError):
            await node.read(b"k")
        assert set(node._core.log.store._primary._limits_s.values()) <= {0.5}

        writing, known = asyncio.ensure_future(node.propose(put(b"k"))), len(proxy.links)
        await asyncio.to_thread(until, lambda: len(proxy.links) > known)
        proxy.dead_for_new = set()
        await writing


async def test_a_listener_that_has_died_alone_is_replaced(database, tmp_path, shorten_limits):
    async with proxied(database) as (proxy, dsn), database.node(tmp_path, dsn=dsn) as node:
        await asyncio.gather(*(node._core.log.store.read_manifest() for _ in range(20)))
        shorten_limits()
        for link in proxy.links:
            link.dead = {"up", "down"} if link.is_listener else set()

        await asyncio.to_thread(
            until, lambda: any(one.is_listener and not one.dead for one in proxy.links)
        )


async def test_the_lock_of_a_node_that_was_cut_off_is_taken_away(
    database, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(_primary, "_CONNECT_S", 0.5)
    held = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"
    async with (
        proxied(database) as (proxy, dsn),
        database.node(tmp_path, "cut", dsn=dsn) as cut,
        database.node(tmp_path, "other") as other,
    ):
        proxy.cuts_an_append = True
        writing = asyncio.ensure_future(cut.propose(put(b"cut here")))
        await asyncio.to_thread(until, lambda: not proxy.cuts_an_append)
        await asyncio.to_thread(until, lambda: database.primary.sql(held) == "1")

        first = await other.propose(put(b"other"))
        proxy.dead_for_new = set()

        assert (await writing).index == first.index + 1
        await asyncio.to_thread(until, lambda: "ended the session of a silent node" in caplog.text)


async def test_a_statement_that_is_only_slow_gets_more_time(database, tmp_path, shorten_limits):
    s = database.schema
    async with database.node(tmp_path) as node:
        database.primary.sql(
            f"CREATE FUNCTION {s}.slow() RETURNS trigger LANGUAGE plpgsql "
            "AS $$BEGIN PERFORM pg_sleep(0.6); RETURN NEW; END$$",
            f"CREATE TRIGGER slow AFTER INSERT ON {s}.records EXECUTE FUNCTION {s}.slow()",
        )
        shorten_limits()

        await node.propose(put(b"k"))

        assert await node.read(b"k") == b"v"
