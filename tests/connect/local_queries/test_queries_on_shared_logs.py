"""Queries on a shared log run in the caller: barriers, staleness, and read-only connections."""

from __future__ import annotations

import asyncio
import multiprocessing
import secrets
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from freezegun import freeze_time
from support.etcd import run_etcd
from support.polling import until

from dengine_sm import (
    ClientError,
    ConfigError,
    Machine,
    NodeConfig,
    command,
    connect,
    connect_async,
    query,
)
from dengine_sm._connect.application import feed, local_reads, log_follower, primary_link
from dengine_sm._connect.application.primary_link import PrimaryLink
from dengine_sm._connect.calls import command_socket
from dengine_sm._tools.purge import purge
from dengine_sm.config import LogSection, NodeSection, ServerSection, StateMachineSection
from dengine_sm.log._retry import RetryPolicy
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import StoreUnavailableError

EtcdStore = pytest.importorskip("dengine_sm_etcd._store").EtcdStore
pytestmark = pytest.mark.slow


class Notes(Machine):
    texts: dict[int, str]

    @command
    def add(self, text: str = "") -> int:
        self.texts[len(self.texts)] = text
        return len(self.texts)

    @query
    def count(self) -> int:
        return len(self.texts)

    @query
    def thread(self) -> int:
        return threading.get_ident()


class Cluster:
    """Connections to one new log; those with the same name share a directory, like workers."""

    def __init__(self, address, root, stack):
        self.root, self.stack = root, stack
        options = {"endpoints": [address], "prefix": f"/{secrets.token_hex(4)}/"}
        self.log = LogSection(engine="etcd", options=options)

    def config(self, name, storage="file"):
        return NodeConfig(
            node=NodeSection(data_dir=self.root / name),
            log=self.log,
            state_machine=StateMachineSection(storage=storage),
            server=ServerSection(enabled=False),
        )

    def __call__(self, name, storage="file", **options):
        return self._open(Notes, self.config(name, storage), **options)

    def by_url(self, machine=Notes, **options):
        url = f"etcd://{self.log.options['endpoints'][0]}{self.log.options['prefix']}"
        return self._open(machine, url, **options)

    def _open(self, machine, where, readonly=False, **options):
        connection = connect(machine, where, readonly=readonly, **options)
        return self.stack.enter_context(connection if readonly else connection.serve())


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with run_etcd(tmp_path_factory.mktemp("etcd")) as found:
        yield found


@pytest.fixture
def cluster(address, tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    with ExitStack() as stack:
        yield Cluster(address, tmp_path, stack)


def is_local(notes):
    return notes.query(Notes.thread) == threading.get_ident()


def worker_state(notes):
    return notes._dispatcher().worker


def on_node(notes, work):
    dispatcher = notes._dispatcher()
    return dispatcher.run(work(dispatcher.worker.node))


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args[1:]) or original(*args))
    return calls


def cut_off(monkeypatch):
    async def tail(*args):
        if EtcdStore.tail is tail:  # a retry keeps this function after the patch is undone
            raise StoreUnavailableError("the cable is cut")
        return await EtcdStore.tail(*args)

    monkeypatch.setattr(EtcdStore, "tail", tail)


@pytest.mark.parametrize("storage", ["file", "sqlite"])
def test_every_worker_runs_its_queries_and_sees_the_commands_of_another_host(cluster, storage):
    readers = [cluster("a", storage), cluster("a", storage), cluster("none", readonly=True)]
    other = cluster("b")
    for number in range(1, 6):
        other.execute(Notes.add)
        assert [one.query(Notes.count) for one in readers] == [number] * 3
    assert all(map(is_local, readers))
    assert not is_local(cluster("a", storage, local_queries=False))


def test_a_read_cache_follows_without_loading_again_unless_it_falls_behind(cluster, monkeypatch):
    loads = count_calls(monkeypatch, PrimaryLink, "rows")
    monkeypatch.setattr(feed, "_KEPT_BYTES", 20_000)
    monkeypatch.setattr(feed, "_PART_BYTES", 3000)
    primary, worker = cluster("a"), cluster("a")
    for _ in range(3):
        assert primary.execute(Notes.add, "x" * 2000) == worker.query(Notes.count)
    assert len(loads) == 1
    for _ in range(10):
        primary.execute(Notes.add, "x" * 2000)
    assert (worker.query(Notes.count), len(loads), is_local(worker)) == (13, 2, True)


