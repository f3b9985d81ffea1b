"""What a start has checked, cleaned and set when it returns, and how it ends early."""

import asyncio
import decimal
import shutil
from contextlib import suppress

import pytest
from node.snapshotting_nodes import Prompt
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, source_of, watched
from support.nodes import node_on
from support.nodes import source_of as backend_of
from support.polling import until_async
from support.wallets import crash, node_of

from dengine_sm import (
    Machine,
    Node,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    SimpleStateMachine,
    StateDivergenceError,
    Survives,
    command,
)
from dengine_sm._base.system.clock import ManualClock, SystemClock
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.config import BackupSection, LogSection, NodeSection, SnapshotSection
from dengine_sm.errors import (
    DataLossError,
    DEngineError,
    PluginError,
    StorageError,
)
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Space
from dengine_sm.node._internal import build_as, core_of, machine_of
from dengine_sm.node._role import DEFAULT_ROLE, Purpose, Role
from dengine_sm.node._state.data_directory import DataDirectory

pytestmark = pytest.mark.usefixtures("virtual_time")

CACHE = "cache-" + "0" * 20


def node_at_url(tmp_path, name, machine, *, role=DEFAULT_ROLE, event=None):
    """Return a node of the shared log, configured as if it had been found by a URL."""
    config = NodeConfig(NodeSection(data_dir=tmp_path / name), log=LogSection(url="virtual://log"))
    log = SharedLog(tmp_path / name / "log", Prompt(tmp_path / "log"))
    return Node(source_of(machine), log, config, SystemClock(), shutdown_event=event, _role=role)


# Starting and ending


async def test_a_second_start_leaves_a_running_node_as_it_is(tmp_path):
    async with quick_node(watched(), tmp_path) as node:
        machine = machine_of(node)

        await node.start()

        assert machine.running == [machine_of(node)] == [machine]
        assert (await node.propose(b"1")).succeeded


async def test_a_node_stops_when_its_shutdown_event_is_set(tmp_path):
    event = asyncio.Event()
    async with node_at_url(tmp_path, "a", watched(), event=event) as node:
        await asyncio.sleep(1)
        await node.propose(b"1")

        event.set()

        await core_of(node).stopped.wait()
        assert core_of(node).failure is None


