"""A backup over time: merged ranges, a store that deletes by age, and later branches."""

import asyncio
from itertools import count

import pytest
from node.backup.stepped import (
    Backup,
    Killed,
    MemoryTarget,
    PlainTarget,
    Watched,
    restore,
    state_of,
)

from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import HistorySection
from dengine_sm.node._backup import layout, merging
from dengine_sm.node._backup.schedule import CHECK_S

DAY_S = 86400
MONTH = HistorySection("30d")


@pytest.fixture
def restored(tmp_path):
    """Return a function that restores a backup, and returns the position and the value there."""

    async def restored(target, until=None):
        data = tmp_path / f"restored{next(numbers)}"
        index = await asyncio.to_thread(restore, target, data, until)
        return index, (await state_of(data)).get(b"key")

    numbers = count()
    return restored


@pytest.fixture
async def backup(tmp_path):
    async with Backup(tmp_path / "data", MemoryTarget(), history=MONTH) as backup:
        await backup.steps(0)
        yield backup


@pytest.mark.slow
@pytest.mark.parametrize("kind", [MemoryTarget, PlainTarget])
async def test_ranges_are_merged_and_each_position_stays(kind, tmp_path, restored):
    requests = []
    async with Backup(tmp_path / "data", target := kind(), interval_s=1) as backup:
        backup.before = lambda method, _: requests.append(method)
        await backup.steps(0)
        indexes = [await backup.ship(1, b"%d" % number) for number in range(620)]

    assert len(target.objects) < 25
    assert sum(one.startswith(("create", "list")) for one in requests) < 1.1 * len(indexes)
    assert ("delete" in requests) == (kind is PlainTarget)
    for number in 0, 300, 619:
        assert await restored(target, indexes[number]) == (indexes[number], b"%d" % number)


@pytest.mark.slow
async def test_a_merge_that_is_killed_at_any_request_is_finished_later(
    tmp_path, restored, monkeypatch
):
    def kill(method, name):
        if next(moments) == fatal:
            raise Killed

    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    for fatal in count():
        async with Backup(tmp_path / f"data{fatal}", PlainTarget()) as backup:
            await backup.steps(0)
            last, moments = await backup.ship(10), count()
            backup.before = backup.after = kill
            try:
                await backup.steps(CHECK_S)
                break
            except Killed:
                backup.begin()
            assert await restored(backup.target) == (last, b"value")
            last = await backup.ship(5)
            await backup.steps(CHECK_S)

            found = backup.listing()
            spans = [*found.merged, *((one, one) for one in found.ranges)]
            assert sorted(at for a, b in spans for at in range(a, b + 1)) == [*range(1, last + 1)]
            assert await restored(backup.target) == (last, b"value")
    assert fatal > 30


async def test_a_merged_range_that_reads_back_damaged_replaces_nothing(backup, restored):
    def damage(method, name):
        if method == "create" and "-" in name:
            backup.target.objects[name] = backup.target.objects[name][:-1]

    last, backup.after = await backup.ship(40), damage
    await backup.steps(CHECK_S)

    assert "is damaged" in backup.rounds.error
    assert (len(backup.listing().ranges), backup.listing().merged) == (40, [])
    assert await restored(backup.target) == (last, b"value")


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 2])
async def test_a_rule_that_deletes_after_a_week_never_harms_the_newest_state(
    backup, restored, writes, caplog
):
    last = await backup.ship(1)
    for _ in range(20):
        await backup.steps(DAY_S)
        last = await backup.ship(writes) if writes else last
        backup.target.expire(7 * DAY_S)

        assert await restored(backup.target) == (last, b"value")
    assert "objects have vanished" in caplog.text
    assert "is failing" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["log", "parts", "snapshots", ""])
async def test_a_loss_is_reported_and_healed_at_the_next_check(backup, restored, kind, caplog):
    await backup.ship(2)
    await backup.snapshot()
    last = await backup.ship(3)
    await backup.steps(CHECK_S)
    backup.target.delete_many([layout.range_name(1, 1), *backup.target.list(kind)])

    await backup.steps(CHECK_S)

    assert "objects have vanished" in caplog.text
    assert (backup.rounds.error, backup.rounds.shipped) == (None, last)
    assert await restored(backup.target) == (last, b"value")


