"""No tool lets code without the old rules replay old commands, and each way out works."""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest
from node.backup.takeovers import before_branch, branches
from support.cli import cli_async
from support.damage import read_tree
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.tills import Till
from support.urls import url as url
from support.wallets import accepted_index, crash, total, wallet

from dengine_sm import NodeBuilder, NodeConfig, Survives
from dengine_sm.cli._exit_codes import NEGATIVE, NOT_COMPARED, OK
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection
from dengine_sm.errors import StorageFormatError, UpgradeRequiredError
from dengine_sm.log._embedded import segment_paths
from dengine_sm.node._backup import takeover
from dengine_sm.node._internal import core_of
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.snapshots import SnapshotStore

pytestmark = pytest.mark.usefixtures("prompt_departures")
DATA = Path("data")
HISTORY = HistorySection(max_age_s=10**6)
BACKED_UP = BackupSection("backup", interval_s=0.01)
RESTORING = BackupSection("backup", interval_s=0.01, auto_restore=True)
ACCEPT = "DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL"


class Free(Till):
    """Answers with a constant, so that no comparison of answers finds another fee."""

    fee = 0

    def apply(self, command):
        super().apply(command)
        return b"thanks"


class Charging(Free):
    snapshot_format = "till/2"
    readable_formats = ("till/1",)
    fee = 1


class Keeping(Charging):
    same_commands_as = ("till/1",)

    @property
    def fee(self):
        return 0 if self.entry.format == "till/1" else 1


OldOnDisk = wallet(1, Survives.KILL)
NewOnDisk = wallet(2, Survives.KILL)


@pytest.fixture(autouse=True)
def in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()


def code(machine):
    name = next(name for name, value in globals().items() if value is machine)
    return "--machine", f"{__name__}:{name}"


def node_of(machine, data, accept=0, **sections):
    section = NodeSection(data_dir=Path(data), accept_replay_until=accept)
    config = NodeConfig(section, history=HISTORY, **sections)
    return NodeBuilder(config).state_machine(machine).build()


async def serve(machine, data=DATA, *, deposits=3, is_killed=False, **settings):
    """Run a node that takes deposits of 100; return its last log index."""
    async with node_of(machine, data, **settings) as node:
        for _ in range(deposits):
            await node.propose(b"100")
        last = node.last_applied.index

        if "backup" in settings:
            await core_of(node).shipper.flush()
        if is_killed:
            await crash(node)
        return last


async def total_in(data, machine, **settings):
    async with node_of(machine, data, **settings) as node:
        return int(await node.query_bytes(b"total"))


async def refusal_of(data, machine=Charging, **settings):
    with pytest.raises(StorageFormatError, match="same_commands_as") as refused:
        await total_in(data, machine, **settings)
    return str(refused.value)


async def take_none(self):
    """Stands for a final snapshot that fails."""


def snapshots_in(data):
    """Return the snapshots of a directory, the newest first."""
    return SnapshotStore(Path(data, "snapshots")).list()


def damage_newest_snapshot(data):
    newest = snapshots_in(data)[0]
    assert newest.metadata.format.endswith("till/2")

    for path in newest.files():
        path.write_bytes(b"7" * path.stat().st_size)


# `verify --replay`


async def killed(**place):
    return await serve(Free, is_killed=True, **place)


async def stopped(**place):
    return await serve(Free, **place)


async def killed_after_an_empty_entry(**place):
    await serve(Free, **place)
    async with node_of(Free, DATA, **place) as node:
        await node.propose(b"")
        await crash(node)


async def upgraded_without_a_snapshot(**place):
    last = await killed(**place)
    await serve(Charging, deposits=1, is_killed=True, accept=last, **place)
    for snapshot in snapshots_in(DATA):
        shutil.rmtree(snapshot.directory)


async def stopped_on_disk(**place):
    await serve(OldOnDisk, **place)


async def killed_on_disk(**place):
    await serve(OldOnDisk, is_killed=True, **place)


async def stopped_and_lost_its_state(**place):
    await serve(OldOnDisk, **place)
    for state in DATA.glob("state-*"):
        shutil.rmtree(state)


