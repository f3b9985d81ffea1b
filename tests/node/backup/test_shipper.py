"""The writer of the continuous backup: what it ships, keeps, deletes and refuses."""

import asyncio
import json
import logging
import shutil
import threading
from collections import Counter
from pathlib import Path

import pytest
from node.backup.clock import virtual_clocks
from support import counter
from support.cli import cli, cli_async
from support.polling import until, until_async
from support.s3 import SECRET, S3Server

from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command, connect
from dengine_sm._tools.purge import others_in, purge
from dengine_sm._tools.recover import go_on
from dengine_sm.backup import MAX_OBJECT_BYTES, TargetUnavailableError
from dengine_sm.client import Client
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection, load_config
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, CorruptionError, DataLossError, SnapshotError
from dengine_sm.kv import Delete, Put, encode_command
from dengine_sm.log._embedded import Tail
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.ownership import Note, read_note, write_note
from dengine_sm.node._backup.rounds import SILENT_S
from dengine_sm.node._backup.targets import open_target
from dengine_sm.node._internal import core_of
from dengine_sm.server import NodeServer
from dengine_sm.server._monitoring import Monitoring
from dengine_sm.snapshots import verify_archive


class Notes(Machine):
    texts: Table[int, str]

    @command
    def write(self, number: int, text: str) -> None:
        self.texts[number] = text


class Faults:
    """Sits between the shipper and a real directory."""

    def __init__(self):
        self.is_down, self.answers_to_lose, self.damages_parts = False, 0, False
        self.answering = threading.Event()
        self.answering.set()
        self.requests, self.unanswered = Counter(), 0

    def around(self, method):
        def request(target, name, *data):
            if threading.current_thread() is threading.main_thread():
                return method(target, name, *data)
            self.requests[method.__name__] += 1
            self.unanswered += not self.answering.is_set()
            self.answering.wait()
            if self.is_down:
                raise TargetUnavailableError("it is down")
            if data and self.damages_parts and name.startswith("parts/"):
                data = [data[0][:-1] + b"x"]
            result = method(target, name, *data)
            if data and self.answers_to_lose:
                self.answers_to_lose -= 1
                raise TargetUnavailableError("the answer was lost")
            return result

        return request


@pytest.fixture(autouse=True)
def clocks():
    with virtual_clocks() as clocks:
        yield clocks


@pytest.fixture(autouse=True)
def faults(monkeypatch):
    faults, earlier = Faults(), threading.enumerate()
    for name in ("create", "read", "list", "delete"):
        monkeypatch.setattr(DirectoryTarget, name, faults.around(getattr(DirectoryTarget, name)))
    yield faults
    faults.answering.set()
    for thread in threading.enumerate():  # an abandoned one would use the next test's faults
        if thread.name == "dengine-sm-backup" and thread not in earlier:
            thread.join()


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


def new_target(path):
    path.mkdir()
    return DirectoryTarget(path)


@pytest.fixture
def target(tmp_path):
    return new_target(tmp_path / "backup")


def node_on(data, target=None, *, history=None, machine="file", **backup):
    config = NodeConfig(
        NodeSection(data_dir=data),
        history=history or HistorySection(),
        backup=BackupSection(getattr(target, "name", target or ""), **backup),
    )
    return NodeBuilder(config).state_machine(machine).build()


async def put(node, value=b"value", key=b"key"):
    return (await node.propose(encode_command(Put(key, value)))).index


async def shipped(node, index=None):
    index = index or await put(node)
    await until_async(lambda: node.status().backup.shipped_index >= index)
    return index


async def failing(node):
    return await until_async(lambda: node.status().backup.error)


async def despite_silence(call, clock):
    """Await a call while the time passes that it waits for a target."""
    task = asyncio.ensure_future(call)
    await until_async(lambda: clock.advance(1) or task.done())
    return task.result()


async def settled(node):
    """Wait for the end of an upload and its expiry, during which the log is shipped too."""
    await core_of(node).shipper.flush()


async def snapshot_shipped(node, target, branch=1):
    await put(node)
    index = (await node.take_snapshot()).last_included.index
    await until_async(lambda: index in listing(target, branch).snapshots)
    await settled(node)
    await shipped(node)  # two ranges follow the snapshot
    await shipped(node)
    return index


