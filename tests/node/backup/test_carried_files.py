"""A restored directory gets the checksums of the answers, and the names of the options."""

import asyncio
import struct
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest
from node.backup.stepped import INTERVAL_S, Backup, MemoryTarget, restore
from node.backup.takeovers import before_branch, branches, node_on
from support.cli import cli_async
from support.polling import until_async
from support.tills import Dearer, Till
from support.wallets import crash, node_of

from dengine_sm._base.option_names import NotedOptions
from dengine_sm._tools.purge import purge
from dengine_sm.config import BackupSection, HistorySection
from dengine_sm.errors import DEngineError
from dengine_sm.node._backup import layout, rounds, takeover
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.merging import LEAST_SHIPMENTS
from dengine_sm.node._backup.schedule import CHECK_S
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.carried_files import read_notes, write_notes
from dengine_sm.node._state.data_directory import OPTIONS
from dengine_sm.node._state.noted_options import options_in, write_options
from dengine_sm.node._versions.replayed_answers import _SLOTS, ANSWERS

may_answer = threading.Event()
BACKED_UP = BackupSection("backup", interval_s=0.01)
HANDING_OVER = attrs.evolve(BACKED_UP, auto_restore=True)


class Slow(Till):
    def apply(self, command):
        if command == b"7":
            may_answer.wait()
        return super().apply(command)


@pytest.fixture(autouse=True)
def in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()


def notes_of(data, last=1000):
    return read_notes(Path(data), 1, last)


def indexes_in(notes):
    return [index for index, _ in struct.iter_unpack("<QQ", notes)]


def noted_in_backup(target):
    contents = [layout.read_content(target, name)[0] for name in target.list("log/")]
    return indexes_in(b"".join(layout.notes_in(content, 0) for content in contents))


async def ship(backup, count):
    for _ in range(count):
        index = (await backup.node.propose(b"100")).index
        await backup.steps(INTERVAL_S + 0.001)
    return index


@asynccontextmanager
async def unanswered(node):
    """Have a command in the log that is answered when the block ends; yield its index."""
    may_answer.clear()
    index = core_of(node).log.last_log_id.index + 1
    answer = asyncio.create_task(node.propose(b"7"))
    try:
        await until_async(lambda: core_of(node).log.last_log_id.index == index)
        yield index
    finally:
        may_answer.set()
        await answer


async def lose_disk(machine=Till, backup=BACKED_UP):
    """Leave two commands in the backup and in the directory `old`, and no snapshot of them."""
    node = node_of(machine, Path("old"), backup=backup)
    await node.start()
    await node.propose_many([b"100", b"5"])
    await core_of(node).shipper.flush()
    await crash(node)


async def test_merged_ranges_keep_the_checksums_and_until_cuts_them():
    async with Backup(Path("old"), MemoryTarget(), machine=Till) as backup:
        last = await ship(backup, LEAST_SHIPMENTS + 2)
        await backup.steps(CHECK_S)
        assert backup.listing().merged

        await asyncio.to_thread(restore, backup.target, Path("whole"))
        await asyncio.to_thread(restore, backup.target, Path("part"), until=last - 5)

    assert last in indexes_in(notes_of("whole"))
    assert notes_of("whole") == notes_of("old", last)
    assert notes_of("part") == notes_of("old", last - 5)


async def test_the_checksums_cost_no_request():
    requests = []
    for name, machine, write in ("keys", None, Backup.ship), ("till", Till, ship):
        async with Backup(Path(name), MemoryTarget(), machine=machine) as backup:
            await write(backup, 3)
            requests.append(backup.requests)

    assert "create log" in requests[0]
    assert requests[0] == requests[1]


async def test_each_branch_has_the_checksums_of_its_own_history():
    target = MemoryTarget()
    async with Backup(Path("first"), target, machine=Till) as backup:
        fork = await ship(backup, 2)
        await backup.node.propose_many([b"1", b"2", b"3"])
        await backup.steps(INTERVAL_S + 0.001)

    restore(target, Path("second"), until=fork + 1)
    async with Backup(Path("second"), target, machine=Till) as backup:
        last = await ship(backup, 1)
        restore(target, Path("third"))
    restore(target, Path("abandoned"), branch=1)

    assert indexes_in(notes_of("third"))[-3:] == [fork, fork + 1, last]
    assert notes_of("third") == notes_of("second", last)
    assert notes_of("abandoned") == notes_of("first", fork + 3)


async def test_an_entry_waits_for_its_answer_but_not_at_a_stop():
    async with Backup(Path("old"), MemoryTarget(), machine=Slow) as backup:
        await ship(backup, 1)
        async with unanswered(backup.node) as slow:
            await backup.steps(INTERVAL_S + 0.001)
            assert backup.rounds.shipped == slow - 1

        await backup.steps(INTERVAL_S + 0.001)
        assert noted_in_backup(backup.target)[-1] == backup.rounds.shipped == slow

        async with unanswered(backup.node) as last:
            backup.schedule.close()
            await backup.steps(0)
            assert backup.rounds.shipped == last


