"""Nodes on a shared log of one real server; see tests/cluster for what fails with three."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial, partialmethod
from pathlib import Path
from typing import Any

import attrs
import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)
from dengine_sm_nats._link import Link
from dengine_sm_nats.cluster import spawn
from dengine_sm_nats.log import NatsLog
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers as Connection
from nats.aio.client import Client
from nats_machinery import Servers, give_up_at_the_first_refusal, jetstream
from support.cli import cli_async
from support.effort import EFFORT
from support.polling import until_async, until_result

from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm._rpc import Channel
from dengine_sm._rpc.api.cluster_pb2 import ClusterMembership
from dengine_sm.config import LogSection, NodeConfig, NodeSection, SnapshotSection, config_to_toml
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    ProposalOutcomeUnknown,
    StateDivergenceError,
)
from dengine_sm.kv import (
    CompareAndSwap,
    GrantLease,
    KeyValueStateMachine,
    MemoryEngine,
    Put,
    encode_command,
)
from dengine_sm.log._records import pack_commands
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.server import NodeServer


def put(key: bytes, value: bytes = b"1") -> bytes:
    return encode_command(Put(key, value))


async def start(stack: AsyncExitStack, *nodes: Node) -> tuple[Node, ...]:
    for node in nodes:
        await stack.enter_async_context(node)
    return nodes


@pytest.mark.slow
async def test_every_proposer_gets_its_own_result(server: Servers, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = await start(stack, *(server.node(tmp_path, f"n{i}") for i in range(3)))
        rejected = 0

        async def add_ones(node: Node) -> None:
            nonlocal rejected
            for _ in range(10 * EFFORT):
                while True:
                    old = await node.read(b"n")
                    new = b"%d" % (int(old or 0) + 1)
                    result = await node.propose(encode_command(CompareAndSwap(b"n", old, new)))
                    if result.succeeded:
                        break
                    rejected += 1

        await asyncio.gather(*map(add_ones, nodes * 2))

        assert [await node.read(b"n") for node in nodes] == [b"%d" % (60 * EFFORT)] * 3
        assert rejected > 0


@pytest.mark.slow
async def test_all_nodes_take_the_same_snapshot_and_the_log_is_purged(
    server: Servers, tmp_path: Path
) -> None:
    async with AsyncExitStack() as stack:
        nodes = await start(stack, *(server.node(tmp_path, f"n{i}") for i in range(3)))
        for number in range(6):
            await nodes[number % 3].propose_many([put(b"%d" % key) for key in range(50)])
            # Two ask at once.
            taken = await asyncio.gather(*(node.take_snapshot() for node in nodes[:2]))
            assert all(one.last_included.index >= 50 * (number + 1) for one in taken)
        async with jetstream(server) as js:
            state = (await js.stream_info(server.stream)).state
            assert state.first_seq > state.last_seq / 3  # each node may repeat the header
        await nodes[1].propose(put(b"last"))

        [late] = await start(stack, server.node(tmp_path, "late"))

        assert await late.read(b"last") == b"1"
        assert await late.count() == 51
        snapshots = [await node.take_snapshot() for node in (late, *nodes)]
        assert len({one.checksum for one in snapshots}) == 1


@pytest.mark.slow
async def test_a_node_that_has_stopped_delays_snapshots_little(
    server: Servers, tmp_path: Path
) -> None:
    async with server.node(tmp_path, "here") as node:
        async with server.node(tmp_path, "gone"):
            pass
        async with asyncio.timeout(25):  # less than a node waits for the checksum of another
            await node.take_snapshot()


@pytest.mark.slow
async def test_damaged_snapshots_are_fetched_again(server: Servers, tmp_path: Path) -> None:
    node = server.node(tmp_path)
    async with node:
        for _ in range(3):
            await node.propose(put(b"k"))
            await node.take_snapshot()
    for file in (tmp_path / "node" / "snapshots").glob("*/[!S]*"):
        file.write_bytes(b"damaged")

    async with node:
        assert await node.read(b"k") == b"1"


class Forgetful(KeyValueStateMachine):
    """Loses one of its keys."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, MemoryEngine(directory))

    async def apply_chunk(self, chunk):  # type: ignore[no-untyped-def]
        block = EntryBlock.of(chunk)
        commands = [b"" if b"secret" in command else command for command in block.payloads]
        return await super().apply_chunk(
            EntryBlock(block.first_index, block.term, block.times, commands)
        )


