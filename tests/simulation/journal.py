"""A custom state machine that keeps each command with its entry's times, and its clients."""

import asyncio
import json
from itertools import count

from simulation import world
from simulation.promises import Promise
from simulation.workload import Workload, in_session
from simulation.world import current, dice

from dengine_sm import Rejected, SimpleStateMachine
from dengine_sm.node._versions.refusals import OutvotedError

_CLEARING_MS = 3000


def _compute():
    if current():  # the loader tries the class outside the world
        current().world.cluster.compute()


def _note(entry):
    if current() and (workload := current().world.cluster.workload):
        workload.note_entry(entry)


class Lines(SimpleStateMachine):
    snapshot_format = "lines/1"
    has_reproducible_snapshots = True
    saved = "lines", "points"
    lines = ()
    points = 0
    """A part of the state that no command's answer shows."""

    def apply(self, command):
        _note(self.entry)

        if command.startswith(b"add "):
            raise Rejected("unknown command")
        if command.startswith(b"compute "):
            world.sleep(float(command.split()[1]))
        elif command == b"differ":
            self.lines = [*self.lines, *[None] * (current().process.host.name == "b")]
        else:
            entry = self.entry
            self.lines = [*self.lines, [int(command), entry.time_ms, entry.elapsed_ms, self.fee()]]
            self.points += self.reward()
            return json.dumps([len(self.lines), self.lines[-1]]).encode()
        return b"%d" % len(self.lines)

    def fee(self):
        return 1

    def reward(self):
        return self.fee()

    @property
    def surplus(self):
        """The points that the fees do not account for, which only careless code has."""
        return self.points - sum(fee for *_, fee in filter(None, self.lines))

    def query(self, query):
        return json.dumps(getattr(self, query.decode() or "lines")).encode()

    def save(self, path):
        _compute()
        path.write_text(json.dumps({name: getattr(self, name) for name in self.saved}))

    def load(self, path):
        _compute()
        vars(self).update(json.loads(path.read_text()))


class UncomparedLines(Lines):
    has_reproducible_snapshots = False


class Clearing:
    """Makes a class of lines clear each line at a deadline, and note the entry and the fee."""

    saved = *Lines.saved, "cleared"
    cleared = ()

    def next_deadline(self):
        waiting = [line for line in self.lines if line][len(self.cleared) :]
        return waiting[0][2] + _CLEARING_MS if waiting else None

    def on_deadline(self):
        entry = self.entry
        _note(entry)
        while (due_ms := self.next_deadline()) is not None and due_ms <= entry.elapsed_ms:
            self.cleared = [*self.cleared, [entry.index, entry.elapsed_ms, self.fee()]]


class ClearedLines(Clearing, Lines):
    pass


async def read_on(host, query=b""):
    return json.loads(await host.call(lambda node: node.query_bytes(query)))


class Journal(Workload):
    store_bytes = 60_000

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.snapshot_bytes = 6000
        self._numbers = count(1)
        self._answers = {}
        """The acknowledged lines, by their positions."""
        self._longest = []

    def note_entry(self, entry):
        """Check an entry that a host applies."""

    async def step(self):
        async def propose(node):
            if len(commands) > 1:
                return await node.propose_many(commands)
            if dice().random() < 0.5:
                return [await node.propose(commands[0])]
            return [await in_session(node, lambda session: session.propose(commands[0]))]

        numbers = [next(self._numbers) for _ in range(dice().choice([1, 1, 1, 1, 3]))]
        size = dice().choice([0] * 10 + [6000])  # three large commands need two records
        commands = [(b"%d" % number).ljust(size) for number in numbers]
        with self.sending(*numbers) as host:
            for number, result in zip(numbers, await host.call(propose), strict=True):
                position, line = json.loads(result.value)
                is_own = line[0] == number and position not in self._answers
                Promise.SAME_STATE.check(is_own, f"the answer {result.value} to {number}")
                self._answers[position] = line

        known = max(self._answers, default=0)
        with self.sending() as host:
            seen = await read_on(host)
            Promise.FRESH_READ.check(len(seen) >= known, f"{len(seen)} of {known} lines")
            shorter, self._longest = sorted([seen, self._longest], key=len)
            Promise.SAME_STATE.check(shorter == self._longest[: len(shorter)], "different lines")

    async def write(self, host, seconds=0.0):
        await host.call(lambda node: node.propose(b"compute %f" % (seconds / 4)))

    async def finish(self):
        await asyncio.sleep(8)  # the last late requests arrive
        lines, *others = [await read_on(host) for host in self.cluster.hosts]
        Promise.SAME_STATE.check(others == [lines] * len(others), "different lines")

        self.check_applied(number for number, *_ in lines)
        stored = {at: line for at, line in enumerate(lines, 1) if at in self._answers}
        Promise.DURABLE.check_equal(self._answers, stored)

        if issubclass(self.releases[-1], Clearing):
            await self._check_cleared(lines)

        for host in self.cluster.hosts:
            status = host.service.node.status()
            alarm = status.divergence or status.replay_difference
            Promise.SAME_STATE.check(not alarm, alarm)

    async def _check_cleared(self, lines):
        await asyncio.sleep(_CLEARING_MS / 1000 + 1)  # a late request may have added the last line
        cleared, *others = [await read_on(host, b"cleared") for host in self.cluster.hosts]
        Promise.SAME_STATE.check(others == [cleared] * len(others), "different cleared lines")
        Promise.TIMER_ONCE.check(len(cleared) == len(lines), f"{len(cleared)} of {len(lines)}")

        for (number, _, added_ms, _), (_, cleared_ms, _) in zip(lines, cleared, strict=False):
            Promise.TIMER_NOT_EARLY.check(cleared_ms >= added_ms + _CLEARING_MS, f"line {number}")

    async def damage(self):
        services = [host.service for host in self.cluster.hosts]
        if len(services) < 3 or dice().random() < 0.5:
            await super().damage()
            return

        await services[0].call(lambda node: node.take_snapshot())  # so that none is due soon
        await asyncio.sleep(5)
        await services[0].call(lambda node: node.propose(b"differ"))
        await asyncio.sleep(15 + self.cluster.lost_turn_s)
        failures = [one.failure and type(one.failure) for one in services]
        Promise.MINORITY_STOPS.check(failures == [None, OutvotedError, None], failures)

        lines = await read_on(services[0].host)
        services[1].end()
        await services[1].host.start()
        Promise.SAME_STATE.check(await read_on(services[1].host) == lines, "after the vote")
