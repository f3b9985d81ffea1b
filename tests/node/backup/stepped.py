"""A backup whose steps a test takes itself, beside a real node, on a target in memory."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs
from node.backup.clock import VirtualClock

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._base.system.clock import ManualClock
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.source import range_of
from dengine_sm._tools.restore import restore_range
from dengine_sm.backup import ObjectExistsError, ObjectMissingError
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.ownership import Note, read_note, takeover_note
from dengine_sm.node._backup.reader import InContinuousBackup
from dengine_sm.node._backup.rounds import Rounds
from dengine_sm.node._backup.schedule import Schedule
from dengine_sm.node._continuous_backup import Shipped
from dengine_sm.node._internal import core_of

INTERVAL_S = BackupSection().interval_s
_METHODS = ("create", "read", "list", "delete", "list_from", "delete_many")


class Killed(BaseException):
    """No handler of the writer catches this."""


class PlainTarget:
    """Has only the methods that every target needs, and knows the age of its objects."""

    name = "memory://shop"

    def __init__(self):
        self.clock, self.objects, self.created_s = VirtualClock(), {}, {}

    def create(self, name, data):
        if name in self.objects:
            raise ObjectExistsError(name)
        self.objects[name], self.created_s[name] = data, self.clock.now()

    def read(self, name):
        if (data := self.objects.get(name)) is None:
            raise ObjectMissingError(name)
        return data

    def list(self, prefix):
        return sorted(one for one in [*self.objects] if one.startswith(prefix))

    def delete(self, name):
        self.objects.pop(name, None)

    def close(self):
        pass

    def expire(self, age_s):
        """Do what a lifecycle rule does; return the names."""
        old = [one for one in self.objects if self.clock.now() - self.created_s[one] > age_s]
        for name in old:
            self.delete(name)
        return old


class MemoryTarget(PlainTarget):
    def list_from(self, prefix, after):
        return [one for one in self.list(prefix) if one > after]

    def delete_many(self, names):
        for name in names:
            self.delete(name)


class Watched:
    """Calls `before` and `after` around each request to a target; they may raise."""

    def __init__(self, target, before, after=lambda method, name: None):
        self.name, self.close = target.name, target.close
        for method in _METHODS:
            if hasattr(target, method):
                setattr(self, method, self._around(getattr(target, method), before, after))

    @staticmethod
    def _around(method, before, after):
        def request(names, *more):
            name = names if isinstance(names, str) else names[0]
            before(method.__name__, name)
            result = method(names, *more)
            after(method.__name__, name)
            return result

        return request


class Backup:
    """A node without a backup, and a schedule for it that records its requests."""

    def __init__(
        self, data, target, *, interval_s=INTERVAL_S, history=None, clock=None, machine=None
    ):
        self.data, self.target, self.clock = data, target, clock or target.clock
        self.node_clock, self.requests, self._interval_s = ManualClock(), [], interval_s
        self.before = self.after = lambda method, name: None
        """Are called around each request, and may raise."""
        config = NodeConfig(
            NodeSection(data_dir=data),
            history=history or HistorySection(),
            backup=BackupSection("off"),
        )
        builder = NodeBuilder(config).clock(self.node_clock)
        self.node = (builder if machine is None else builder.state_machine(machine)).build()
        self._format = "kv/3" if machine is None else machine.snapshot_format

    async def __aenter__(self):
        note = read_note(self.data) if self.data.exists() else Note()
        await self.node.start()
        self.begin(attrs.evolve(note, target=self.target.name, token=note.token or self.data.name))
        return self

    async def __aexit__(self, *_):
        await self.node.stop()

    def begin(self, note=None):
        """Forget all that the writer has in memory, as a kill does."""
        core, note = core_of(self.node), note or self.rounds.note
        shipped = Shipped(core.directory, core.log, core.snapshotter, core.progress)
        target = Watched(self.target, self._record, lambda *request: self.after(*request))
        self.rounds = Rounds(shipped, note, lambda: target, self.clock, self._interval_s)
        self.rounds.format = self._format
        self.schedule = Schedule(shipped, self.rounds, self.clock)

    def _record(self, method, name):
        self.requests.append(f"{method} {name.partition('/')[0]}")
        self.before(method, name)

    def step(self, after_s):
        """Let time pass, take a step, and return its requests."""
        self.clock.advance(after_s)
        self.requests = []
        self.next_s = self.schedule.step(self.clock.now())
        return self.requests

    async def steps(self, after_s):
        """Take all steps that are due, in a thread, so that the node can take a snapshot."""

        def steps():
            requests = self.step(after_s)
            while self.next_s is not None and self.next_s <= self.clock.now():
                if self.rounds.error:
                    break
                requests = requests + self.step(0)
            return requests

        return await asyncio.to_thread(steps)

    async def put(self, *ttl_ms, value=b"value"):
        return (await self.node.propose(encode_command(Put(b"key", value, *ttl_ms)))).index

    async def ship(self, count, value=b"value"):
        """Make some shipments of one entry; return the last index."""
        for _ in range(count):
            index = await self.put(value=value)
            await self.steps(self._interval_s + 0.001)
        return index

    async def snapshot(self):
        await self.put()
        return (await self.node.take_snapshot()).last_included.index

    def listing(self, branch=1):
        return layout.list_branches(self.target)[branch]


def restore(target, data, until=None, branch=None):
    """Fill a directory that may take over, as the command does; return its last index."""
    with TemporaryDirectory() as scratch:
        source = InContinuousBackup(target, Path(scratch), branch)
        log_range = range_of(source, None, until and Moment(until))
        index = log_range.last.index
        note = takeover_note(source.branch_at(index), index, goes_back=bool(until))
        restore_range(log_range, data, "", lambda _: None, note=note)
    return index


async def state_of(data):
    """Return the keys and values with which a node starts on a directory."""
    config = NodeConfig(NodeSection(data_dir=data), backup=BackupSection("off"))
    async with NodeBuilder(config).build() as node:
        return dict((await node.scan()).entries)