async def verdict(machine, target, env=None):
    """Return the refusal that `verify --replay` reports, or None."""
    words = "verify", "--replay", "--target", target, *code(machine), "--json"
    result = await cli_async(*words, code=None, env=env)
    found = json.loads(result.stdout)

    if "same_commands_as" in (found["problem"] or ""):
        assert result.exit_code == NEGATIVE
        return found["problem"]

    assert result.exit_code == (OK if found["compared"] else NOT_COMPARED)
    return None


async def is_start_refused(machine, data, **settings):
    try:
        async with node_of(machine, data, **settings):
            return False
    except StorageFormatError:
        return True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prepare", "machine", "is_refused"),
    [
        (killed, Charging, True),
        (killed, Keeping, False),
        (stopped, Charging, False),
        (killed_after_an_empty_entry, Charging, True),
        (upgraded_without_a_snapshot, Charging, False),
        (stopped_on_disk, NewOnDisk, False),
        (killed_on_disk, NewOnDisk, False),
        (stopped_and_lost_its_state, NewOnDisk, True),
    ],
)
async def test_verify_foretells_the_start_on_a_directory(prepare, machine, is_refused):
    await prepare()
    before = read_tree(DATA)

    refusal = await verdict(machine, DATA)

    assert before == read_tree(DATA)
    assert is_refused == bool(refusal) == await is_start_refused(machine, DATA)


@pytest.mark.slow
@pytest.mark.parametrize(("prepare", "is_refused"), [(killed, True), (stopped, False)])
async def test_verify_foretells_the_start_on_a_continuous_backup(prepare, is_refused):
    await prepare(backup=BACKED_UP)

    refusal = await verdict(Charging, "backup")

    await cli_async("restore", "backup", "--target", "new")
    assert is_refused == bool(refusal) == await is_start_refused(Charging, "new")


@pytest.mark.slow
@pytest.mark.parametrize(("prepare", "is_refused"), [(killed, True), (stopped, False)])
async def test_verify_foretells_the_start_on_a_shared_log(url, prepare, is_refused):
    log = LogSection(url=url)
    await prepare(log=log)

    refusal = await verdict(Charging, url)

    assert is_refused == bool(refusal) == await is_start_refused(Charging, "new", log=log)


@pytest.mark.slow
async def test_verify_foretells_the_refusal_beside_an_old_host(url):
    log = LogSection(url=url)
    async with node_of(Free, DATA, log=log) as old:
        await old.propose(b"100")
        await old.take_snapshot()

        assert await verdict(Keeping, url) is None
        assert "would stop these hosts" in await verdict(Charging, url)
        assert await is_start_refused(Charging, "new", log=log)


def file_for(url, accepted=0):
    lines = ['node.data_dir = "data"', f"node.accept_replay_until = {accepted}"]
    if url:
        lines.append(f'log.url = "{url}"')
    Path("node.toml").write_text("\n".join(lines))
    return "node.toml"


@pytest.mark.slow
async def test_verify_counts_the_stored_state_of_a_host_that_a_file_names(url, monkeypatch):
    log = LogSection(url=url)
    with monkeypatch.context() as patch:
        patch.setattr(Snapshotter, "take_last", take_none)
        await stopped_on_disk(log=log)

    assert await verdict(NewOnDisk, url)
    assert await verdict(NewOnDisk, file_for(url)) is None
    assert not await is_start_refused(NewOnDisk, DATA, log=log)


@pytest.mark.slow
async def test_verify_reports_what_a_kill_of_the_running_service_would_leave():
    async with node_of(Free, DATA) as old:
        await old.propose(b"100")

        refusal = await verdict(Charging, DATA)

    assert refusal.startswith("a start of this code would be refused: the log has version 'till/1'")
    assert await verdict(Charging, DATA) is None


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
async def test_verify_follows_accept_replay_until_of_a_file(url, is_shared):
    sections = {"log": LogSection(url=url)} if is_shared else {}
    file_with = partial(file_for, is_shared and url)
    await stopped(**sections)
    await cli_async("call", "100", "--target", file_with(0), *code(Free))  # takes no snapshot

    last = accepted_index(await verdict(Charging, file_with(0)))

    assert await verdict(Charging, file_with(last - 1))
    assert await is_start_refused(Charging, DATA, accept=last - 1, **sections)
    assert await verdict(Charging, file_with(last)) is None
    assert await verdict(Charging, file_with(0), env={ACCEPT: str(last)}) is None
    assert await total_in(DATA, Charging, accept=last, **sections) == 399