def listing(target, branch=1):
    return layout.list_branches(target).get(branch, layout.Listing())


def entries_in(target, branch=1):
    found = listing(target, branch)
    ranges = sorted([*map(layout.Range, found.ranges), *found.merged])
    blocks = [block for one in ranges for block in layout.read_range(target, branch, *one)]
    entries = [*{entry.index: entry for block in blocks for entry in block}.values()]
    assert [one.index for one in entries] == [*range(entries[0].index, entries[-1].index + 1)]
    return entries


def local_entries(data):
    return [entry for block in Tail(data / "log").read() for entry in block]


def objects_in(target):
    return {name: target.read(name) for name in target.list("")}


def errors_in(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.ERROR]


async def test_a_close_ships_the_rest_and_a_start_without_the_setting_goes_on(data, target, clocks):
    clocks.pause_s = None
    for given in (target, None, target):
        async with node_on(data, given) as node:
            await put(node)
        assert entries_in(target) == local_entries(data)
    assert [*layout.list_branches(target)] == [1]
    assert others_in(data, data / "state-3") == sorted(one.name for one in data.glob("state-[12]"))


@pytest.mark.slow
def test_a_range_keeps_envelopes_and_commands_larger_than_an_object(target):
    commands = [Envelope.of(1, 2, b"a"), bytes(MAX_OBJECT_BYTES), b""]
    blocks = [
        EntryBlock(5, 1, [(1, 2), (1, 2), (3, 4)], commands),
        EntryBlock(8, 2, [(5, 6)], [b"z"]),
    ]
    layout.write_range(target, 1, blocks)

    assert (found := layout.read_range(target, 1, 5)) == blocks
    assert [type(one) for one in found[0].payloads] == [Envelope, bytes, bytes]
    assert max(map(len, objects_in(target).values())) <= MAX_OBJECT_BYTES


def test_an_object_under_another_name_is_damaged(target):
    layout.write_range(target, 1, [EntryBlock(1, 1, [(1, 1)], [b"a"])])
    target.create(layout.range_name(1, 2), target.read(layout.range_name(1, 1)))
    with pytest.raises(CorruptionError, match=layout.range_name(1, 2)):
        layout.read_range(target, 1, 2)


async def test_a_directory_with_data_begins_with_a_snapshot(data, target):
    async with node_on(data, machine=counter.InMemory) as node:
        last = (await node.propose(b"one")).index
        assert node.status().backup is None
    async with node_on(data, target, machine=counter.InMemory) as node:
        await shipped(node, last)
        manifest = layout.read_manifest(target, 1, last)
    stream = layout.PartStream(layout.read_parts(target, manifest.parts))
    assert verify_archive(stream).last_included == layout.read_branch(target, 1).start


@pytest.mark.slow
async def test_a_snapshot_that_reads_back_damaged_covers_nothing(data, target, faults):
    async with node_on(data) as node:
        await put(node)
    faults.damages_parts = True
    async with node_on(data, target) as node:
        last = await put(node)
        assert "is damaged" in await failing(node)
        assert (node.status().backup.shipped_index, listing(target).snapshots) == (0, [])
        faults.damages_parts = False
        await shipped(node, last)
        await until_async(lambda: not node.status().backup.error)
    assert len(listing(target).parts) == 1


async def test_the_configured_interval_spaces_the_shipments(data, target, clocks, monkeypatch):
    def timed(*arguments):
        times_s.append(clocks[-1].now())
        return write_range(*arguments)

    times_s, write_range = [], layout.write_range
    monkeypatch.setattr(layout, "write_range", timed)
    # A check that finds the node idle also ships a write that arrives meanwhile.
    monkeypatch.setattr("dengine_sm.node._backup.schedule.CHECK_S", 1e9)
    async with node_on(data, target, interval_s="5m") as node:
        for _ in range(3):
            await shipped(node)

    assert times_s[2] - times_s[1] >= 300


async def test_a_lost_answer_is_resolved(data, target, faults):
    faults.answers_to_lose = 3
    async with node_on(data, target) as node:
        for _ in range(4):
            await shipped(node)
    assert entries_in(target) == local_entries(data)
    assert [*layout.list_branches(target)] == [1]