async def test_erasing_a_part_of_a_merged_range_erases_its_checksums():
    history = HistorySection(max_age_s=10**6)
    async with Backup(Path("old"), MemoryTarget(), history=history, machine=Till) as backup:
        await ship(backup, 3)
        erased = (await backup.node.take_snapshot()).last_included.index
        last = await ship(backup, LEAST_SHIPMENTS)
        await backup.steps(CHECK_S)
        assert backup.listing().merged[0].first < erased < backup.listing().merged[0].last

        flushed = backup.schedule.flush(erases=True)
        await backup.steps(0)

    assert flushed.result() is None
    assert noted_in_backup(backup.target) == [*range(erased + 1, last + 1)]


@pytest.mark.slow
async def test_a_purge_erases_the_checksums_in_the_backup():
    target = DirectoryTarget(Path("backup"))
    async with node_of(Till, Path("old"), backup=BACKED_UP) as node:
        secret = (await node.propose(b"1234")).index
        await core_of(node).shipper.flush()
        assert secret in noted_in_backup(target)

        await purge(node)

        assert secret not in noted_in_backup(target)


@pytest.mark.parametrize("source", ["backup", "old"])
async def test_a_restored_directory_refuses_other_rules(source):
    await lose_disk()
    Path("new").mkdir()
    write_notes(Path("new"), struct.pack("<QQ", 900, 1))  # as `rm -r new/*` leaves it

    await cli_async("restore", source, "--target", "new", "--until", last := noted_last())

    assert notes_of("new") == notes_of("old", last)
    with pytest.raises(DEngineError, match="accept_replay_until"):
        await node_of(Dearer, Path("new")).start()
    async with node_of(Till, Path("new")) as node:
        assert await node.query_bytes(b"total") == b"103"


def noted_last():
    return indexes_in(notes_of("old"))[-1]


@pytest.mark.slow
@pytest.mark.parametrize("backup", [BACKED_UP, HANDING_OVER], ids=["plain", "auto_restore"])
async def test_auto_restore_refuses_other_rules_without_a_last_snapshot(backup):
    await lose_disk(backup=backup)

    with pytest.raises(DEngineError, match="accept_replay_until"):
        await node_on("new", Dearer, backup=HANDING_OVER).start()

    # The trial finds the difference before the takeover, unless the writer may leave a snapshot.
    assert (branches() == [1]) == (backup is BACKED_UP)
    async with node_on("third", Till, backup=HANDING_OVER) as node:
        assert await node.query_bytes(b"total") == b"103"


@pytest.mark.slow
async def test_a_handover_to_a_new_rule_is_not_refused_and_has_the_last_answer(monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 1000)
    monkeypatch.setattr(takeover, "_LOOKS", 100_000)
    monkeypatch.setattr(rounds, "handover_s", lambda _: 1000)
    new = node_on("new", Dearer, backup=HANDING_OVER)

    async with node_on("old", Slow, backup=HANDING_OVER) as old:
        await old.propose(b"100")
        await core_of(old).shipper.flush()
        async with unanswered(old) as last:
            starting = asyncio.create_task(new.start())
            await until_async(core_of(old).is_replaced)

        await starting
        total = await new.query_bytes(b"total")
        noted = indexes_in(read_notes(Path("old"), last, last))
        shipped = noted_in_backup(DirectoryTarget(Path("backup")))
        await new.stop()

    assert total == b"105"
    assert noted == [last]
    assert last in shipped


def note_option(name):
    write_options(Path("old"), NotedOptions("plugin", frozenset({name})))


async def test_a_restore_puts_the_newest_names_of_options_back():
    async def restart_and_restore(name):
        backup.begin()
        await backup.steps(0)
        await asyncio.to_thread(restore, backup.target, Path(name))
        return options_in(Path(name)).names

    async with Backup(Path("old"), MemoryTarget()) as backup:
        note_option("first")
        await backup.ship(1)
        assert await restart_and_restore("a") == {"first"}

        note_option("second")
        assert await restart_and_restore("b") == {"second"}

        Path("old", OPTIONS).unlink()
        assert await restart_and_restore("c") == set()


@pytest.mark.slow
async def test_auto_restore_has_the_names_of_options_before_it_takes_over(monkeypatch):
    async def look():
        found.append(Path("new", OPTIONS).read_bytes())

    async with node_on("old", "memory", backup=HANDING_OVER) as old:
        Path("old", OPTIONS).write_bytes(b"names")
        await old.propose(b"")

    found = []
    before_branch(monkeypatch, 2, look)
    async with node_on("new", "memory", backup=HANDING_OVER):
        assert found == [b"names"]


async def test_a_bumped_revision_keeps_the_names_of_options():
    target = DirectoryTarget(Path("backup"))
    async with Backup(Path("old"), target, clock=MemoryTarget().clock) as backup:
        note_option("database")
        await backup.ship(1)

    await cli_async("restore", "backup", "--target", "new", "--bump-revision", 100)

    assert options_in(Path("new")).names == {"database"}


def test_notes_wrap_around_their_file_and_a_slot_of_an_earlier_entry_is_left_out():
    def packed(*indexes):
        return b"".join(struct.pack("<QQ", index, 7) for index in indexes)

    later = packed(_SLOTS - 1, _SLOTS, _SLOTS + 1, _SLOTS + 3)

    write_notes(Path(), packed(1, 2))
    write_notes(Path(), later)

    assert read_notes(Path(), _SLOTS - 2, _SLOTS + 4) == later
    assert read_notes(Path(), 1, 2) == packed(2)
    assert Path(ANSWERS).stat().st_mode & 0o077 == 0