# The ways out of each refusal

WAYS_OUT = pytest.mark.parametrize(
    ("way_out", "expected"), [("old code", 300), ("listed", 300), ("accepted", 297)]
)


async def total_after(way_out, refusal, data, **sections):
    """Take a way out of a refused start, and return the total that version 2 then serves."""
    if way_out == "old code":
        await total_in(data, Free, **sections)
        return await total_in(data, Charging, **sections)

    if way_out == "listed":
        return await total_in(data, Keeping, **sections)

    await total_in(data, Charging, accept=accepted_index(refusal), **sections)
    return await total_in(data, Charging, **sections)


def tool_for(way_out, refusal):
    """Return the code and the environment with which a refused command takes a way out."""
    machine = {"old code": Free, "listed": Keeping, "accepted": Charging}[way_out]
    accepted = accepted_index(refusal) if way_out == "accepted" else None
    return code(machine), {ACCEPT: accepted and str(accepted)}


@pytest.mark.slow
@WAYS_OUT
@pytest.mark.parametrize("source", ["backup", pytest.param("data", marks=pytest.mark.exhaustive)])
async def test_a_restore_to_a_point_before_the_upgrade_is_not_upgraded(source, way_out, expected):
    point = await serve(Free, is_killed=True, backup=BACKED_UP)
    await serve(Free, backup=BACKED_UP)
    await serve(Charging, backup=BACKED_UP)

    await cli_async("restore", source, "--until", point, "--target", "new")

    refusal = await refusal_of("new")
    assert refusal == await refusal_of("new")
    assert await total_after(way_out, refusal, "new") == expected


@pytest.mark.slow
@WAYS_OUT
async def test_auto_restore_after_a_kill(way_out, expected, monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 0)
    await killed(backup=RESTORING)
    before = read_tree(Path("backup"))

    refusal = await refusal_of("new", backup=RESTORING)

    assert before == read_tree(Path("backup"))
    assert await total_after(way_out, refusal, "new", backup=RESTORING) == expected


@pytest.mark.slow
async def test_auto_restore_leaves_the_backup_to_an_instance_that_has_stopped_unsaved(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Snapshotter, "take_last", take_none)
        await stopped(backup=RESTORING)

    await refusal_of("new", backup=RESTORING)

    assert branches() == [1]
    assert await total_in(DATA, Free, backup=RESTORING) == 300


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["stop", "listed"])
async def test_auto_restore_leaves_the_old_instance_serving(way_out, monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 1000)
    monkeypatch.setattr(takeover, "_LOOKS", 100_000)
    async with node_of(Free, DATA, backup=RESTORING) as old:
        await old.propose_many([b"100", b"100"])
        await core_of(old).shipper.flush()

        refusal = await refusal_of("new", backup=RESTORING)

        assert "stop the old instance cleanly" in refusal
        assert branches() == [1]
        await old.propose(b"100")

        if way_out == "stop":
            await old.stop()
        machine = Charging if way_out == "stop" else Keeping
        assert await total_in("new", machine, backup=RESTORING) == 300


@pytest.mark.slow
async def test_auto_restore_replays_no_command_that_comes_after_its_trial(monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 1000)
    monkeypatch.setattr(takeover, "_LOOKS", 100_000)
    await serve(Free, deposits=2, backup=RESTORING)
    async with node_of(Free, DATA, backup=RESTORING) as old:
        before_branch(monkeypatch, 2, lambda: old.propose(b"100"))

        assert await total_in("new", Charging, backup=RESTORING) == 300