async def test_an_outage_keeps_the_log_and_is_logged_once(
    data, target, faults, caplog, monkeypatch
):
    # If two snapshots are uploaded before the stop, the first entries would rightly expire.
    monkeypatch.setattr("dengine_sm.node._backup.expiry.oldest_retained", lambda *_: None)
    async with node_on(data, target) as node:
        before = await shipped(node)
        faults.is_down = True
        for _ in range(4):
            last = await put(node)
            await node.take_snapshot()
        await failing(node)
        attempts = faults.requests.total()
        await until_async(lambda: faults.requests.total() > attempts + 3)
        status = node.status()
        assert status.first_index <= before == status.backup.shipped_index
        assert (status.backup.lag_entries, status.backup.error) == (4, "it is down")
        assert status.backup.lag_s > 0
        metrics = (await Monitoring(node)("GET", "/metrics", {}, b""))[2]
        assert b"dengine_sm_backup_failing 1.0\n" in metrics
        assert b"dengine_sm_backup_lag_entries 4.0\n" in metrics
        faults.is_down = False
        await shipped(node, last)
        await until_async(lambda: not node.status().backup.error)
    assert entries_in(target)[0].index == 1
    assert len(errors_in(caplog)) == caplog.text.count("works again") == 1


@pytest.mark.slow
async def test_a_restart_in_an_outage_reports_an_upper_bound(data, target, faults, caplog):
    async with node_on(data, target) as node:
        await shipped(node)
    faults.is_down = True
    async with node_on(data, target) as node:
        last = await put(node)
        await failing(node)
        assert (node.status().backup.shipped_index, node.status().backup.lag_entries) == (0, last)
    assert f"stops with up to {last} entries" in errors_in(caplog)[-1]
    async with node_on(data, target) as node:
        faults.is_down = False
        await shipped(node, last)
        assert node.status().backup.lag_entries == 0


async def test_a_silent_target_delays_no_commit_close_or_start(data, target, faults, clocks):
    async with node_on(data, target) as node:
        await shipped(node)
        faults.answering.clear()
        await put(node)
        await until_async(lambda: faults.unanswered)
        clocks[-1].advance(SILENT_S + 1)
        assert "does not answer" in node.status().backup.error
        await despite_silence(node.stop(), clocks[-1])
    async with node_on(data, target) as node:
        last = await put(node)
        faults.answering.set()  # the first node's request takes effect now
        await shipped(node, last)
    assert entries_in(target) == local_entries(data)


async def test_the_log_is_shipped_during_an_upload_that_a_close_gives_up(data, target, monkeypatch):
    write_object = layout.write_object

    def without_parts(target, name, *content):
        if name.startswith("parts/"):
            raise TargetUnavailableError("too large")
        write_object(target, name, *content)

    monkeypatch.setattr(layout, "write_object", without_parts)
    async with node_on(data, target) as node:
        await put(node)
        await node.take_snapshot()
        assert await failing(node) == "too large"
        await shipped(node)
        await put(node)
    assert (entries_in(target), listing(target).snapshots) == (local_entries(data), [])


async def test_too_long_an_outage_leaves_a_recorded_gap(data, target, faults, caplog):
    async with node_on(data, target, max_pending_bytes=1000) as node:
        before = await shipped(node)
        faults.is_down = True
        for _ in range(4):
            last = await put(node, bytes(2000))
            await node.take_snapshot()
        assert node.status().first_index > before + 1
        assert any("will have a gap" in one for one in errors_in(caplog))
        faults.is_down = False
        await shipped(node, last)
    branch = layout.read_branch(target, 2)
    assert (branch.parent, branch.fork, branch.start.index) == (1, before, last)
    assert listing(target, 2).snapshots == [last]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("history", "count"),
    [(None, 2), (HistorySection("1d"), 5), (HistorySection(max_bytes=70_000), 3)],
)
async def test_the_backup_obeys_the_retention(data, target, history, count):
    async with node_on(data, target, history=history, machine=counter.InMemory) as node:
        taken = []
        for _ in range(5):
            await node.propose(bytes(30_000))
            taken.append(await snapshot_shipped(node, target))
        found = listing(target)  # the stop takes another snapshot
    assert found.snapshots == [index for index, _ in found.parts] == taken[-count:]
    assert found.ranges[0] == 1 if count == 5 else found.ranges[0] <= taken[-count] + 1
    assert count == 5 or found.ranges[1] > taken[-count] + 1
    assert entries_in(target)


