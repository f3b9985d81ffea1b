"""A seeded life of a backup: kills at any request, outages, a store that deletes, and takeovers.

With `auto_restore`, its instances overlap, as in a rolling deploy and a crash loop.
"""

import asyncio
import shutil
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count
from random import Random

import pytest
from node.backup.clock import virtual_clocks
from node.backup.stepped import (
    INTERVAL_S,
    Backup,
    Killed,
    MemoryTarget,
    PlainTarget,
    restore,
    state_of,
)
from support.effort import EFFORT

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.errors import CommitLogError, NotRunningError, StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._backup import layout, merging, takeover
from dengine_sm.node._backup.ownership import GONE
from dengine_sm.node._backup.schedule import CHECK_S
from dengine_sm.node._internal import core_of

DAY_S = 86400
STEPS = (
    *("ship", "snapshot", "kill_in_merge") * 2,
    *("kill", "outage", "lose_answer", "wait_days", "take_over", "erase"),
    *("expire", "lose_object", "damage"),
)


class Life:
    """A writer, and the value that it has put at each index."""

    def __init__(self, stack, random, root, target, history):
        self.stack, self.random, self.target, self.history = stack, random, target, history
        self.paths = (root / f"data{number}" for number in count())
        self.values, self.numbers, self.kills = {}, count(), Counter()
        self.promised = 0
        """The highest position that the status has called shipped."""
        self.is_harmed = False
        """Whether the store has deleted objects since the last full check without an error."""

    async def start(self, data):
        backup = Backup(data, self.target, history=self.history)
        self.backup = await self.stack.enter_async_context(backup)
        await self.run(0)
        await self.ship()

    async def run(self, after_s=INTERVAL_S + 0.001):
        try:
            await self.backup.steps(after_s)
        except Killed:
            self.backup.before = self.backup.after = lambda *_: None
            self.backup.begin()
            await self.require_restorable()
        assert not self.backup.rounds.refusal
        self.promised = max(self.promised, self.backup.rounds.shipped)

    async def put(self):
        number = next(self.numbers)
        put = Put(b"%d" % (number % 20), b"%d" % number * self.random.choice([1, 1, 1, 100]))
        self.values[(await self.backup.node.propose(encode_command(put))).index] = put

    async def ship(self):
        for _ in range(self.random.randint(6, 14)):
            for _ in range(self.random.randint(1, 2)):
                await self.put()
            await self.run()

    async def snapshot(self):
        await self.put()
        await self.backup.node.take_snapshot()
        await self.put()
        await self.run()

    def fail_once(self, error, begins=lambda method, name: True, most=25):
        """Raise before or after one of the requests from the first that `begins` accepts."""
        left, has_begun = self.random.randrange(most), False

        def hook(method, name):
            nonlocal left, has_begun
            has_begun = has_begun or begins(method, name)
            if has_begun and (left := left - 1) == -1:
                self.kills[method] += error is Killed
                raise error

        self.backup.before = self.backup.after = hook

    async def kill(self):
        self.fail_once(Killed, most=40)
        await self.snapshot()
        await self.run(CHECK_S)

    async def kill_in_merge(self):
        await self.ship()
        self.fail_once(Killed, lambda *request: request == ("list", ""), 20)  # a merge follows
        await self.run(CHECK_S)

    async def lose_answer(self):
        await self.ship()
        self.fail_once(TargetUnavailableError("no answer"))
        await self.run(CHECK_S)

    async def outage(self):
        def before(method, name):
            if start_s <= clock.now() < end_s:
                raise TargetUnavailableError("it is down")

        clock, self.backup.before = self.target.clock, before
        end_s = (start_s := clock.now() + self.random.uniform(0, 3)) + self.random.uniform(1, 99)
        for _ in range(self.random.randint(1, 4)):  # the third one purges unshipped entries
            await self.snapshot()
        await self.run(max(0, end_s - clock.now()))

    async def expire(self):
        ages_s = [
            self.target.clock.now() - self.target.created_s[one] for one in self.target.objects
        ]
        self.target.expire(self.random.choice([-1, *ages_s]))
        self.is_harmed = True

    async def lose_object(self):
        self.target.delete(self.random.choice([*self.target.objects] or [""]))
        self.is_harmed = True

    async def damage(self):
        """No check reads the objects again, so the operator has to take a snapshot."""
        await self.settle()
        name, self.is_harmed = self.random.choice([*self.target.objects]), True
        print(name)
        self.target.objects[name] = self.target.objects[name][:-1]
        await self.snapshot()

    async def wait_days(self):
        await self.run(self.random.uniform(1, 6) * DAY_S)

    async def erase(self):
        await self.snapshot()
        self.backup.schedule.flush(erases=True)
        await self.run(0)

    async def take_over(self):
        await self.settle()
        await self.stack.aclose()
        newest = max(
            index
            for one in layout.list_branches(self.target).values()
            for index in [*one.snapshots, 1]
        )
        until = self.random.choice(
            [None, self.random.randint(min(newest, self.promised), self.promised)]
        )
        self.promised = await asyncio.to_thread(
            restore, self.target, data := next(self.paths), until
        )
        self.values = {index: put for index, put in self.values.items() if index <= self.promised}
        await self.start(data)

    async def settle(self):
        """Wait until the status has shown no error for a whole interval between two checks."""
        for _ in range(10):
            if GONE in (had_error := self.backup.rounds.error or ""):
                self.begin_anew()
            kills = self.kills.total()
            await self.run(CHECK_S)
            if not (had_error or self.backup.rounds.error or self.kills.total() > kills):
                self.is_harmed = False
                assert self.backup.rounds.shipped == self.backup.node.last_applied.index
                return await self.require_restorable()
        pytest.fail(f"the backup does not recover: {self.backup.rounds.error}")

    def begin_anew(self):
        """Do what the error advises: after a restart, the loss looks like a missing volume."""
        assert not any(one.startswith(("branches", "ends", "snap")) for one in self.target.objects)
        self.target.objects.clear()
        self.backup.begin(self.backup.rounds.note.with_target(self.target.name))

    async def require_restorable(self):
        if self.is_harmed:
            return
        index = await asyncio.to_thread(restore, self.target, data := next(self.paths))
        assert index >= self.promised
        expected = {put.key: put.value for at, put in sorted(self.values.items()) if at <= index}
        assert await state_of(data) == expected
        shutil.rmtree(data)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2 * EFFORT))