@pytest.fixture
def with_start_timeout(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._start.steps.start_timeout_of", lambda _: 600)


@pytest.mark.usefixtures("with_start_timeout")
async def test_a_shutdown_ends_the_wait_for_a_log_with_a_start_timeout(tmp_path):
    event = asyncio.Event()
    node = node_at_url(tmp_path, "a", watched(), event=event)
    core_of(node).log.store.is_cut = True
    starting = asyncio.create_task(node.start())
    await asyncio.sleep(1)
    assert not starting.done()

    event.set()

    with pytest.raises(NotRunningError, match="shut down while it waited"):
        await starting


@pytest.mark.usefixtures("with_start_timeout")
async def test_a_timeout_of_the_log_is_not_taken_for_a_shutdown(tmp_path):
    async def time_out(*_, **__):
        raise TimeoutError

    node = node_at_url(tmp_path, "a", watched(), event=asyncio.Event())
    core_of(node).log.open = time_out

    with pytest.raises(TimeoutError):
        await node.start()


async def test_a_shutdown_lets_any_other_log_open_first(tmp_path):
    event = asyncio.Event()
    event.set()

    async with node_at_url(tmp_path, "a", watched(), event=event) as node:
        await core_of(node).stopped.wait()

    assert core_of(node).failure is None


async def test_a_failed_start_hides_secrets_and_releases_the_directory(tmp_path):
    def fail(_):
        raise StorageError("no login with hunter2")

    source = source_of(watched(on_start=fail), mask=lambda text: text.replace("hunter2", "***"))
    node = quick_node(source, tmp_path)

    with pytest.raises(StorageError, match=r"no login with \*\*\*") as caught:
        await node.start()

    assert core_of(node).failure is caught.value
    async with quick_node(watched(), tmp_path):
        pass


# The data directory


async def test_a_required_directory_names_the_backup_to_restore(tmp_path):
    section = NodeSection(data_dir=tmp_path / "data", require_data=True)
    config = NodeConfig(section, backup=BackupSection(str(tmp_path / "vault")))
    node = build_as(Role(), NodeBuilder(config), source_of(watched()))

    with pytest.raises(DataLossError, match=r"If the disk is lost.*vault"):
        await node.start()


async def test_the_role_is_told_of_the_lock_before_the_log_opens(tmp_path):
    def on_locked():
        with pytest.raises(StorageError):
            DataDirectory(tmp_path).open(False)
        files.extend(path.name for path in tmp_path.iterdir())

    files = []

    async with quick_node(watched(), tmp_path, Role(on_locked=on_locked)):
        assert files == ["LOCK"]


async def test_a_start_finds_the_newest_snapshot_and_deletes_unfinished_ones(tmp_path):
    async with quick_node(watched(), tmp_path) as node:
        await node.propose(b"1")
        taken = await node.take_snapshot()
    unfinished = tmp_path / "snapshots" / "taken.new"
    unfinished.mkdir()

    async with quick_node(watched(), tmp_path) as node:
        assert node.status().snapshot.last_included == taken.last_included
        assert not unfinished.exists()


@pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
async def test_only_a_load_gives_an_estimate_of_what_a_snapshot_costs(
    tmp_path, virtual_time, survives
):
    async with quick_node(watched(1, survives), tmp_path) as node:
        await node.propose(b"1")
    slow = watched(1, survives, on_start=lambda _: virtual_time.sleep(2))

    async with quick_node(slow, tmp_path) as node:
        assert (core_of(node).snapshotter.cost_s >= 2) == (survives is Survives.NOTHING)


async def test_the_folder_of_the_caches_is_made_private(tmp_path):
    (tmp_path / "caches").mkdir()
    (tmp_path / "caches").chmod(0o755)

    async with node_at_url(tmp_path, f"caches/{CACHE}", watched()):
        assert (tmp_path / "caches").stat().st_mode & 0o777 == 0o700


async def test_the_time_of_a_stored_state_does_not_go_back_with_the_clock(tmp_path):
    async with node_on(tmp_path / "old", "journal", clock=ManualClock(2 * 10**12)) as node:
        await node.propose(encode_command(Put(b"key", b"value")))
        times = core_of(node).progress.times

    async with node_on(tmp_path / "old", "journal", clock=ManualClock(10**12)) as node:
        assert core_of(node).progress.times == times


async def test_new_entries_are_no_earlier_than_a_state_from_another_log(tmp_path):
    times = 2 * 10**12, 10**6
    config = NodeConfig(NodeSection(data_dir=tmp_path))
    source = source_of(watched(times=lambda _: times))

    async with Node(source, FileLog(tmp_path / "log"), config, ManualClock(10**12)) as node:
        assert core_of(node).clock.elapsed_ms() >= times[1]


async def test_a_start_returns_with_a_snapshot_of_the_calls_of_an_earlier_format(
    tmp_path, monkeypatch
):
    class Bell(Machine):
        @command
        def ring(self) -> None:
            pass

    async def report_earlier_calls(evaluator):
        await start(evaluator)
        return 1

    start = Evaluator.start
    monkeypatch.setattr(Evaluator, "start", report_earlier_calls)

    async with node_of(Bell, tmp_path) as node:
        assert node.status().snapshot is not None


@pytest.mark.parametrize("is_tool", [False, True])
async def test_a_machine_with_another_decimal_context_is_reported(tmp_path, caplog, is_tool):
    class Rounding(SimpleStateMachine):
        snapshot_format = "rounding/1"

        def __init__(self):
            decimal.setcontext(decimal.Context(prec=5))

        def apply(self, command):
            return b""

        def query(self, query):
            return b""

        def save(self, path):
            path.write_bytes(b"empty")

        def load(self, path):
            pass

    async with node_of(
        Rounding, tmp_path, role=Role(purpose=Purpose.TEMPORARY if is_tool else Purpose.HOST)
    ) as node:
        await node.propose(b"1")

    assert ("it has prec=5" in caplog.text) != is_tool


# The log


async def test_the_attributes_of_a_log_are_checked_once_it_is_open(tmp_path):
    class Incomplete(FileLog):
        @property
        def max_append_bytes(self):
            raise AttributeError("max_append_bytes")

    config = NodeConfig(NodeSection(data_dir=tmp_path))
    node = Node(source_of(watched()), Incomplete(tmp_path / "log"), config, SystemClock())

    with pytest.raises(PluginError, match="max_append_bytes"):
        await node.start()


async def test_each_directory_keeps_a_cluster_id_of_its_own(tmp_path):
    ids = []
    for name in "aab":
        async with quick_node(watched(), tmp_path / name) as node:
            ids.append(core_of(node).cluster_id)

    assert ids[0] == ids[1] != ids[2]


async def test_the_hosts_of_a_log_have_its_cluster_id(host):
    nodes = [await host(name, watched()) for name in "ab"]

    assert {core_of(node).cluster_id for node in nodes} == {core_of(nodes[0]).log.cluster_id}


async def test_a_start_returns_only_when_the_node_has_caught_up(host):
    first = await host("a", backend_of("memory"))
    for _ in range(3):
        last = await first.propose(encode_command(Put(b"key", b"value")))

    joined = await host("b", backend_of("memory"))

    assert joined.last_applied.index >= last.index


async def test_a_state_that_is_ahead_of_a_shared_log_is_refused(host, tmp_path):
    node = await host("a", watched())
    await node.propose(b"1")
    machine = machine_of(node)
    machine.store([machine.state[0], 2, machine.state[2]])
    await crash(node)

    with pytest.raises(DataLossError, match="its servers have lost committed entries"):
        await host("a", watched())


async def test_a_process_refuses_another_log_than_the_one_that_it_knows(tmp_path):
    node = node_at_url(tmp_path, CACHE, watched(), role=Role(known_log="an earlier log"))

    with pytest.raises(DataLossError, match="deleted or replaced"):
        await node.start()


@pytest.mark.parametrize("is_temporary", [False, True])
async def test_a_service_at_a_url_names_its_format_in_the_log(tmp_path, caplog, is_temporary):
    role = Role(purpose=Purpose.TEMPORARY if is_temporary else Purpose.HOST)

    async with node_at_url(tmp_path, "a", backend_of("memory"), role=role) as node:
        await core_of(node).log.read_barrier()

        assert core_of(node).log.named_version() == (None if is_temporary else "kv/3")
        assert "the store is a new, empty log" in caplog.text


async def test_a_log_with_entries_is_not_reported_as_new(host, tmp_path, caplog):
    await (await host("a", watched())).propose(b"1")

    async with node_at_url(tmp_path, "b", watched()):
        assert "new, empty log" not in caplog.text


async def test_hosts_with_reproducible_snapshots_compare_them(host):
    first = await host("a", watched())
    await host("b", watched())
    await first.propose(b"1")
    machine_of(first).state[2].append([5, "from nowhere"])

    with suppress(DEngineError):
        await first.take_snapshot()

    await until_async(lambda: core_of(first).log.divergence)


async def test_a_host_trims_its_local_snapshots_once_it_has_caught_up(host, tmp_path):
    node = await host("a", watched())
    for _ in range(3):
        await node.propose(b"1")
        await node.take_snapshot()
        shutil.copytree(tmp_path / "a" / "snapshots", tmp_path / "all", dirs_exist_ok=True)
    await crash(node)
    shutil.copytree(tmp_path / "all", tmp_path / "a" / "snapshots", dirs_exist_ok=True)

    restarted = await host("a", watched())

    kept = core_of(restarted).manager.snapshots.list()
    assert [snapshot.metadata.last_included.index for snapshot in kept] == [3, 2]


# Work in the background


async def test_a_started_node_takes_snapshots_by_itself(tmp_path):
    async with quick_node(watched(), tmp_path, snapshot=SnapshotSection(min_log_bytes=1)) as node:
        await node.propose(b"1")

        await until_async(lambda: node.status().snapshot, interval_s=1)


async def test_started_hosts_know_of_each_other_and_compare_their_answers(host):
    first = await host("a", watched())
    await host("b", watched(accepts=lambda *_: False))

    await first.propose(b"1")

    assert await core_of(first).snapshotter.turns.has_other_host()
    with pytest.raises(StateDivergenceError, match="differently"):
        await first.wait_stopped()


async def test_a_started_host_measures_how_full_its_store_is(tmp_path):
    async def measure_space():
        return Space(used_bytes=2**28, limit_bytes=2**30, setting="the quota")

    node = node_at_url(tmp_path, "a", watched())
    core_of(node).log.store.measure_space = measure_space

    async with node:
        space = core_of(node).snapshotter.purger.space
        await until_async(lambda: space.used_ratio == 0.25, interval_s=1)
