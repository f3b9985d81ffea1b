"""When a deletion is compacted: seldom under a long history, and at once in a purge."""

import subprocess
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise

import attrs
import pytest
from dengine_sm_etcd._compaction import FEW_SNAPSHOTS, Compact, when_to_compact
from dengine_sm_etcd._endpoint import Endpoint
from dengine_sm_etcd._link import Link
from dengine_sm_etcd._local import program
from dengine_sm_etcd._store import EtcdStore
from etcd_machinery import ask, members, one_member, skip_without_etcd, until
from support.cli import cli_async

from dengine_sm import NodeBuilder
from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm._tools.purge import purge
from dengine_sm.config import HistorySection
from dengine_sm.errors import CommitLogError
from dengine_sm.kv import Delete, Put, encode_command
from dengine_sm.log.store import Place, StoreUnavailableError
from dengine_sm.server import NodeServer

MANY_SNAPSHOTS = FEW_SNAPSHOTS + 1


@pytest.mark.parametrize(
    ("snapshots", "deleted_pages", "retained_pages", "expected"),
    [
        (4, range(0), 0, Compact.NOW),
        (4, range(1, 2), 1000, Compact.NOW),
        (5, range(0), 0, Compact.LATER),
        (5, range(64, 64), 1000, Compact.LATER),
        (5, range(64, 127), 1000, Compact.LATER),
        (5, range(63, 64), 1000, Compact.IF_IDLE),
        (5, range(60, 70), 1000, Compact.IF_IDLE),
        (5, range(63, 64), 1024, Compact.LATER),
        (5, range(2, 3), 0, Compact.IF_IDLE),
    ],
)
def test_only_a_long_history_postpones_a_compaction(
    snapshots, deleted_pages, retained_pages, expected
):
    assert expected is when_to_compact(snapshots, deleted_pages, retained_pages)


@pytest.mark.parametrize("retained_pages", [8, 15, 16, 100, 1023, 1024])
def test_a_step_is_between_a_sixteenth_and_an_eighth_of_the_log(retained_pages):
    due = [
        page
        for page in range(retained_pages)
        if when_to_compact(MANY_SNAPSHOTS, range(page, page + 1), retained_pages) is Compact.IF_IDLE
    ]

    [step] = {later - earlier for earlier, later in pairwise(due)}
    assert retained_pages / 16 < step <= retained_pages / 8


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.fixture(scope="module")
def busy(tmp_path_factory):
    """A member that pauses for 10 ms after each key that it compacts, and the options of a user."""
    skip_without_etcd()
    usage = subprocess.run([program(), "--help"], capture_output=True, text=True, check=False)
    is_stable = "--compaction-batch-limit" in usage.stdout + usage.stderr
    flag = "--compaction-batch-limit" if is_stable else "--experimental-compaction-batch-limit"
    flags = f"{flag}=1", "--heartbeat-interval=20", "--election-timeout=100", "--max-txn-ops=1000"

    with members(tmp_path_factory.mktemp("etcd"), 1, *flags) as etcd:
        puts = [{"request_put": {"key": f"{number:04}"}} for number in range(1000)]
        for _ in range(10):
            answer = until(partial(etcd.ask, 0, "kv/txn", success=puts))
        etcd.ctl("compact", answer["header"]["revision"])  # its pauses alone take 100 s

        etcd.require_users()
        yield etcd, {"user": "root", "password": "root"}


@pytest.fixture
def compactions(monkeypatch):
    """The requests that compact something."""
    call = Link.call
    requests = []

    async def noting(link, request):
        if isinstance(request, pb.CompactionRequest) and request.revision > 0:
            requests.append(request)
        return await call(link, request)

    monkeypatch.setattr(Link, "call", noting)
    return requests


async def chunks():
    yield b"first"
    yield b"second"


@pytest.fixture
def long_history(monkeypatch, tmp_path):
    """Open a store with 40 pages and seven snapshots, and yield it with their references."""
    monkeypatch.setattr("dengine_sm_etcd._store._PAGE", 1)  # so the history is quick to write

    @asynccontextmanager
    async def opened(etcd, **options):
        async with etcd.opened(prefix=f"/{tmp_path.name}/", compact=True, **options) as store:
            for position in range(40):
                await ask(store.append, position + 1, "log", b"", Place(position))
            yield store, [await store.write_blob(chunks()) for _ in range(7)]

    return opened


@pytest.mark.slow
async def test_a_long_history_is_compacted_once_for_each_step(
    member, long_history, compactions, monkeypatch
):
    monkeypatch.setattr("dengine_sm_etcd._store._IDLE_S", 60)
    counts = []

    async with long_history(member) as (store, blobs):
        await ask(store.trim_blobs, blobs[-MANY_SNAPSHOTS])
        for page in range(1, 9):
            await ask(store.trim, page)
            counts.append(len(compactions))

    assert counts == [0, 0, 0, 1, 1, 1, 1, 2]


@pytest.mark.slow
async def test_each_deletion_is_compacted_with_few_snapshots(member, long_history, compactions):
    async with long_history(member) as (store, blobs):
        for _ in range(2):  # the second round deletes nothing
            await ask(store.trim_blobs, blobs[-FEW_SNAPSHOTS])
            await ask(store.trim, 1)

    assert len(compactions) == 2


