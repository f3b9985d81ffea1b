"""Names whose first address drops packets, and connections that run out of stream ids."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing

import pytest
from dengine_sm_etcd._peers import greeting
from dengine_sm_etcd._peers.addresses import Port
from dengine_sm_etcd._peers.secret import Secret, new_line
from etcd_machinery import fill, one_member, read_to
from support.polling import until_async
from support.several_addresses import SILENT, SOUND, dropping_packets, name_for, sockets_to

from dengine_sm._rpc.etcd import pb
from dengine_sm.errors import CommitLogError, DataLossError

LAST_ID = 2**31 - 1


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.mark.slow
async def test_a_node_reaches_the_second_address_of_a_member(member, monkeypatch):
    name = name_for(monkeypatch, SILENT, SOUND)
    port = member.ports[0]

    with dropping_packets(port):
        async with member.opened(endpoints=[f"{name}:{port}"], prefix="/second/") as store:
            assert await fill(store, [1]) == {1: 1}
            assert sockets_to(SILENT, port) == 0


@pytest.mark.slow
async def test_a_keeper_is_greeted_at_its_second_address(monkeypatch):
    name = name_for(monkeypatch, SILENT, SOUND)
    secret = Secret([new_line()])
    served = greeting.Greeting(
        host="a:1", hosts=(), disk_id="x", founders={}, authorities=(), etcd_version=(3, 4, 23)
    )
    listener = socket.create_server((SOUND, 0))
    port = listener.getsockname()[1]
    address = f"{name}:{port - Port.GREETING}"

    server = await greeting.serve(listener, secret.server_context([name]), lambda: served)
    with closing(server), dropping_packets(port):
        assert await greeting.ask(address, secret.context(), 10) == served

        foreign = await greeting.ask(address, Secret([new_line()]).context(), 10)
        assert foreign.problem.endswith("with another secret")

        await until_async(lambda: sockets_to(SILENT, port) + sockets_to(SOUND, port) == 0)
        await until_async(lambda: len(asyncio.all_tasks()) == 1)  # the server has noticed


@pytest.mark.slow
@pytest.mark.parametrize("ids_left", [1, 4])
async def test_calls_and_the_watch_outlive_the_last_stream_id(member, ids_left):
    async with member.opened(prefix=f"/ids-{ids_left}/") as store:
        link = store._link
        channel = link.current.channel
        reading = asyncio.create_task(read_to(store, 2))
        await fill(store, [1])
        watch = await until_async(lambda: link._stream)

        # The link does not repeat a failed call, and a key's version counts its writes.
        keys = [b"/other-%d/%d" % (ids_left, number) for number in range(10)]
        channel._connection.last_stream = LAST_ID - 2 * ids_left
        await asyncio.gather(*(link.call(pb.PutRequest(key=key)) for key in keys))
        stored = [await link.call(pb.RangeRequest(key=key)) for key in keys]

        assert [found.kvs[0].version for found in stored] == [1] * len(keys)
        assert channel.spent_connections == 1
        assert link._stream is watch
        assert not watch.is_closed

        assert await fill(store, [2]) == {2: 2}
        assert await reading == {1: 1, 2: 2}

        watch.cancel()
        await until_async(lambda: sockets_to(SOUND, member.ports[0]) == 1)


@pytest.mark.slow
async def test_no_call_uses_a_next_connection_that_leads_to_another_log(member, monkeypatch):
    monkeypatch.setattr("dengine_sm_etcd._link._SEARCH_S", 0.2)

    async with member.opened(prefix="/replaced/") as store:
        link = store._link
        link.current.channel._connection.last_stream = LAST_ID - 2
        await link.call(pb.PutRequest(key=link._head_request.key, value=b"another log"))

        calls = [link.call(pb.PutRequest(key=b"/stray")) for _ in range(3)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)

    assert all(isinstance(outcome, CommitLogError | DataLossError) for outcome in outcomes)
    async with member.opened(prefix="/reader/") as store:
        assert not (await store._link.call(pb.RangeRequest(key=b"/stray"))).kvs