@pytest.mark.slow
@WAYS_OUT
async def test_the_backup_of_a_crashed_directory(way_out, expected):
    await killed()
    before = read_tree(DATA)
    backup = "backup", "monday.tar", "--target", DATA

    refusal = (await cli_async(*backup, *code(Charging), code=4)).stderr

    assert "run this command with the code of 'till/1'" in refusal
    assert (before, False) == (read_tree(DATA), Path("monday.tar").exists())

    machine, env = tool_for(way_out, refusal)
    await cli_async(*backup, *machine, env=env)
    await cli_async("restore", "monday.tar", "--target", "new")

    assert before == read_tree(DATA)
    assert await total_in("new", Charging) == expected


@pytest.mark.slow
async def test_the_new_code_backs_up_a_directory_on_which_the_old_code_has_stopped():
    await killed()
    await total_in(DATA, Free)

    await cli_async("backup", "monday.tar", "--target", DATA, *code(Charging))

    await cli_async("restore", "monday.tar", "--target", "new")
    assert await total_in("new", Charging) == 300


@pytest.mark.slow
@WAYS_OUT
async def test_recover(way_out, expected):
    await serve(Free, deposits=4, is_killed=True)
    (segment,) = segment_paths(DATA / "log")
    head, _, tail = segment.read_bytes().rpartition(b"100")
    segment.write_bytes(head + b"999" + tail)
    recover = "recover", "--target", DATA

    survey = (await cli_async(*recover, *code(Charging), code=4)).stderr
    refusal = (await cli_async(*recover, "--from", "log", *code(Charging), code=4)).stderr

    assert "run this command with the code of 'till/1'" in survey
    assert not [*DATA.glob("before-recovery-*")]

    machine, env = tool_for(way_out, refusal)
    await cli_async(*recover, "--from", "log", *machine, env=env)

    assert await total_in(DATA, Charging) == expected


@pytest.mark.slow
@pytest.mark.parametrize("words", [["move"], ["cluster", "seed"]], ids=" ".join)
async def test_a_crashed_directory_reaches_a_shared_log_only_with_the_old_rules(url, words):
    await killed()
    command = *words, DATA, "--target", url

    refused = await cli_async(*command, *code(Charging), code=4)
    await cli_async(*command, *code(Free))

    assert "run this command with the code of 'till/1'" in refused.stderr
    assert await total_in("new", Charging, log=LogSection(url=url)) == 300


# Data that has the version entry


@pytest.mark.slow
@pytest.mark.parametrize("way", ["start", "recover", "restore", "auto_restore"])
async def test_upgraded_data_opens_although_its_newest_snapshot_is_damaged(way, monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 0)
    await stopped(backup=BACKED_UP)
    await serve(Charging, deposits=1, is_killed=True, backup=BACKED_UP)
    damage_newest_snapshot(DATA)
    max(Path("backup/snapshots").glob("*/*")).write_bytes(b"damaged")

    if way == "recover":
        await cli_async("recover", "--target", DATA, "--from", "log", *code(Charging))
    elif way == "restore":
        await cli_async("restore", "backup", "--target", "new")

    data = DATA if way in ("start", "recover") else "new"
    section = RESTORING if way == "auto_restore" else BackupSection("off")
    assert await total_in(data, Charging, backup=section) == 399


@pytest.mark.slow
@pytest.mark.parametrize("way", ["start", "recover", "restore"])
async def test_old_commands_replay_if_a_later_version_entry_names_the_code(way):
    # A state on disk needs no snapshot at its stop, so only the upgrade's has the old commands.
    await stopped_on_disk()
    entry = await serve(NewOnDisk, deposits=0)
    await serve(NewOnDisk, deposits=1)
    for path in (*DATA.glob("state-*"), *(snapshot.directory for snapshot in snapshots_in(DATA))):
        shutil.rmtree(path)

    if way == "recover":
        (DATA / "STATE").unlink()
        await cli_async("recover", "--target", DATA, "--from", "log", *code(NewOnDisk))
    elif way == "restore":
        await cli_async("restore", DATA, "--until", entry, "--target", "new")
        with pytest.raises(UpgradeRequiredError):
            await node_of(OldOnDisk, "new").start()

    async with node_of(NewOnDisk, "new" if way == "restore" else DATA) as node:
        assert await total(node) == (300 if way == "restore" else 400)
