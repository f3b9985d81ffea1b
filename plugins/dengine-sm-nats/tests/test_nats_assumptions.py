"""What a node requires of servers, accounts, streams and links."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import closing, suppress

import attrs
import nats
import pytest
from dengine_sm_nats._store import NatsStore
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers as Connection
from nats.js.api import StreamInfo
from nats_machinery import Servers
from support.polling import until_async

from dengine_sm.errors import CommitLogError, DataLossError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.store import Member, Place


def one_server(directory, setting):
    servers = Servers(directory / "servers", 1)
    config = servers.configs[0]
    config.write_text(config.read_text().replace("max_payload: 8MB", setting))
    return servers


def account(limits):
    users = "users: [{user: a, password: a}]"
    return f"accounts {{ A {{ jetstream {{ {limits} }}, {users} }} }}\nno_auth_user: a"


@pytest.fixture
async def open_store():
    stores = []

    async def open_store(where, *known, **changes):
        stores.append(store := NatsStore(NatsLogOptions(**where.options(**changes))))
        store.identity = await store.open(*known or [""])
        return store

    yield open_store
    for store in stores:
        await store.close()


async def patiently(store, call, *arguments):
    return await store.servers.retry.call("test", lambda: call(*arguments))


async def read_up_to(store, position):
    place, records = Place(), []
    while place.position < position:
        records += await patiently(store, store.read, place)
        place = Place(*records[-1][:2]) if records else place
    return records


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("storage", "memory"),
        ("persist_mode", "async"),
        ("retention", "interest"),
        ("discard", "old"),
        ("max_age", 3600 * 10**9),
        ("max_msgs", 10),
        ("max_msgs_per_subject", 10),
        ("max_msg_size", 1000),
        ("first_seq", 7),
        ("no_ack", True),
        ("deny_purge", True),
        ("sources", [{"name": "other"}]),
        ("subject_transform", {"src": ">", "dest": "x.>"}),
    ],
)
@pytest.mark.parametrize("suffix", ["", "-snapshots"])
async def test_a_stream_that_can_lose_messages_is_refused(server, open_store, suffix, field, value):
    name = server.stream + suffix
    usual = {"name": name, "subjects": [f"{name}.>"], "discard": "new", "deny_delete": True}
    async with await nats.connect(server.options()["servers"]) as client:
        request = json.dumps({**usual, field: value}).encode()
        answer = await client.request(f"$JS.API.STREAM.CREATE.{name}", request, 30)
        assert "error" not in json.loads(answer.data)

    with pytest.raises(CommitLogError, match=f"cannot hold the log: {field} is"):
        await open_store(server)


async def test_a_node_works_within_the_limits_of_an_account(tmp_path):
    setting = "max_payload: 64KB\n" + account("max_bytes_required: true, max_streams: 2")
    with one_server(tmp_path, setting) as servers:
        async with servers.node(tmp_path) as node:
            for key in (b"a", b"b", b"c"):
                await node.propose(encode_command(Put(key, bytes(40_000))))
            await node.take_snapshot()

        with pytest.raises(CommitLogError, match="maximum number of streams"):
            await servers.node(tmp_path, "other", stream="third").start()


async def test_a_limit_on_consumers_is_named(tmp_path, open_store):
    with one_server(tmp_path, account("max_consumers: 1")) as servers:
        first, second = await open_store(servers), await open_store(servers)
        await patiently(first, first.announce, Member("first", "", 0, 0))

        async def is_refused_by_name():
            with pytest.raises(CommitLogError) as caught:  # a slow server gives another reason
                await second.announce(Member("second", "", 0, 0))
            return "maximum consumers" in str(caught.value)

        await until_async(is_refused_by_name)
        await first.close()
        await second.close()


async def test_a_small_max_payload_is_refused(tmp_path, open_store):
    with (
        one_server(tmp_path, "max_payload: 16KB") as servers,
        pytest.raises(CommitLogError, match="max_payload is 16384 bytes"),
    ):
        await open_store(servers)


@pytest.mark.parametrize("is_from_6286cdb", [False, True])
async def test_a_stream_keeps_its_identity_when_its_creation_time_changes(
    server, open_store, monkeypatch, is_from_6286cdb
):
    store = await open_store(server)
    position = await patiently(store, store.append, 1, "log", b"x", Place())
    place = Place(*(await read_up_to(store, position))[-1][:2])
    if is_from_6286cdb:
        config = (await store.servers.info(server.stream)).config
        await store.servers.js.update_stream(config, metadata={"owner": "us"})
    parse = StreamInfo.from_response
    later = classmethod(lambda _, told: parse({**told, "created": "2040-01-01T00:00:00Z"}))
    monkeypatch.setattr(StreamInfo, "from_response", later)

    again, new = await open_store(server, store.identity.text, place), await open_store(server)

    assert store.identity == again.identity == new.identity


async def test_a_stream_that_lost_a_message_and_has_grown_is_noticed(tmp_path, open_store):
    with Servers(tmp_path / "servers", 1) as servers:
        store = await open_store(servers)
        servers.pause(0)
        shutil.copytree(servers.store(0), tmp_path / "copy")
        servers.resume(0)
        position = await patiently(store, store.append, 1, "log", b"lost", Place())
        place = Place(*(await read_up_to(store, position))[-1][:2])
        servers.kill(0)
        shutil.rmtree(servers.store(0))
        (tmp_path / "copy").rename(servers.store(0))
        servers.start(0)
        other = await open_store(servers)
        for key in (2, 3, 4):
            await patiently(other, other.append, key, "log", b"new", Place())

        for call in (store.tail, store.read):
            with pytest.raises(DataLossError, match="is another one"):
                await patiently(store, call, place)
        await store.close()
        await other.close()


@pytest.mark.slow
async def test_a_large_message_passes_a_slow_link_both_ways(server, open_store):
    """Each way takes longer than the pings, a request and a consumer's silence may."""

    async def copy(reader, writer):
        with suppress(OSError), closing(writer):
            while data := await reader.read(1 << 14):
                writer.write(data)
                await asyncio.sleep(len(data) / 2e6)

    async def relay(reader, writer):
        relays.append(asyncio.current_task())
        far = await asyncio.open_connection("127.0.0.1", server.port + 10)
        await asyncio.gather(copy(reader, far[1]), copy(far[0], writer))

    relays, data = [], bytes(6_000_000)
    async with await asyncio.start_server(relay, "127.0.0.1", 0) as cable:
        address = f"nats://127.0.0.1:{cable.sockets[0].getsockname()[1]}"
        store = await open_store(server, servers=[address], timeout_s=120.0)

        position = await patiently(store, store.append, 1, "log", data, Place())
        records = await read_up_to(store, position)

        await store.close()
        await asyncio.wait(relays)
    assert [data] == [one.data for one in records if one.kind == "log"]