def test_a_large_state_stays_in_the_primary_worker_unless_local_queries_are_forced(
    cluster, monkeypatch
):
    monkeypatch.setattr(local_reads, "READ_CACHE_BYTES", 5000)
    cluster("a").execute(Notes.add, "x" * 10_000)
    assert not is_local(cluster("a"))
    assert is_local(cluster("a", local_queries=True))


def test_a_primary_worker_without_a_feed_answers_the_queries_and_watches(cluster, monkeypatch):
    primary = cluster("a", local_queries=False)
    missing = str(cluster.root / "missing")
    monkeypatch.setattr(
        PrimaryLink, "_new_client", lambda _: command_socket.CommandClient(missing, 1)
    )
    worker = cluster("a")
    watch = worker.watch(Notes.count)
    assert (next(watch), is_local(worker)) == (0, False)
    assert primary.execute(Notes.add) == next(watch) == worker.query(Notes.count)
    watch.close()


def test_queries_and_watches_outlast_a_purge_a_takeover_and_a_deleted_directory(cluster):
    primary, *workers = (cluster.by_url(readonly=one) for one in (False, False, False, True))
    watches = [one.watch(Notes.count) for one in workers]

    def check(count):
        assert workers[0].execute(Notes.add) == count
        assert [*map(next, watches)] == [one.query(Notes.count) for one in workers] == [count] * 3
        assert all(map(is_local, workers))

    check(1)
    on_node(primary, purge)
    check(2)
    primary.close()
    check(3)
    directory = worker_state(workers[0]).directory
    shutil.rmtree(directory.path, ignore_errors=True)
    until(directory.peers_socket.exists)
    check(4)


@pytest.mark.parametrize("readonly", [False, True])
def test_queries_share_a_barrier_but_not_one_that_began_before_them(cluster, monkeypatch, readonly):
    other, _, reader = cluster("b"), cluster("a"), cluster("a", readonly=readonly)
    reader.query(Notes.count)
    begun, gate, tail, tails = threading.Event(), threading.Event(), EtcdStore.tail, []

    async def slow_tail(*args):
        tails.append(found := await tail(*args))
        begun.set()
        await asyncio.to_thread(gate.wait)
        return found

    local = reader._local()
    monkeypatch.setattr(EtcdStore, "tail", slow_tail)
    monkeypatch.setattr(primary_link, "_MOST_BARRIERS", 1)
    with ThreadPoolExecutor(9) as pool:
        try:
            first = pool.submit(reader.query, Notes.count)
            begun.wait()
            other.execute(Notes.add)
            later = [pool.submit(reader.query, Notes.count) for _ in range(8)]
            until(lambda: len(local.running) == 9)
        finally:
            gate.set()
        assert [one.result() for one in later] == [1] * 8
        assert (first.result() <= 1, len(tails)) == (True, 2)


def test_a_query_on_a_distant_log_does_not_wait_for_an_earlier_barrier(cluster, monkeypatch):
    other, _, reader = cluster("b"), cluster("a"), cluster("a")
    reader.query(Notes.count)
    begun, gate, tail = threading.Event(), threading.Event(), EtcdStore.tail

    async def first_is_slow(*args):
        found = await tail(*args)
        if not begun.is_set():
            begun.set()
            await asyncio.to_thread(gate.wait)
        return found

    monkeypatch.setattr("dengine_sm.node._reads.barriers._DISTANT_S", 0)
    monkeypatch.setattr(EtcdStore, "tail", first_is_slow)
    with ThreadPoolExecutor(2) as pool:
        try:
            first = pool.submit(reader.query, Notes.count)
            until(lambda: begun.is_set() or first.done())
            other.execute(Notes.add)
            assert pool.submit(reader.query, Notes.count).result(20) == 1
        finally:
            gate.set()
        assert first.result() == 1