@pytest.mark.slow
async def test_a_restored_directory_opens_a_branch_and_the_old_writer_notices(data, target):
    restored = data.with_name("restored")
    async with node_on(data, target) as old:
        await snapshot_shipped(old, target)
        fork = await shipped(old)
        shutil.copytree(data, restored)
        write_note(restored, Note(may_take_over=True, parent=1, fork=fork))
        await shipped(old)
        async with node_on(restored) as trial:
            assert trial.status().backup is None
        async with node_on(restored, target) as new:
            await shipped(new)
            await settled(new)
            branch = layout.read_branch(target, 2)
            assert (branch.parent, branch.fork, branch.start.index) == (1, fork, fork)
            assert entries_in(target, 1)[-1].index == fork + 1
            await put(old)
            assert "has taken this backup over" in await failing(old)
            assert old.status().backup.shipped_index == 0
            assert listing(target, 2).parts == []
            for branches in [1, 2], [2]:
                await snapshot_shipped(new, target, 2)
                assert [*layout.list_branches(target)] == branches


@pytest.mark.slow
@pytest.mark.parametrize("source", ["backup", "data", "file.tar"])
def test_abandoning_commits_needs_both_until_and_take_over(data, target, source):
    def restored(name, *options):
        cli("restore", origin, "--target", data.with_name(name), *options)
        return data.with_name(name)

    def write(path):
        with connect(Notes, path, backup=target.name).serve() as notes:
            notes.execute(Notes.write, 1, "text")
            if path == data and source == "file.tar":
                cli("backup", origin, "--target", data)

    origin = data.with_name(source)
    write(data)
    end = entries_in(target)[-1].index
    refused = {restored("drill", "--until", end): "another data directory writes"}
    if source == "backup":
        refused[restored("outdated", "--take-over")] = "has grown since.*stop it, and restore again"
        write(data)
    else:
        refusal = cli("restore", origin, "--target", data, "--take-over", code=3).output
        assert "found no continuous backup" in refusal
    before = objects_in(target)
    for path, reason in refused.items():
        with pytest.raises(ConfigError, match=reason):
            write(path)
    assert objects_in(target) == before
    write(restored("earlier", "--until", end, "--take-over"))
    assert [*layout.list_branches(target)] == [1, 2]


@pytest.mark.slow
async def test_a_writer_that_was_idle_or_stopped_reports_a_takeover(data, target, caplog):
    second, third = data.with_name("second"), data.with_name("third")
    async with node_on(data, target) as first:
        await shipped(first)
        for copy in (second, third):
            shutil.copytree(data, copy)
            write_note(copy, Note(may_take_over=True))
        async with node_on(second, target) as node:
            await shipped(node)
        assert "has taken this backup over, with branch 2" in (error := await failing(first))
        assert errors_in(caplog) == [error]
        metrics = (await Monitoring(first)("GET", "/metrics", {}, b""))[2]
        assert b"dengine_sm_backup_failing 1.0\n" in metrics
    async with node_on(third, target) as node:
        await shipped(node)
    before = objects_in(target)
    for path in (data, second):
        caplog.clear()
        async with node_on(path, target) as node:
            await put(node)
            assert "This directory is not backed up" in await failing(node)
            assert (node.status().backup.shipped_index, len(errors_in(caplog))) == (0, 1)
    assert objects_in(target) == before


async def test_a_second_directory_and_a_copy_are_refused(data, target):
    other, copy = data.with_name("other"), data.with_name("copy")
    for path, given in ((data, target), (other, None)):
        async with node_on(path, given) as node:
            await put(node)
    shutil.copytree(data, copy)
    before = objects_in(target)
    for path in (other, copy):
        with pytest.raises(ConfigError, match="another data directory writes this backup"):
            await node_on(path, target).start()
    async with node_on(copy) as node:
        await put(node)
        assert "is a copy" in node.status().backup.error
    assert objects_in(target) == before
    assert not read_note(other).target