@pytest.mark.slow
async def test_a_node_whose_state_differs_stops_for_good(server: Servers, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = await start(stack, *(server.node(tmp_path, f"n{i}") for i in range(2)))
        config = server.config(tmp_path, "bad")
        bad = NodeBuilder(config).state_machine(Forgetful).build()
        await bad.start()
        await nodes[0].propose(put(b"secret"))

        await nodes[0].take_snapshot()

        with pytest.raises(StateDivergenceError, match="delete it, and start again"):
            await bad.wait_stopped()
        with pytest.raises(StateDivergenceError):
            await NodeBuilder(config).state_machine(Forgetful).build().start()
        await nodes[1].propose(put(b"more"))
        shutil.rmtree(config.node.data_dir)
        [good] = await start(stack, server.node(tmp_path, "bad"))
        assert await good.read(b"secret") == b"1"


class Slow(KeyValueStateMachine):
    """Takes its time for a large chunk."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, MemoryEngine(directory))

    async def apply_chunk(self, chunk):  # type: ignore[no-untyped-def]
        await asyncio.sleep(len(chunk) / 1000)
        return await super().apply_chunk(chunk)


@pytest.mark.slow
async def test_a_node_may_take_long_to_catch_up(server: Servers, tmp_path: Path) -> None:
    async with server.node(tmp_path, "a"):  # makes the stream
        pass
    message = pack_commands(0, (0, 0), [put(b"k")])
    async with jetstream(server) as js:
        # More than the servers send at once.
        subject = f"{server.stream}.log.x"
        await asyncio.gather(*(js.publish(subject, message, timeout=60) for _ in range(3000)))
    config = server.config(tmp_path, "slow", timeout_s=2.5)  # applying takes at least 3 s

    async with NodeBuilder(config).state_machine(Slow).build() as slow:
        assert slow.status().last_applied.index == 3000


@pytest.mark.slow
async def test_a_node_stops_cleanly_while_it_takes_snapshots(
    server: Servers, tmp_path: Path
) -> None:
    config = attrs.evolve(server.config(tmp_path), snapshot=SnapshotSection(min_log_bytes=1))
    for _ in range(4):
        async with NodeBuilder(config).build() as node:
            newest = node.status().snapshot
            while node.status().snapshot == newest:
                await node.propose(put(b"k"))
        await node.wait_stopped()


async def when_there_is_room(call: Callable[..., Awaitable[Any]], argument: bytes) -> Any:
    """Repeat a call while the stream is full; a snapshot has to make room."""

    async def attempt() -> list[Any]:
        try:
            return [await call(argument)]
        except CommitLogError as exc:
            assert "is full" in str(exc)
            return []

    return (await until_async(attempt, "room in the stream"))[0]


@pytest.mark.slow
async def test_a_full_stream_refuses_commands_until_a_snapshot_makes_room(
    server: Servers, tmp_path: Path
) -> None:
    async with server.node(tmp_path, max_bytes=4 << 20) as node:
        value = bytes(256 << 10)
        for number in range(60):
            await when_there_is_room(node.propose, put(b"%d" % (number % 4), value))
        await when_there_is_room(node.read, b"0")
        assert await node.count() == 4
        assert node.status().snapshot is not None


async def test_a_full_stream_takes_commands_when_it_is_made_larger(
    server: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "dengine_sm.node._snapshots.schedule._POLL_S", 1000
    )  # no snapshot makes room
    async with server.node(tmp_path, max_bytes=1 << 20) as node:
        with pytest.raises(CommitLogError, match="is full"):
            while True:
                await node.propose(put(b"k", bytes(200_000)))

        async with jetstream(server) as js:
            config = (await js.stream_info(server.stream)).config
            await js.update_stream(config, max_bytes=4 << 20)

        assert (await node.propose(put(b"k"))).succeeded


@pytest.mark.slow
async def test_reads_alone_do_not_fill_the_stream(server: Servers, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = await start(
            stack, *(server.node(tmp_path, f"n{i}", max_bytes=4 << 20) for i in range(2))
        )
        js = await stack.enter_async_context(jetstream(server))
        for _ in range(100):  # three times the stream: the same snapshot makes room again
            await js.publish(f"{server.stream}.barrier", bytes(128 << 10))  # as many reads would
            await when_there_is_room(nodes[0].read, b"k")

        # Commands have less room than reads.
        assert (await when_there_is_room(nodes[0].propose, put(b"k"))).succeeded
        assert await nodes[1].read(b"k") == b"1"


async def test_a_node_is_ready_while_the_servers_answer(server: Servers, tmp_path: Path) -> None:
    async with server.node(tmp_path) as node:
        await node.wait_ready()
        server.pause(0)
        waiting = asyncio.create_task(node.wait_ready())
        done, _ = await asyncio.wait([waiting], timeout=0.5)
        server.resume(0)

        assert not done
        await waiting


async def test_a_node_stops_while_the_servers_are_silent(
    server: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.node._core._FINISH_S", 0.1)
    async with server.node(tmp_path) as node:
        server.pause(0)
        try:
            waiting = asyncio.create_task(node.propose(put(b"k")))
            async with asyncio.timeout(25):  # less than the node waits for an answer
                await node.stop()
        finally:
            server.resume(0)

    with pytest.raises(ProposalOutcomeUnknown):
        await waiting


@pytest.mark.slow
async def test_every_node_names_all_members_to_clients_of_d_engine(
    server: Servers, tmp_path: Path
) -> None:
    path = "/d_engine.server.cluster.ClusterManagementService/GetClusterMetadata"

    async def membership(channel: Channel) -> Any:
        return ClusterMembership.FromString(await channel.call(path, b""))

    async with AsyncExitStack() as stack:
        nodes = await start(stack, *(server.node(tmp_path, f"n{i}") for i in range(3)))
        serving = [await stack.enter_async_context(NodeServer(node)) for node in nodes]
        addresses = sorted(one.address for one in serving)
        for own in serving:
            channel = await stack.enter_async_context(Channel(own.address))
            answer = await until_result(
                partial(membership, channel), lambda one: len(one.nodes) >= 3
            )
            members = list(answer.nodes)

            assert sorted(member.address for member in members) == addresses
            leaders = [member for member in members if member.role == 3]
            assert [(one.id, one.address) for one in leaders] == [
                (answer.current_leader_id, own.address)
            ]


@pytest.mark.slow
async def test_what_does_not_fit_is_refused_and_what_does_is_stored(
    server: Servers, tmp_path: Path
) -> None:
    async with server.node(tmp_path) as node:
        most = (8 << 20) - (16 << 10) - 100
        assert (await node.propose(put(b"large", bytes(most)))).succeeded
        with pytest.raises(CommitLogError, match="max_payload"):
            await node.propose(put(b"larger", bytes(most + 200)))
        many = await node.propose_many([put(b"%d" % n, bytes(n)) for n in range(5000)])
        assert len(many) == 5000 and await node.count() == 5001


@pytest.mark.slow
async def test_messages_of_others_are_ignored(server: Servers, tmp_path: Path) -> None:
    async with server.node(tmp_path, "a") as node, server.node(tmp_path, "b") as other:
        async with jetstream(server) as js:
            for subject in ("log.x", "mark", "state", "anything"):
                await js.publish(f"{server.stream}.{subject}", b"\xffhello")

        await node.propose(put(b"k"))

        assert await other.read(b"k") == b"1"
        assert node.status().last_applied == other.status().last_applied


@pytest.mark.slow
async def test_a_log_that_was_purged_by_hand_is_refused(server: Servers, tmp_path: Path) -> None:
    node = server.node(tmp_path)
    async with node:
        await node.propose(put(b"k"))
    async with jetstream(server) as js:
        await js.purge_stream(server.stream)

    with pytest.raises(DataLossError, match="no published snapshot has them"):
        await node.start()


async def test_a_message_is_stored_once_however_late_a_copy_comes(server: Servers) -> None:
    connection = Connection(NatsLogOptions(**server.options()))
    await connection.open()
    await connection.open_stream(server.stream, -1)
    subject = f"{server.stream}.log.x"
    first = await connection.store(subject, b"hello", after=0)
    second = await connection.store(subject, b"x", after=first)

    again = await connection.store(subject, b"x", after=first)
    await connection.js.purge_stream(server.stream)
    late = await connection.store(subject, b"x", after=first)

    assert (first, second, again, late) == (1, 2, 2, 0)
    assert (await connection.js.stream_info(server.stream)).state.messages == 0
    await connection.close()


@pytest.mark.slow
async def test_a_node_goes_on_when_its_old_messages_are_purged(
    server: Servers, tmp_path: Path
) -> None:
    async with server.node(tmp_path, "idle") as idle, server.node(tmp_path, "busy") as busy:
        await idle.propose(put(b"a"))
        while busy.status().first_index < 3:
            await busy.propose(put(b"b"))
            await busy.take_snapshot()

        await idle.propose(put(b"c"))

        assert await busy.read(b"c") == b"1"


@pytest.mark.slow
async def test_servers_that_lost_something_are_not_trusted(tmp_path: Path) -> None:
    with Servers(tmp_path / "servers", 1) as server:
        node = server.node(tmp_path)
        async with node:
            await node.propose(put(b"old"))
        server.kill(0)
        shutil.copytree(server.store(0), tmp_path / "copy")
        server.start(0)
        await node.start()
        await node.propose_many([put(b"new")] * 5)

        server.kill(0)
        shutil.rmtree(server.store(0))
        shutil.copytree(tmp_path / "copy", server.store(0))
        server.start(0)

        with pytest.raises(DataLossError, match="lost what was acknowledged"):
            while True:
                await node.read(b"old")
        with pytest.raises(DataLossError):
            await node.wait_stopped()
        with pytest.raises(DataLossError, match="lost what was acknowledged"):
            await server.node(tmp_path).start()  # as a supervisor would


@pytest.mark.slow
async def test_a_node_without_a_stored_state_refuses_another_stream(tmp_path: Path) -> None:
    with Servers(tmp_path, 1) as servers:
        async with servers.node(tmp_path) as node:
            await node.propose(put(b"key"))
        servers.wipe(0)

        with pytest.raises(CommitLogError, match="it does not exist, but this node has data"):
            await servers.node(tmp_path).start()
        async with servers.node(tmp_path, "new"):  # makes the stream
            with pytest.raises(CommitLogError, match="this node's data is not from the stream"):
                await servers.node(tmp_path).start()


def test_a_log_is_not_kept_among_the_snapshots_of_another() -> None:
    with pytest.raises(ValueError, match="expected another name"):
        NatsLogOptions(stream="dengine-snapshots")


@pytest.mark.slow
async def test_a_cluster_begins_with_the_state_of_a_node(server: Servers, tmp_path: Path) -> None:
    clock = ManualClock()
    embedded = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path / "old")))
    async with embedded.clock(clock).build() as node:
        clock.advance(1_000_000)
        await node.propose(encode_command(GrantLease(8000, 7)))
        await node.propose(encode_command(Put(b"short", b"1", lease=7)))
        await node.propose(put(b"k"))
        await node.take_snapshot()
    with pytest.raises(CommitLogError, match="cluster seed"):
        await server.node(tmp_path, "old").start()
    server.stream += "-seeded"
    configs = [server.config(tmp_path, name) for name in ("a", "b")]
    (tmp_path / "a.toml").write_text(config_to_toml(configs[0]))

    await cli_async("cluster", "seed", tmp_path / "old", "--target", tmp_path / "a.toml")

    async with AsyncExitStack() as stack:
        first, second = await start(stack, *(NodeBuilder(config).build() for config in configs))
        assert [await node.read(b"k") for node in (first, second)] == [b"1", b"1"]
        assert (await second.propose(put(b"more"))).index > 2
        assert await second.read(b"short") == b"1"  # time stood still while no node ran
        await until_result(lambda: first.read(b"short"), lambda value: value is None)
        shutil.copytree(tmp_path / "a", tmp_path / "away")
        for _ in range(2):
            await second.propose(put(b"while one is away"))
            await second.take_snapshot()
        await start(stack, server.node(tmp_path, "away"))


@pytest.mark.slow
async def test_servers_must_sync_and_let_the_node_in(
    tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One server with TLS and passwords, which syncs by its default: now and then."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
        tmp_path / "server.pem"
    )
    key = load_pem_private_key((tmp_path / "server.pem").read_bytes(), None)
    (tmp_path / "encrypted.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word"))
    )
    encrypted = {"tls_cert": f"{tmp_path}/server.pem", "tls_key": f"{tmp_path}/encrypted.key"}
    (tmp_path / "server.conf").write_text(
        f'listen: "127.0.0.1:{port}"\nhttp: "127.0.0.1:{port + 1}"\n'
        f'jetstream {{ store_dir: "{tmp_path}/store", max_file_store: 1GB }}\n'
        f'tls {{ cert_file: "{tmp_path}/server.pem", key_file: "{tmp_path}/server.pem" }}\n'
        "authorization { user: me, password: secret }\n"
    )
    options = {
        "servers": [f"tls://127.0.0.1:{port}"],
        "monitoring": [f"http://127.0.0.1:{port + 1}"],
        "tls_ca": str(tmp_path / "ca.pem"),
        "user": "me",
        "password": "secret",
        "replicas": 1,
        "max_bytes": 1 << 20,
    }

    def node(**changes: object) -> Node:
        section = NodeSection(data_dir=tmp_path / "node")
        log = LogSection("nats", {**options, **changes})
        return NodeBuilder(NodeConfig(node=section, log=log)).build()

    program = str(Path(sys.executable).with_name("nats-server"))
    server = spawn([program, "-c", tmp_path / "server.conf"], tmp_path / "log")
    try:
        async with node(require_sync=False) as good:
            await good.propose(put(b"k"))
        give_up_at_the_first_refusal(monkeypatch)
        for changes, reason in [
            ({}, "expected 'sync_interval: always'"),
            ({"monitoring": []}, "0 of 0 addresses"),
            ({"password": "wrong"}, "(?i)authorization"),
            ({"tls_ca": None}, "(?i)certificate"),
            (encrypted, "cannot be used: the key is encrypted"),
            ({"servers": ["nats://127.0.0.1:1"]}, "(?i)connect"),
        ]:
            with pytest.raises(CommitLogError, match=reason):
                await node(**changes).start()
    finally:
        server.kill()
        server.wait()


@pytest.mark.slow
async def test_a_lease_lasts_though_clocks_differ(server: Servers, tmp_path: Path) -> None:
    clocks = ManualClock(), ManualClock()
    ahead, behind = (
        NodeBuilder(server.config(tmp_path, name)).clock(clock).build()
        for name, clock in zip(("ahead", "behind"), clocks, strict=True)
    )
    async with ahead, behind:
        await ahead.propose(put(b"a"))
        clocks[0].advance(60)  # as if the other one had started without an answer from this one
        await behind.propose(encode_command(GrantLease(10_000, 7)))
        await behind.propose(encode_command(Put(b"b", b"1", lease=7)))

        for _ in range(3):
            await ahead.propose(put(b"c"))

        assert await ahead.read(b"b") == b"1"


async def test_a_node_that_starts_takes_over_the_time(
    server: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A node goes on without an answer that takes longer than a second.
    monkeypatch.setattr(Link, "request_slowly", partialmethod(Client.request, timeout=60))
    clock = ManualClock()
    async with NodeBuilder(server.config(tmp_path, "old")).clock(clock).build():
        clock.advance(60)  # in which nothing is written
        new = LogClock(ManualClock())
        log = NatsLog(tmp_path / "new", NatsLogOptions(**server.options()))
        await log.open(new, is_new=True)
        await log.close()

        assert new.elapsed_ms() == 60_000


@pytest.mark.slow
async def test_all_nodes_have_one_cluster_id(server: Servers, tmp_path: Path) -> None:
    ids = set()

    for name in ("first", "second", "first"):
        async with server.node(tmp_path, name) as node:
            ids.add(node.cluster_id)

    assert len(ids) == 1
    assert 1 < ids.pop() < 1 << 63


async def test_a_consumer_that_the_server_has_forgotten_is_replaced(server, tmp_path):
    async with server.node(tmp_path) as node:
        await node.propose(put(b"before"))
        js = node._core.log.store.servers.js
        for consumer in await js.consumers_info(server.stream):
            await js.delete_consumer(server.stream, consumer.name)

        await node.propose(put(b"after"))

        assert await node.count() == 2