async def test_a_loss_shows_in_the_status_until_it_is_healed(backup):
    def note_status(method, name):
        if name.startswith("parts/"):
            seen.add((backup.rounds.shipped, backup.rounds.error))

    await backup.ship(3)
    seen, backup.before = set(), note_status
    backup.target.delete(name := layout.range_name(1, 2))

    await backup.steps(CHECK_S)

    [(shipped, error)] = seen
    assert (shipped, name in error, "cannot be restored" in error) == (0, True, True)


async def test_a_writer_finds_its_place_without_listing_the_whole_log(backup, monkeypatch):
    def down(method, name):
        raise TargetUnavailableError("it is down")

    def list_from(prefix, after):
        listed.extend(names := MemoryTarget.list_from(backup.target, prefix, after))
        return names

    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 1000)
    listed, backup.target.list_from = [], list_from
    backup.begin()
    await backup.ship(100)
    backup.before = down
    await backup.ship(1)
    backup.before, last = lambda *_: None, await backup.put()
    listed.clear()

    requests = await backup.steps(1)

    assert backup.rounds.shipped == last
    assert 0 < len(listed) <= 64 and not {"list ", "list log"} & {*requests}


@pytest.mark.slow
@pytest.mark.parametrize("goes_back", [False, True])
async def test_a_restored_directory_uploads_no_state(backup, restored, goes_back, tmp_path):
    await backup.snapshot()
    earlier, target = await backup.ship(1), backup.target
    await backup.ship(1)
    await asyncio.to_thread(restore, target, tmp_path / "new", earlier if goes_back else None)
    parts = target.list("parts/")

    async with Backup(tmp_path / "new", target, history=MONTH) as new:
        await new.steps(0)
        last = await new.ship(2, b"new")
        await new.steps(CHECK_S)

    assert (target.list("parts/"), new.rounds.shipped) == (parts, last)
    assert await restored(target) == (last, b"new")


@pytest.mark.slow
@pytest.mark.parametrize("abandons_snapshot", [False, True])
async def test_going_back_keeps_the_history_before_it(restored, abandons_snapshot, tmp_path):
    positions = {}
    async with Backup(tmp_path / "data", target := MemoryTarget()) as backup:
        for value in b"a", b"b", b"c":
            await backup.snapshot()
            positions[value] = await backup.ship(1, value)
        if abandons_snapshot:
            await backup.snapshot()
        await backup.ship(1, b"a mistake")
    await asyncio.to_thread(restore, target, tmp_path / "new", positions[b"c"])

    async with Backup(tmp_path / "new", target) as new:
        await new.ship(1)
        await new.steps(CHECK_S)
        oldest = b"c" if abandons_snapshot else b"b"
        assert await restored(target, positions[oldest]) == (positions[oldest], oldest)
        await new.snapshot()
        await new.ship(1)

    assert await restored(target, positions[b"c"]) == (positions[b"c"], b"c")


async def test_a_restore_follows_the_ranges_that_are_merged_meanwhile(backup, restored):
    def merge(method, name):
        if name == layout.range_name(1, 20) and not backup.listing().merged:
            backup.step(CHECK_S)

    last = await backup.ship(40)

    assert await restored(Watched(backup.target, merge)) == (last, b"value")
    assert backup.listing().ranges == [last]


async def test_a_purge_erases_the_beginning_of_a_merged_range(backup, restored):
    await backup.ship(20, b"SECRET")
    await backup.snapshot()
    last = await backup.ship(40)
    await backup.steps(CHECK_S)
    assert backup.listing().merged == [(1, last - 1)]

    done = backup.schedule.flush(erases=True)
    await backup.steps(0)

    assert done.result(0) is None
    assert not any(b"SECRET" in backup.target.read(name) for name in backup.target.list("log/"))
    assert await restored(backup.target, last - 30) == (last - 30, b"value")


async def test_a_damaged_record_and_mark_do_not_stop_the_writer(backup, restored):
    await backup.ship(2)
    for name in [*backup.target.list("branches/"), *backup.target.list("ends/")]:
        backup.target.objects[name] += b"x"

    last = await backup.ship(1)
    await backup.steps(CHECK_S)

    assert backup.rounds.error is None
    assert await restored(backup.target) == (last, b"value")