@pytest.mark.parametrize("takes_snapshot", [False, True])
async def test_a_backup_that_is_mounted_over_the_target_is_left_alone(data, target, takes_snapshot):
    other = new_target(data.with_name("disk"))
    async with node_on(data.with_name("other"), other) as node:
        await put(node)
    before = objects_in(other)
    async with node_on(data, target) as node:
        for _ in range(5):
            await shipped(node)
        shutil.move(target.name, data.with_name("hidden"))
        shutil.move(other.name, target.name)
        await (node.take_snapshot() if takes_snapshot else put(node))
        await until_async(lambda: not node.status().backup.shipped_index)
        assert "This directory is not backed up" in node.status().backup.error
    assert objects_in(target) == before


@pytest.mark.parametrize("own_writes", [0, 1, 5])
@pytest.mark.slow
async def test_a_rolled_back_directory_is_refused(data, target, faults, own_writes):
    async with node_on(data, target) as node:
        await put(node)
    shutil.copytree(data, older := data.with_name("older"))
    async with node_on(data, target) as node:
        await put(node, b"newer")
    shutil.copytree(older, data, dirs_exist_ok=True)  # with the same inodes, as on a volume
    before, faults.is_down = objects_in(target), True
    async with node_on(data, target) as node:
        for _ in range(own_writes):
            await put(node, b"other")
        faults.is_down = False
        await until_async(lambda: "an older copy" in (node.status().backup.error or ""))
        for _ in range(3):
            await put(node)
            await node.take_snapshot()
    async with node_on(data, target) as node:  # the entries that proved it are purged
        assert "an older copy" in node.status().backup.error
    assert objects_in(target) == before


async def test_the_backup_goes_on_after_a_recovery_that_lost_nothing(data, target):
    async with node_on(data, target) as node:
        await put(node)
    await go_on(node.config, "file", from_state=False)
    async with node_on(data) as node:
        await shipped(node)
    assert [one.term for one in entries_in(target)][-1] == 3  # the term 2 raises the revision


@pytest.mark.slow
async def test_an_empty_directory_does_not_start_beside_a_backup(data, target, faults):
    faults.is_down = True
    with pytest.raises(DataLossError, match=r"cannot be checked.*it is down"):
        await node_on(data, target).start()
    faults.is_down = False
    async with node_on(data, target) as node:
        await put(node)
    for path in data.glob("[!.]*"):  # as `rm -r data/*` does
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for given in (target, None):
        with pytest.raises(DataLossError, match=f"restore {target.name} --target {data}"):
            await node_on(data, given).start()


async def test_an_empty_directory_does_not_start_beside_a_silent_target(
    data, target, faults, clocks
):
    faults.answering.clear()
    starting = asyncio.ensure_future(node_on(data, target).start())
    await until_async(lambda: faults.unanswered)

    with pytest.raises(DataLossError, match=r"may be a lost disk.*does not answer"):
        await despite_silence(starting, clocks[-1])


async def test_an_empty_directory_does_not_start_beside_an_unmounted_disk(data, tmp_path):
    (mount_point := tmp_path / "disk").mkdir()

    with pytest.raises(DataLossError, match=r"may be a lost disk.*mount its disk"):
        await node_on(data, str(mount_point / "shop")).start()

    assert list(mount_point.iterdir()) == []


async def test_a_directory_with_data_waits_for_an_unmounted_disk(data, tmp_path):
    (mount_point := tmp_path / "disk").mkdir()
    async with node_on(data) as node:
        last = await put(node)

    async with node_on(data, str(mount_point / "shop")) as node:
        assert "mount its disk" in await failing(node)
        assert list(mount_point.iterdir()) == []
        new_target(mount_point / "shop")
        await shipped(node, last)


@pytest.mark.slow
def test_a_new_service_beside_an_empty_target_is_logged_or_forbidden(data, target, caplog):
    with (
        pytest.raises(DataLossError, match="holds no data"),
        connect(Notes, data, backup=target.name, create=False).serve(),
    ):
        pass
    assert list(Path(target.name).iterdir()) == []

    for create in (True, True, False):
        with connect(Notes, data, backup=target.name, create=create).serve() as notes:
            notes.execute(Notes.write, 1, "text")

    [warning] = [one.getMessage() for one in caplog.records if one.name == "dengine_sm.backup"]
    assert warning.startswith(f"{data}: is empty, and {target.name} has no backup")
    assert "create=False" in warning and "require_data" in warning