@pytest.mark.slow
@pytest.mark.parametrize("step", ["request_delete_range", "keys_only"])
async def test_a_repeated_trim_compacts_what_its_first_attempt_has_deleted(
    member, long_history, compactions, monkeypatch, step
):
    call = Link.call
    lost = []

    async def lose_an_answer(link, request):
        response = await call(link, request)
        if step in str(request) and not lost:
            lost.append(request)
            raise StoreUnavailableError("no answer")
        return response

    async with long_history(member) as (store, blobs):
        monkeypatch.setattr(Link, "call", lose_an_answer)
        await ask(store.trim_blobs, blobs[-2])

    assert (len(lost), len(compactions)) == (1, 1)


@pytest.mark.slow
async def test_a_step_is_skipped_while_a_compaction_is_under_way(
    busy, long_history, compactions, monkeypatch
):
    monkeypatch.setattr("dengine_sm_etcd._store._IDLE_S", 0.3)
    etcd, user = busy

    async with long_history(etcd, **user) as (store, blobs):
        await ask(store.trim, 4)
        assert not compactions

        await ask(store.trim_blobs, blobs[-2])
        assert len(compactions) == 1


async def oldest_readable_values(store):
    """Return all that the log had at the oldest revision that etcd still shows."""
    revision = (await store._link.call(pb.HashKVRequest())).compact_revision
    response = await store._range(store._root, store._root + b"~", revision=revision)
    return b"".join(entry.value for entry in response.kvs)


@pytest.mark.slow
async def test_a_purge_erases_a_long_history_while_a_compaction_is_under_way(
    busy, tmp_path, monkeypatch
):
    write_blob = EtcdStore.write_blob

    async def write_beside_others(store, snapshot):
        reference = await write_blob(store, snapshot)
        for _ in range(FEW_SNAPSHOTS):  # as by hosts that were overtaken or killed
            await write_blob(store, chunks())
        return reference

    monkeypatch.setattr(EtcdStore, "write_blob", write_beside_others)
    monkeypatch.setattr("dengine_sm_etcd._store._IDLE_S", 0.05)
    etcd, user = busy
    config = etcd.config(tmp_path, compact=True, **user)
    config = attrs.evolve(config, history=HistorySection(max_age_s="30d"))

    async with NodeBuilder(config).build() as node, etcd.opened(compact=True, **user) as store:
        await node.propose(encode_command(Put(b"mail", b"erased@example.org")))
        for _ in range(MANY_SNAPSHOTS + 1):
            await node.propose(b"")
            await node.take_snapshot()
        await node.propose(encode_command(Delete(b"mail")))
        await store._compact()
        assert await store._blobs.count(at_most=MANY_SNAPSHOTS) == MANY_SNAPSHOTS
        assert b"erased@example.org" in await oldest_readable_values(store)

        await purge(node)

        assert b"erased@example.org" not in await oldest_readable_values(store)


@pytest.mark.slow
async def test_a_purge_fails_if_its_compaction_gets_no_answer(member, tmp_path, monkeypatch):
    call = Link.call

    async def lose_compactions(link, request):
        if isinstance(request, pb.CompactionRequest) and request.revision > 0:
            raise StoreUnavailableError("no answer")
        return await call(link, request)

    monkeypatch.setattr(Link, "call", lose_compactions)
    config = member.config(tmp_path, prefix=f"/{tmp_path.name}/", compact=True)

    async with NodeBuilder(config).build() as node:
        with pytest.raises(CommitLogError, match=r"not purged yet.*no answer"):
            await purge(node)

        monkeypatch.setattr(Link, "call", call)
        await purge(node)


@pytest.mark.slow
async def test_a_purge_compacts_without_the_option_and_says_so_before_it_asks(member, tmp_path):
    options = {"prefix": f"/{tmp_path.name}/"}
    config = member.config(tmp_path, **options)

    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        put = await node.propose(encode_command(Put(b"mail", b"erased@example.org")))
        async with member.opened(**options) as store:
            revision = (await store._head(Place()))[1]
            await node.propose(encode_command(Delete(b"mail")))

            declined = await cli_async("purge", "--target", server.address, input="n", code=1)
            assert node.status().first_index <= put.index
            await cli_async("purge", "--target", server.address, input="y")

            assert (await store._link.call(pb.HashKVRequest())).compact_revision > revision
            assert b"erased@example.org" not in await oldest_readable_values(store)

    assert declined.output.index("all other programs") < declined.output.index("Go on?")


@pytest.mark.slow
async def test_a_purge_fails_if_etcd_refuses_to_compact(member, tmp_path, monkeypatch):
    call = Endpoint.call

    async def refuse_compactions(endpoint, request):  # as etcd 3.5.30 does, but not 3.4
        if isinstance(request, pb.CompactionRequest):
            raise RpcError(Status.PERMISSION_DENIED, "etcdserver: permission denied")
        return await call(endpoint, request)

    monkeypatch.setattr(Endpoint, "call", refuse_compactions)

    async with NodeBuilder(member.config(tmp_path, prefix=f"/{tmp_path.name}/")).build() as node:
        with pytest.raises(CommitLogError, match=r"not purged yet.*needs a node with that role"):
            await purge(node)