async def test_a_backup_without_an_error_for_one_check_can_be_restored(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    monkeypatch.setattr(merging, "PART_BYTES", 2000)
    random, target = Random(seed), [MemoryTarget, PlainTarget][seed % 2]()
    history = HistorySection("30d") if seed % 4 in (0, 3) else None
    async with AsyncExitStack() as stack:
        life = Life(stack, random, tmp_path, target, history)
        await life.start(next(life.paths))
        steps = STEPS if EFFORT == 1 else STEPS * 2
        for name in random.sample(steps, len(steps)):
            print(name, life.backup.node.last_applied.index, life.backup.rounds.error)
            await getattr(life, name)()
            await (life.settle() if random.random() < 0.5 else life.require_restorable())
        await life.settle()

    assert life.kills.total()


DEPLOYS = ("roll", "roll", "recreate", "restart", "roll_during_restart", "crash_loop", "kill")


class Service:
    """Instances with `auto_restore`, each with clients that write until they are refused."""

    def __init__(self, stack, random, root, monkeypatch):
        self.stack, self.random, self.root, self.monkeypatch = stack, random, root, monkeypatch
        self.paths = (root / f"data{number}" for number in count())
        self.keys, self.numbers, self.clients = {}, count(), []
        """The key that was acknowledged at each position."""
        self.patience_s = 1000
        monkeypatch.setattr(takeover, "handover_s", lambda _: self.patience_s)
        monkeypatch.setattr(takeover, "_LOOKS", 100_000)

    def build(self, data=None):
        section = BackupSection(str(self.root / "backup"), auto_restore=True)
        config = NodeConfig(NodeSection(data_dir=data or next(self.paths)), backup=section)
        return NodeBuilder(config).build()

    async def start(self, data=None):
        node = await self.stack.enter_async_context(self.build(data))
        self.clients += [asyncio.create_task(self.write(node)) for _ in range(2)]
        return node

    async def write(self, node):
        with suppress(CommitLogError, NotRunningError):
            while True:
                await self.put(node)
                await asyncio.sleep(self.random.uniform(0, 0.004))

    async def put(self, node):
        key = b"%d" % next(self.numbers)
        index = (await node.propose(encode_command(Put(key, b"")))).index
        assert self.keys.setdefault(index, key) == key, "a position is used twice"

    async def work(self):
        for _ in range(self.random.randint(1, 20)):
            await self.put(self.node)
            if self.random.random() < 0.05:
                await self.node.take_snapshot()
        expected = {*self.keys.values()}
        assert not expected - {*dict((await self.node.scan()).entries)}

    async def roll(self):
        old, self.node = self.node, await self.start()
        await old.stop()

    async def recreate(self):
        await self.node.stop()
        self.node = await self.start()

    async def restart(self):
        """Do what the next worker does when the primary worker of a directory stops."""
        await self.node.stop()
        self.node = await self.start(self.node.config.node.data_dir)

    async def roll_during_restart(self):
        old, new = self.node, asyncio.create_task(self.start())
        with suppress(CommitLogError):
            while not new.done():
                await old.stop()
                old = await self.start(old.config.node.data_dir)
                await asyncio.sleep(self.random.uniform(0, 0.02))
        self.node = await new
        await old.stop()

    async def crash_loop(self):
        """New instances die before their fence, after it, or after they have opened a branch."""

        def open_and_die(*arguments):
            if left.pop():
                original(*arguments)
            if not left:
                raise StorageError("it has died")

        original = takeover.Takeover._open_branch
        for _ in range(3):
            left = self.random.choice([[False], [True], [True, True]])
            with self.monkeypatch.context() as patch:
                patch.setattr(takeover.Takeover, "_open_branch", open_and_die)
                with pytest.raises(StorageError, match="it has died"):
                    await self.build().start()
        await self.roll()

    async def kill(self):
        """Lose the commands after the last upload, and none that were reported as shipped."""
        shipped = self.node.status().backup.shipped_index
        core_of(self.node).shipper._rounds.abandoned.set()
        await self.node.stop()
        await asyncio.gather(*self.clients)
        self.keys = {index: key for index, key in self.keys.items() if index <= shipped}
        self.patience_s = 0
        self.node = await self.start()
        self.patience_s = 1000


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
async def test_of_overlapping_instances_only_a_killed_one_loses_writes(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    (tmp_path / "backup").mkdir()
    with virtual_clocks():
        async with AsyncExitStack() as stack:
            service = Service(stack, Random(seed), tmp_path, monkeypatch)
            service.node = await service.start()
            for name in Random(seed).sample(DEPLOYS, len(DEPLOYS)):
                await service.work()
                print(name, service.node.last_applied.index)
                await getattr(service, name)()
            await service.work()

    await asyncio.gather(*service.clients)