@pytest.mark.parametrize(
    "address", ["me:s3cret@{}", "s3cret@{}", "me:s3/cr@et@{}", "me:s3cret", "{}/?token=s3cret"]
)
async def test_secrets_in_addresses_are_not_shown(server, open_store, caplog, monkeypatch, address):
    refuse_lazy = Connection._refuse_lazy

    async def refuse_soon(connection):
        """Shorten only this step: the connection before it has to succeed."""
        connection._options = attrs.evolve(connection._options, timeout_s=0.1)
        await refuse_lazy(connection)

    monkeypatch.setattr(Connection, "_refuse_lazy", refuse_soon)
    secret = address.format(f"127.0.0.1:{server.port + 38}")  # nothing listens there
    for changes, reason in (
        ({"servers": [f"nats://{secret}"], "timeout_s": 0.1}, "none of the servers"),
        ({"monitoring": [f"http://{secret}"]}, "0 of 1 addresses"),
    ):
        with pytest.raises(CommitLogError, match=reason) as refused:
            await open_store(server, **changes)

        assert "s3" not in f"{refused.value} {caplog.text} {NatsLogOptions(**changes)!r}"


async def test_a_refused_login_for_monitoring_ends_the_start(server, open_store):
    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        with closing(writer):
            writer.write(b"HTTP/1.0 401 Unauthorized\r\n\r\n")

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        address = f"http://me:s3cret@127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        with pytest.raises(CommitLogError, match="refuses the login") as refused:
            await open_store(server, monitoring=[address])

    assert refused.value.is_lasting and "s3cret" not in str(refused.value)
