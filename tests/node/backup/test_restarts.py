"""A backup whose writers live briefly, and take it over from each other."""

import asyncio
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

import pytest
from node.backup.clock import virtual_clocks
from node.backup.stepped import Backup, Killed, MemoryTarget, Watched, restore, state_of
from support.variants import spread

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.backup import ObjectMissingError
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._backup import layout, snapshots_and_checks
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.reader import InContinuousBackup
from dengine_sm.node._backup.schedule import BRIEF_CLOSE_S, CHECK_S, CLOSE_S, Schedule
from dengine_sm.node._backup.snapshots_and_checks import SNAPSHOT_AGE_S
from dengine_sm.node._backup.takeover import Takeover

slow = pytest.mark.slow
MONTH = HistorySection("30d")


class Lives:
    """Runs one writer after the other, each on a directory that a takeover has filled."""

    def __init__(self, root):
        self.root, self.target, self._numbers = root, MemoryTarget(), count()
        self.history, self.requests = None, []
        """The requests are those of the last life, from its takeover to its close."""

    def _record(self, method, name):
        self.requests.append(f"{method} {name.partition('/')[0]}")

    async def take_over(self):
        data, self.requests = self.root / f"data{next(self._numbers)}", []
        if self.target.objects:
            data.mkdir()
            with TemporaryDirectory() as scratch:
                takeover = Takeover(Watched(self.target, self._record), Path(scratch), lambda: None)
                await asyncio.to_thread(takeover.run, data, lambda _: None)
        return data

    async def live(self, writes, value=b"value"):
        """Each request of the writer takes longer than a close waits for plain upkeep."""

        def slowly(method, name):
            self._record(method, name)
            self.target.clock.advance(BRIEF_CLOSE_S / 2)

        async with Backup(await self.take_over(), self.target, history=self.history) as backup:
            backup.before = slowly
            for _ in range(writes):
                await backup.put(value=value)
                await asyncio.to_thread(backup.rounds.run, backup.clock.now() + CHECK_S)
            backup.schedule.close()
            await backup.steps(0)
            assert backup.rounds.error is None

    async def value(self):
        return (await state_of(await self.take_over())).get(b"key")

    def snapshots(self):
        return self.target.list("snapshots/")


@pytest.fixture
def lives(tmp_path, monkeypatch):
    # These writers stop cleanly, but do not say so. A takeover would add an entry for the revision.
    monkeypatch.setattr(Takeover, "_is_handed_over", lambda _: True)
    return Lives(tmp_path)


@slow
@pytest.mark.parametrize(("history", "writes"), spread([None, MONTH], [1, 0]))
async def test_the_requests_of_a_life_do_not_follow_the_earlier_lives(
    lives, writes, history, monkeypatch
):
    monkeypatch.setattr(snapshots_and_checks, "_MOST_BRANCHES", 8)
    lives.history, records = history, []
    await lives.live(1)
    for _ in range(40):
        await lives.live(writes)
        records.append(lives.requests.count("read branches"))
        assert len(lives.requests) < 90

    assert max(records[25:]) <= max(records[:25])
    assert len(lives.snapshots()) == (8 if history else 2)
    assert history or len(lives.target.objects) < 40
    assert await lives.value() == b"value"


@slow
async def test_instances_that_die_at_their_start_add_no_requests(lives):
    await lives.live(1)
    counts = set()
    for _ in range(6):
        await lives.take_over()
        counts.add(len(lives.requests))

    assert (len(counts) <= 2, await lives.value()) == (True, b"value")


@slow
@pytest.mark.parametrize(("writes", "count"), [(20, 0), (100, 1)])
async def test_many_ranges_of_earlier_branches_ask_for_a_snapshot(lives, writes, count):
    await lives.live(writes)
    await lives.live(0)

    await lives.take_over()

    assert len(lives.snapshots()) == count
    assert lives.requests.count("read log") == (0 if count else writes)


@slow
async def test_a_short_life_renews_an_old_snapshot(lives):
    for value in b"a", b"b", b"c", b"d":
        await lives.live(1, value)
        lives.target.expire(7 * 86400)
        assert await lives.value() == value
        lives.target.clock.advance(SNAPSHOT_AGE_S + 1)