def test_a_query_does_not_wait_out_the_timeout_of_a_later_one(cluster, monkeypatch):
    (reader := cluster("a")).query(Notes.count)
    link, began_s = reader._local()._barriers, time.monotonic()
    monkeypatch.setattr(link, "_timeout_s", 0.2)

    with ThreadPoolExecutor(1) as pool, (later := primary_link._Barrier()).lock:
        link._barriers[later] = None
        with pytest.raises(ClientError, match="no result within"):
            pool.submit(link.refresh, began_s - 1e-6, began_s).result(20)


def test_the_late_answer_to_a_barrier_does_not_hide_a_later_command(cluster, monkeypatch):
    other, _, reader = cluster("b"), cluster("a"), cluster("a")
    reader.query(Notes.count)
    link, send = reader._local()._barriers, PrimaryLink._send
    positions = []

    def overtaken(*args):
        monkeypatch.setattr(PrimaryLink, "_send", send)
        answer = send(*args)
        other.execute(Notes.add)
        link.refresh(now_s := time.monotonic(), now_s)
        positions.append(link.position)
        return answer

    monkeypatch.setattr(PrimaryLink, "_send", overtaken)
    link.refresh(now_s := time.monotonic(), now_s)

    assert link.position >= positions[0]


@pytest.mark.parametrize("storage", ["file", "sqlite"])
def test_stale_queries_send_nothing_and_see_their_own_commands(cluster, monkeypatch, storage):
    both = [cluster("a", storage, max_staleness_s=600) for _ in range(2)]
    assert [one.query(Notes.count) for one in both] == [0, 0]
    barriers = count_calls(monkeypatch, SharedLog, "read_barrier")
    for notes in both * 2:
        assert notes.execute(Notes.add) == notes.query(Notes.count)
        sent = count_calls(monkeypatch, command_socket.CommandClient, "send")
        assert (is_local(notes), sent) == (True, [])
    assert not barriers


async def test_an_async_connection_sees_its_own_commands(cluster):
    await asyncio.to_thread(cluster, "a")
    async with connect_async(Notes, cluster.config("a"), max_staleness_s=600).serve() as notes:
        watch = notes.watch(Notes.count)
        for number in range(3):
            assert await notes.query(Notes.count) == await anext(watch) == number
            await notes.execute(Notes.add)
        await watch.aclose()


@pytest.mark.parametrize("role", ["primary", "worker", "readonly"])
def test_a_node_that_is_cut_off_stops_answering_after_the_bound(cluster, monkeypatch, role):
    cluster("a")
    options = {"readonly": role == "readonly", "max_staleness_s": 600}
    notes = cluster("b" if role == "primary" else "a", **options)
    assert notes.query(Notes.count) == 0
    barriers = notes._local()._barriers
    with monkeypatch.context() as patch:
        cut_off(patch)
        patch.setattr(barriers, "_timeout_s", 0.2)
        assert notes.query(Notes.count) == 0
        barriers._barrier_s = time.monotonic() - 600
        with pytest.raises(ClientError, match=r"no result within|cable is cut"):
            notes.query(Notes.count)
    assert notes.query(Notes.count) == 0


@pytest.mark.parametrize("role", ["primary", "worker", "readonly"])
def test_a_barrier_from_a_frozen_clock_does_not_count_after_the_thaw(cluster, monkeypatch, role):
    cluster("a")
    notes = cluster("b" if role == "primary" else "a", readonly=role == "readonly")
    with freeze_time():
        assert is_local(notes)

    with monkeypatch.context() as patch:
        cut_off(patch)
        patch.setattr(notes._local()._barriers, "_timeout_s", 0.2)
        with pytest.raises(ClientError, match=r"no result within|cable is cut"):
            notes.query(Notes.count)


def test_a_read_only_connection_creates_and_writes_nothing(cluster, monkeypatch):
    with pytest.raises(ConfigError, match="does not exist"):
        cluster("none", readonly=True)
    with connect(Notes, cluster.config("a")).serve() as service:
        service.execute(Notes.add)
        on_node(service, purge)
        service.execute(Notes.add)
    for name in ("append", "announce", "swap_manifest"):
        monkeypatch.setattr(EtcdStore, name, None)
    assert cluster("none", readonly=True).query(Notes.count) == 2
    assert cluster("a", readonly=True, at="now").query(Notes.count) == 2
    assert not (cluster.root / "none").exists()


