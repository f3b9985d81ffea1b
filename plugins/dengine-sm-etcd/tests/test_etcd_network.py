"""Connections that die without a reset, as behind a NAT or in a partition."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from etcd_machinery import ask, fill, one_member, read_to

from dengine_sm.log.store import Member, Place, StoreUnavailableError

pytestmark = pytest.mark.slow


class Relay:
    """A connection that was cut stays dead in that direction; only a new one works."""

    def __init__(self, port):
        self._port = port
        self._dead = []
        """The dead directions of each connection."""
        self.dead_when_new = set()
        self._tasks = []

    def cut(self, directions):
        for dead in self._dead:
            dead |= directions

    @asynccontextmanager
    async def listening(self):
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            try:
                yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            finally:
                for task in self._tasks:
                    task.cancel()
                await asyncio.wait(self._tasks)

    async def _serve(self, from_node, to_node):
        async def carry(direction, reader, writer):
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    if direction not in dead:
                        writer.write(data)

        self._tasks.append(asyncio.current_task())
        self._dead.append(dead := set(self.dead_when_new))
        from_etcd, to_etcd = await asyncio.open_connection("127.0.0.1", self._port)
        with suppress(asyncio.CancelledError):
            await asyncio.gather(carry("up", from_node, to_etcd), carry("down", from_etcd, to_node))
        to_node.close()
        to_etcd.close()


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.fixture(autouse=True)
def only_probes_time_out(monkeypatch):
    monkeypatch.setattr("dengine_sm_etcd._link._PROBE_S", 0.5)
    monkeypatch.setattr("dengine_sm_etcd._link._CALL_S", 3600)


@pytest.mark.parametrize(
    "directions", ["up", "down", pytest.param("up down", marks=pytest.mark.exhaustive)]
)
async def test_writes_the_watch_and_the_lease_move_to_a_new_connection(member, directions):
    relay, prefix = Relay(member.ports[0]), f"/{directions}/"
    async with (
        relay.listening() as address,
        member.opened(endpoints=[address], prefix=prefix) as store,
    ):
        await ask(store.announce, Member("node", "", 0, 0))
        reading = asyncio.create_task(read_to(store, 2))
        await fill(store, [1])

        relay.cut(set(directions.split()))

        assert await fill(store, [2]) == {2: 2}
        assert await reading == {1: 1, 2: 2}
        await ask(store.announce, Member("node", "", 2, 0))
        assert [one.position for one in await ask(store.members)] == [2]


async def test_a_connection_that_was_opened_during_a_cut_is_given_up(member):
    relay = Relay(member.ports[0])
    async with relay.listening() as address, member.opened(endpoints=[address]) as store:
        relay.dead_when_new = {"up", "down"}
        relay.cut(relay.dead_when_new)
        for _ in range(2):  # on the old connection, and then on new ones
            with pytest.raises(StoreUnavailableError):
                await store.tail(Place())

        relay.dead_when_new = set()

        assert await fill(store, [1]) == {1: 1}