async def test_idle_short_lives_on_a_lasting_disk_keep_one_copy_of_their_snapshot(tmp_path):
    async with Backup(tmp_path / "data", target := MemoryTarget()) as backup:
        await backup.steps(0)
        last = await backup.ship(1)
        for _ in range(3):
            backup.begin()
            backup.schedule.close()
            await backup.steps(SNAPSHOT_AGE_S + 1)

    assert (backup.listing().copies, len(target.list("parts/"))) == ({last: [2]}, 1)


@slow
async def test_the_parts_of_uploads_that_were_given_up_are_deleted(tmp_path, monkeypatch):
    def kill(method, name):
        if method == "create" and name.startswith("snapshots/"):
            raise Killed

    async with Backup(tmp_path / "data", target := MemoryTarget(), history=MONTH) as backup:
        await backup.steps(0)
        await backup.snapshot()
        await backup.steps(1)
        monkeypatch.setattr(layout, "_INLINE_BYTES", 1)
        last = await backup.ship(1, b"large")
        needed = target.list("parts/")
        await backup.node.take_snapshot()  # at the index that names the large range
        for _ in range(3):
            backup.begin()
            backup.before = kill
            with pytest.raises(Killed):
                await backup.steps(0)
            assert len(target.list("parts/")) == len(needed) + 1

        backup.before = lambda *_: None
        await backup.steps(CHECK_S)

    assert target.list("parts/") == sorted(
        needed + layout.read_manifest(target, 1, last).parts.names()
    )
    assert len(needed) == 2
    assert await asyncio.to_thread(restore, target, tmp_path / "new") == last


@slow
@pytest.mark.parametrize("kind", ["snapshots", "parts"])
async def test_a_damaged_snapshot_is_replaced_by_an_earlier_one_at_its_index(lives, kind, tmp_path):
    await lives.live(1)
    for _ in range(3):
        lives.target.clock.advance(SNAPSHOT_AGE_S + 1)
        await lives.live(0)
    assert (len(lives.snapshots()), lives.target.list("log/")) == (2, [])
    lives.target.objects[name := lives.target.list(kind)[-1]] += b"x"

    source = InContinuousBackup(lives.target, tmp_path)
    assert source.snapshot(*source.starts())
    assert name in str(source.catalog.damaged.values())
    assert await lives.value() == b"value"


@slow
async def test_messages_name_only_a_few_branches_that_can_help(lives, tmp_path):
    for _ in range(8):
        await lives.live(1)

    note = InContinuousBackup(lives.target, tmp_path).other_branches()
    assert "also has branch 5, 7, 9, 11, 13, and 2 more from 1 on;" in note
    lives.target.delete_many([name for name in lives.target.objects if "/00000001" in name[:18]])
    with pytest.raises(ObjectMissingError, match=r"lifecycle rule has deleted it$"):
        await lives.take_over()


@slow
@pytest.mark.parametrize("is_too_slow", [False, True])
async def test_a_stop_waits_for_an_overdue_snapshot_or_logs_an_error(
    is_too_slow, tmp_path, monkeypatch, caplog
):
    def slowly(target, name, data):
        if name.startswith("parts/"):
            stopping.wait(30)
            clocks[-1].advance(CLOSE_S if is_too_slow else CLOSE_S / 2)
            stopped.wait(30 * is_too_slow)
        create(target, name, data)

    def node():
        section = BackupSection(str(tmp_path / "backup"))
        return NodeBuilder(
            NodeConfig(NodeSection(data_dir=tmp_path / "data"), backup=section)
        ).build()

    (tmp_path / "backup").mkdir()
    create, stopping, stopped = DirectoryTarget.create, Event(), Event()
    with virtual_clocks() as clocks:
        async with node() as first:
            await first.propose(encode_command(Put(b"key", b"value")))
        monkeypatch.setattr(snapshots_and_checks, "SNAPSHOT_AGE_S", -3600)
        monkeypatch.setattr(DirectoryTarget, "create", slowly)
        close = Schedule.close
        monkeypatch.setattr(Schedule, "close", lambda self: (close(self), stopping.set()))
        async with node():
            pass
        stopped.set()

    assert ("stops before an overdue snapshot" in caplog.text) == is_too_slow
    assert (tmp_path / "backup/snapshots").exists() != is_too_slow