def test_a_read_only_url_shows_the_past_and_refuses_another_application(cluster, monkeypatch):
    class Other(Machine):
        texts: dict[int, str]

    cluster.by_url().execute(Notes.add)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(cluster.root / "elsewhere"))
    assert cluster.by_url(readonly=True, at="now").query(Notes.count) == 1
    with pytest.raises(ConfigError, match=r"of 'machine Notes', but .* 'machine Other'"):
        cluster.by_url(Other, readonly=True)


def test_a_read_cache_is_loaded_again_if_the_node_has_another_history(cluster):
    cluster("a").execute(Notes.add)
    worker = cluster("a", max_staleness_s=600)
    assert worker.query(Notes.count) == 1
    first = worker._local()._source[1]()
    first.progress.base = b"of an entry that a restored log does not have"
    assert worker.query(Notes.count) == 1
    assert worker._local()._source[1]() is not first


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_read_only_connection_survives_trimming_and_a_fork(cluster, monkeypatch):
    service, reader = cluster("a"), cluster("none", readonly=True)
    service.execute(Notes.add)
    gate = threading.Event()
    reader._local()._follower._thread.call_soon(gate.wait)
    try:
        for _ in range(3):
            service.execute(Notes.add)
        on_node(service, purge)
    finally:
        gate.set()
    assert reader.query(Notes.count) == 4

    def child():
        assert reader.query(Notes.count) == 4
        reader.close()

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert process.exitcode == 0
    assert service.execute(Notes.add) == reader.query(Notes.count)


def test_a_read_only_watch_outlasts_an_outage(cluster, monkeypatch):
    monkeypatch.setattr(log_follower, "_READ_TIMEOUT_S", 2.0)
    manifest = log_follower.SnapshotManifest  # the short limit is only for reads of the log
    monkeypatch.setattr(
        log_follower, "SnapshotManifest", lambda store, _: manifest(store, RetryPolicy(120))
    )
    service, reader = cluster("a"), cluster("none", readonly=True)
    counts, follower = reader.watch(Notes.count), reader._local()._follower
    assert next(counts) == 0
    following, failures = follower._following, []

    async def read(after):
        failures.append(after)
        raise StoreUnavailableError("the cable is cut")

    with monkeypatch.context() as patch:
        patch.setattr(follower._store, "read", read)
        patch.setattr(follower, "_timeout_s", 0.5)
        patch.setattr(follower, "_left_s", lambda _: 120)  # finding the log's end has to succeed
        until(lambda: failures)
        service.execute(Notes.add)
        with pytest.raises(ClientError, match="no server delivers"):
            reader.query(Notes.count)
        until(lambda: len(failures) > 2.0 / log_follower.PAUSE_S)
    assert (next(counts), follower._following) == (1, following)


def test_a_read_only_query_that_has_waited_gets_no_second_timeout(cluster, monkeypatch):
    monkeypatch.setattr(EtcdStore, "open", lambda *args: asyncio.Event().wait())
    reader = connect(Notes, cluster.config("none"), readonly=True, timeout_s=3600)
    cluster.stack.callback(reader.close)
    with pytest.raises(ClientError, match="no answer within 3600 s"):
        reader._local()._follower.refresh(0, began_s=time.monotonic() - 3600)


def test_a_directory_accepts_a_staleness_and_is_never_stale(tmp_path):
    with (
        connect(Notes, tmp_path).serve() as primary,
        connect(Notes, tmp_path, max_staleness_s=600).serve() as worker,
    ):
        for _ in range(2):
            assert primary.execute(Notes.add) == worker.query(Notes.count)


@pytest.mark.parametrize("bound", [-1, float("nan"), float("inf"), True, "1", None])
def test_a_wrong_staleness_is_refused(tmp_path, bound):
    with pytest.raises(ConfigError, match="max_staleness_s: expected a finite number"):
        connect(Notes, tmp_path, max_staleness_s=bound)
