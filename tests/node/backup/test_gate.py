"""A node that hands its backup over refuses new appends before it waits for the running ones."""

import asyncio
from unittest.mock import Mock

from node.backup.stepped import Backup, MemoryTarget

from dengine_sm.node._auto_restore import Fence


class SlowLog:
    """A log whose first append lasts until the test ends it."""

    def __init__(self):
        self.batches = []
        self.may_return = asyncio.Event()

    async def append(self, batch):
        self.batches.append(batch)
        if len(self.batches) == 1:
            await self.may_return.wait()


async def test_no_append_begins_while_the_last_upload_waits_for_one(tmp_path, monkeypatch):
    loop = asyncio.get_running_loop()
    log = SlowLog()
    gate = Fence(log, lambda: Mock(is_displaced=False), tmp_path / "data", Mock())
    running, late = Mock(), Mock()

    async def append_another_and_end_the_first():
        await gate.append(late)
        log.may_return.set()
        await appending

    def pause(seconds):
        asyncio.run_coroutine_threadsafe(append_another_and_end_the_first(), loop).result()

    async with Backup(tmp_path / "data", MemoryTarget()) as backup:
        await backup.ship(1)
        monkeypatch.setattr(backup.rounds._node, "gate", gate)
        monkeypatch.setattr(backup.rounds, "pause", pause)
        appending = asyncio.create_task(gate.append(running))
        await asyncio.sleep(0)

        backup.schedule.close()
        await backup.steps(0)

    assert log.batches == [running]
    late.fail.assert_called_once()