async def test_a_lost_log_is_reported_as_without_a_backup(data, target):
    async with node_on(data, target) as node:
        await put(node)
    shutil.rmtree(data / "log")
    for given in (target, None):
        with pytest.raises(DataLossError, match="recover"):
            await node_on(data, given).start()


@pytest.mark.slow
async def test_a_backup_is_changed_ended_and_not_begun_again_silently(data, target):
    other = new_target(data.with_name("other"))
    for given in (target, other, "off", None):
        async with node_on(data, given) as node:
            last = await put(node)
            assert (node.status().backup is None) == (given in ("off", None))
    assert (entries_in(target)[-1].index, listing(other).has_record) == (last - 3, True)
    async with node_on(data, target) as node:
        await shipped(node)
    assert entries_in(target) == local_entries(data)
    shutil.rmtree(target.name)
    new_target(Path(target.name))
    async with node_on(data, target) as node:
        assert "are gone" in await failing(node)


async def test_a_purge_reaches_the_backup_or_fails(data, target, faults):
    async with node_on(data, target, history=HistorySection("1d")) as node:
        await put(node, b"SECRET", b"person")
        await snapshot_shipped(node, target)
        await put(node, b"SECRET", b"person")
        await node.propose(encode_command(Delete(b"person")))
        faults.is_down = True
        await put(node)
        with pytest.raises(SnapshotError, match=r"not complete.*out of reach: it is down"):
            await purge(node)
        faults.is_down = False
        await purge(node)
        assert not any(b"SECRET" in one for one in objects_in(target).values())
        [snapshot] = listing(target).snapshots
        last = await shipped(node)
    assert entries_in(target)[0].index <= snapshot + 1 <= last == entries_in(target)[-1].index


async def test_the_status_has_the_backup_over_the_network(data, target):
    async with node_on(data, target) as node, NodeServer(node, listen="127.0.0.1:0") as server:
        last = await shipped(node)
        async with Client(server.address) as client:
            found = (await client.status())["backup"]
        page = json.loads((await Monitoring(node)("GET", "/status", {}, b""))[2])
        text = (await cli_async("status", "--target", server.address)).output
    facts = {"target": target.name, "shipped_index": last, "lag_s": 0, "lag_entries": 0}
    assert found == page["backup"] == {**facts, "error": None}
    assert f"backup.shipped_index {last}" in " ".join(text.replace(":", "").split())


def test_wrong_targets_are_refused(data):
    for backup, text in [
        (data / "backup", "overlaps the data directory"),
        (data.parent, "overlaps the data directory"),
        ("", "expected a directory, a URL or False"),
        (True, "expected a directory, a URL or False"),
    ]:
        with pytest.raises(ConfigError, match=text):
            connect(Notes, data, backup=backup)
    with pytest.raises(ConfigError, match="only for a directory"):
        connect(Notes, data, backup="./backup", readonly=True)
    shared = NodeConfig(
        NodeSection(data_dir=data), log=LogSection("nats"), backup=BackupSection("b")
    )
    with pytest.raises(ConfigError, match="only for the log 'embedded'"):
        NodeBuilder(shared).build()
    assert load_config(environ={"DENGINE_SM__BACKUP__TARGET": "OFF"}).backup.is_off
    assert not data.exists()


@pytest.mark.slow
def test_a_worker_with_a_backup_takes_over_from_a_script_without(data, target):
    with connect(Notes, data).serve() as script:
        script.execute(Notes.write, 1, "one")
        with connect(Notes, data, backup=target.name).serve() as worker:
            worker.execute(Notes.write, 2, "two")
            until(lambda: listing(target).snapshots)
        script.execute(Notes.write, 3, "three")
    assert entries_in(target)[-1] == local_entries(data)[-1]


@pytest.mark.slow
def test_object_storage_is_remembered_without_its_secret(data, monkeypatch):
    with S3Server() as s3:
        s3.use(monkeypatch)
        s3.answers_to_lose = 1
        for number, backup in enumerate([s3.url("shop"), None]):
            with connect(Notes, data, backup=backup).serve() as notes:
                notes.execute(Notes.write, number, "text")
        assert entries_in(open_target(s3.url("shop"))) == local_entries(data)
    assert SECRET.encode() not in (data / ".backup").read_bytes()
