"""The same operations on a real etcd and on a node give the same answers, errors included.

etcd 3.4 or newer is on the path, or named by ETCD; Debian has `etcd-server` and `etcd-client`.
With `DENGINE_SM_EFFORT` above 1, there are more sequences, and they differ from run to run.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.effort import EFFORT
from support.etcd import ETCD, METHODS, run_etcd
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer

EXAMPLES = 20 * EFFORT
MARKER = b"\xff\xff"
"""A key that is put and deleted at the end of each example."""
REVISIONS = {
    *("revision", "create_revision", "mod_revision", "compact_revision", "start_revision"),
    *("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"),
}

keys = st.sampled_from([b"a", b"aa", b"ab", b"b", b"c", b"\xff"])
maybe_keys = st.one_of(keys, keys, keys, st.just(b""))
ends = st.sampled_from([b"", b"", b"\0", b"b", b"c", b"aa"])
values = st.sampled_from([b"", b"1", b"2"])
revisions = st.one_of(st.just(0), st.integers(1, 16))
"""1 is compacted, 2 is the revision that an example begins with."""
leases = st.integers(0, 3)
flags = st.booleans()
rarely = st.sampled_from([False, False, False, True])

ranges = st.builds(
    pb.RangeRequest,
    key=maybe_keys,
    range_end=ends,
    limit=st.integers(0, 3),
    revision=revisions,
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
    serializable=flags,
    keys_only=rarely,
    count_only=rarely,
    min_mod_revision=revisions,
    max_mod_revision=revisions,
    min_create_revision=revisions,
    max_create_revision=revisions,
)
plain_ranges = st.builds(pb.RangeRequest, key=keys, range_end=ends, revision=revisions)
puts = st.builds(
    pb.PutRequest,
    key=maybe_keys,
    value=values,
    lease=st.one_of(st.just(0), leases),
    prev_kv=flags,
    ignore_value=rarely,
    ignore_lease=rarely,
)
deletes = st.builds(pb.DeleteRangeRequest, key=maybe_keys, range_end=ends, prev_kv=flags)
compares = st.one_of(
    st.builds(
        pb.Compare,
        result=st.integers(0, 3),
        target=st.integers(0, 4),
        key=keys,
        range_end=ends,
        **operand,
    )
    for operand in (
        {"version": st.integers(0, 3)},
        {"create_revision": revisions},
        {"mod_revision": revisions},
        {"value": values},
        {"lease": leases},
    )
)


def transactions(operations: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(operations, max_size=3)
    return st.builds(
        pb.TxnRequest, compare=st.lists(compares, max_size=2), success=lists, failure=lists
    )


simple_operations = st.one_of(
    st.builds(pb.RequestOp, request_range=st.one_of(ranges, plain_ranges)),
    st.builds(pb.RequestOp, request_put=puts),
    st.builds(pb.RequestOp, request_put=puts),
    st.builds(pb.RequestOp, request_delete_range=deletes),
)
operations = st.one_of(
    simple_operations,
    simple_operations,
    st.builds(pb.RequestOp, request_txn=transactions(simple_operations)),
    st.just(pb.RequestOp()),
)
requests = st.one_of(
    puts,
    puts,
    st.one_of(ranges, plain_ranges),
    deletes,
    transactions(operations),
    st.one_of(
        st.builds(pb.CompactionRequest, revision=revisions),
        st.builds(pb.LeaseGrantRequest, ID=leases.filter(bool), TTL=st.just(5000)),
        st.builds(pb.LeaseRevokeRequest, ID=leases),
        st.builds(pb.LeaseTimeToLiveRequest, ID=leases, keys=flags),
        st.just(pb.LeaseLeasesRequest()),
    ),
)
watches = st.builds(
    pb.WatchCreateRequest,
    key=maybe_keys,
    range_end=ends,
    start_revision=st.integers(1, 16),
    filters=st.sampled_from([(), (), (0,), (1,)]),
    prev_kv=flags,
)


def shifted(message: Any, by: int) -> Any:
    """Return a copy with other revisions; a request without one stays so."""
    copy = type(message)()
    copy.CopyFrom(message)
    _shift(copy, by)
    return copy


def _shift(message: Any, by: int) -> None:
    for field, value in message.ListFields():
        if field.name in REVISIONS:
            setattr(message, field.name, value + by)
        elif isinstance(value, Message):
            _shift(value, by)
        elif field.message_type is not None:
            for one in value:
                _shift(one, by)
    if message.DESCRIPTOR.name == "ResponseHeader":
        for name in ("cluster_id", "member_id", "raft_term"):
            message.ClearField(name)


@attrs.define
class Store:
    """A server, whose revisions count from the beginning of an example."""

    channel: Channel
    base: int = 0

    async def ask(self, request: Any) -> Any:
        """Return the answer, or the status and text of an error."""
        path, method = METHODS[request.DESCRIPTOR.name]
        try:
            data = await self.channel.call(path, shifted(request, self.base).SerializeToString())
        except RpcError as exc:
            return exc.status.name, exc.message
        answer = shifted(GetMessageClass(method.output_type).FromString(data), -self.base)
        if isinstance(answer, pb.LeaseTimeToLiveResponse) and answer.TTL > 0:
            answer.TTL = 0  # time passes
        if isinstance(answer, pb.LeaseLeasesResponse):
            answer.leases.sort(key=lambda one: one.ID)
        return answer

    async def begin(self) -> None:
        """Empty the store, and forget its history."""
        self.base = 0
        for lease in (1, 2, 3):
            await self.ask(pb.LeaseRevokeRequest(ID=lease))
        await self.ask(pb.PutRequest(key=b"a"))
        answer = await self.ask(pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        await self.ask(pb.CompactionRequest(revision=answer.header.revision))
        self.base = answer.header.revision - 2

    async def watch(self, request: Any) -> list[Any]:
        """Return what a watch from the past tells, up to the present."""
        answers = []
        async with self.channel.stream("/etcdserverpb.Watch/Watch", timeout=20) as call:
            await call.send(
                pb.WatchRequest(create_request=shifted(request, self.base)).SerializeToString()
            )
            async for data in call:
                answer = pb.WatchResponse.FromString(data)
                answers.append(answer)
                if answer.canceled or any(one.kv.key == MARKER for one in answer.events):
                    break
        events = [
            shifted(one, -self.base)
            for answer in answers
            for one in answer.events
            # etcd before 3.5.18 forgets what was deleted at the compacted revision.
            if one.type == 0 or one.kv.mod_revision > request.start_revision + self.base
        ]
        first, last = answers[0], answers[-1]
        end = last.canceled and (last.compact_revision - self.base, last.cancel_reason)
        return [first.created, first.watch_id, end, events]


@attrs.define
class Pair:
    runner: asyncio.Runner
    real: Store
    ours: Store
    is_old: bool

    async def compare(self, sequence: list[Any], watch: Any) -> None:
        await asyncio.gather(self.real.begin(), self.ours.begin())
        for request in sequence:
            expected, observed = await asyncio.gather(
                self.real.ask(request), self.ours.ask(request)
            )
            if self.is_old and type(expected) is type(observed) is tuple:
                continue  # of several errors in a transaction, etcd before 3.6 may tell another one
            assert observed == expected, request
        marker = pb.PutRequest(key=MARKER)
        answer = await self.ours.ask(marker)
        assert answer == await self.real.ask(marker)
        marker = pb.DeleteRangeRequest(key=MARKER)
        assert await self.ours.ask(marker) == await self.real.ask(marker)
        watch.range_end = b"\0"  # so that it sees the marker
        watch.start_revision = min(watch.start_revision, answer.header.revision)
        expected, observed = await asyncio.gather(self.real.watch(watch), self.ours.watch(watch))
        assert observed == expected, watch


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[str]:
    with run_etcd(tmp_path / "etcd") as address:
        yield address


@pytest.fixture
def pair(etcd: str, tmp_path: Path) -> Iterator[Pair]:
    with asyncio.Runner() as runner:
        config = NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))
        node = NodeBuilder(config).build()
        runner.run(node.start())
        server = NodeServer(node)
        runner.run(server.start())
        stores = [Store(Channel(address)) for address in (etcd, server.address)]
        runner.run(_wait_ready(stores[0]))
        version = runner.run(stores[0].ask(pb.StatusRequest())).version
        yield Pair(runner, *stores, is_old=version < "3.6")
        for store in stores:
            runner.run(store.channel.close())
        runner.run(server.stop())
        runner.run(node.stop())


async def _wait_ready(store: Store) -> None:
    async def answers() -> bool:
        return type(await store.ask(pb.RangeRequest(key=b"a"))) is not tuple

    await until_async(answers)


@pytest.mark.timeout(0)
@pytest.mark.slow
def test_answers_are_those_of_etcd(pair: Pair) -> None:
    @settings(
        max_examples=EXAMPLES,
        derandomize=EFFORT == 1,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        database=None,
    )
    @given(st.lists(requests, min_size=5, max_size=25), watches)
    def check(sequence: list[Any], watch: Any) -> None:
        pair.runner.run(pair.compare(sequence, watch))

    check()


@pytest.mark.slow
async def test_etcd_goes_on_from_a_snapshot(tmp_path: Path) -> None:
    everything = pb.RangeRequest(key=b"\0", range_end=b"\0")
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:  # noqa: SIM117
        async with Channel(server.address) as channel:  # one that knows the address
            ours = Store(channel)
            await ours.ask(pb.LeaseGrantRequest(ID=5, TTL=5000))
            for size in range(500):  # some keys and values are longer than a page
                key = b"%d" % size + b"k" * (size * 7 % 5003)
                await ours.ask(pb.PutRequest(key=key, value=b"v" * (size % 300 * 20), lease=5))
            success = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b")]
            await ours.ask(pb.TxnRequest(success=success))
            await ours.ask(pb.DeleteRangeRequest(key=b"a"))
            expected = [await ours.ask(everything), await ours.ask(pb.LeaseLeasesRequest())]
            async with channel.stream("/etcdserverpb.Maintenance/Snapshot") as call:
                await call.send(b"")
                call.end()
                pieces = [pb.SnapshotResponse.FromString(data).blob async for data in call]
    (tmp_path / "snapshot").write_bytes(b"".join(pieces))

    _restore(tmp_path / "snapshot", tmp_path / "restored")

    with run_etcd(tmp_path / "restored") as address:
        async with Channel(address) as channel, asyncio.timeout(30):
            real = Store(channel)
            await _wait_ready(real)
            assert [await real.ask(everything), await real.ask(pb.LeaseLeasesRequest())] == expected


def _restore(snapshot: Path, directory: Path) -> None:
    """Make a data directory of a snapshot; until etcd 3.5, `etcdctl` could do that, too."""
    if ETCD is None:
        pytest.skip("needs etcd; on Debian: apt-get install etcd-server")
    programs = [Path(ETCD).with_name(name) for name in ("etcdutl", "etcdctl")]
    if not any(program.exists() for program in programs):
        pytest.skip("needs etcdutl or etcdctl beside etcd; on Debian: apt-get install etcd-client")
    for program in filter(Path.exists, programs):
        arguments = [program, "snapshot", "restore", snapshot, "--data-dir", directory]
        if subprocess.run(arguments, check=False).returncode == 0:
            return
    pytest.fail("neither etcdutl nor etcdctl can restore the snapshot")
