"""A reader beside the writer: a listing is not atomic, and must not show a sound backup as lost."""

import asyncio
from itertools import combinations

import pytest
from node.backup.stepped import Backup, MemoryTarget, restore

from dengine_sm._tools.verify import verify_continuous
from dengine_sm.node._backup import merging
from dengine_sm.node._backup.schedule import CHECK_S
from dengine_sm.node._backup.takeover import Takeover
from dengine_sm.node._backup.targets import SUPPLIED

FOLDERS = ("branches", "ends", "log", "parts", "snapshots")


class Torn(MemoryTarget):
    """The first listing shows some folders as they were earlier."""

    def __init__(self, objects, earlier, folders):
        super().__init__()
        self.objects = dict(objects)
        stale = [one for one in earlier if one.startswith(folders)]
        self._first = sorted(stale + [one for one in objects if not one.startswith(folders)])

    def list(self, prefix):
        first, self._first = self._first, None
        return super().list(prefix) if first is None else first


async def ship_and_mark(backup):
    await backup.ship(2)
    await backup.steps(CHECK_S)


async def merge(backup):
    await backup.ship(5)
    await backup.steps(CHECK_S)
    assert backup.listing().merged


async def expire(backup):
    for _ in range(3):
        await backup.snapshot()
        await backup.ship(1)
    assert not backup.listing().holding(1)


async def take_over(backup):
    await backup.ship(1)
    for name in "ab":
        await asyncio.to_thread(restore, backup.target, data := backup.data.with_name(name))
        async with Backup(data, backup.target) as successor:
            await successor.ship(2)


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("change", [ship_and_mark, merge, expire, take_over])
async def test_a_change_during_a_listing_is_no_damage(change, has_snapshot, tmp_path, monkeypatch):
    def read(target):
        SUPPLIED.set({target.name: lambda: target})
        return verify_continuous(target.name, None, lambda _: None)

    def take(target, data):
        data.mkdir()
        Takeover(target, data, lambda: None).run(data, lambda _: None)

    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    async with Backup(tmp_path / "data", target := MemoryTarget()) as backup:
        if has_snapshot:
            await backup.snapshot()
        shipped, earlier = await backup.ship(2), [*target.objects]
        await change(backup)

    for folders in (one for count in range(1, 5) for one in combinations(FOLDERS, count)):
        found = await asyncio.to_thread(read, Torn(target.objects, earlier, folders))
        assert (found.problems, found.last.index >= shipped) == ([], True), folders
    for folder in FOLDERS:
        torn = Torn(target.objects, earlier, folder)
        await asyncio.to_thread(take, torn, tmp_path / folder)
        assert await asyncio.to_thread(restore, torn, tmp_path / f"after {folder}") > shipped
