"""The node does not scan the rows of a `Machine` that it has deleted, again and again."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from sortedcontainers import SortedSet
from support.applications import application_of, builder
from support.polling import until_async
from support.shared_nodes import Cluster

from dengine_sm import Machine, ManualClock, Table, after_commit, command, query, table, task
from dengine_sm.application._node_side.state_machine import Application
from dengine_sm.storage._memory import MemoryEngine

START = datetime(2030, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)
HOUR = timedelta(hours=1)
CANCELLED = 100


class TombstoneEngine(MemoryEngine):
    """Counts the deleted rows that scans pass, as those of RocksDB do before a compaction."""

    def open(self):
        super().open()
        self.tombstones = SortedSet()
        self.passed = 0

    def write(self, rows):
        super().write(rows)
        self.tombstones -= rows.keys()
        self.tombstones |= {key for key, value in rows.items() if value is None}

    def view(self):
        view = super().view()
        scan = view.scan

        def counted(start, stop):
            for key, value in scan(start, stop):
                self._pass(start, key)
                start = key
                yield key, value
            self._pass(start, stop)

        view.scan = counted
        return view

    def _pass(self, start, stop):
        self.passed += len([*self.tombstones.irange(start, stop, (True, False))])


@task
def notify(number: int) -> None:
    pass


class Office(Machine):
    jobs: Table[int, tuple[int, str]] = table()
    line: list[int]
    seen: dict[int, int]
    rung: int = 0

    @command
    def enqueue(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.jobs[number] = number, "waiting"
            self.line.append(number)
            self.seen[number] = number
            after_commit(notify, number)

    @command
    def finish(self, count: int) -> None:
        for _ in range(count):
            del self.jobs[self.line.pop(0)]
        self.seen.clear()

    @query
    def look(self) -> list[int | bool]:
        return [*self.jobs, *self.line, *self.seen, len(self.jobs), 0 in self.jobs]

    @command
    def cancel_timeouts(self) -> None:
        """Leave one timer after many deleted ones that are not due yet."""
        for _ in range(CANCELLED):
            self.cancel(self.call_at(START + HOUR, Office.ring))
        self.call_at(START + 2 * HOUR, Office.ring)

    @command
    def ring_at(self, when: datetime, fails: bool = False) -> None:
        self.call_at(when, Office.ring)
        if fails:
            raise ValueError("rolled back")

    @command
    def ring(self) -> None:
        self.rung += 1

    @command
    def count_rings(self) -> int:
        return self.rung


def office_in(directory):
    return Application(Office, directory, TombstoneEngine(directory))


def engine_of(node):
    return application_of(node).storage_engine


@pytest.fixture
def clock():
    return ManualClock(int(START.timestamp() * 1000))


@pytest.fixture
def start(tmp_path, clock):
    return builder(office_in, tmp_path).clock(clock).build


async def test_containers_tasks_keys_and_sessions_pass_no_deleted_row(start, clock):
    async with start() as node:
        await node.execute(Office.enqueue, 0, 1)

        for first in range(1, 101, 20):
            session = await node.open_session()
            await session.execute(Office.enqueue, first, first + 20)
            await node.once(f"key {first}").execute(Office.finish, 20)
            clock.advance(40 * 86400)
        await until_async(lambda: not application_of(node).state.has_tasks())
        await node.describe_machine()

        assert await node.query(Office.look) == [100, 100, 1, False]
        assert len(engine_of(node).tombstones) > 500
        assert engine_of(node).passed == 0


@pytest.mark.parametrize("is_overdue", [False, True])
async def test_timers_pass_each_cancelled_timer_once(start, clock, is_overdue):
    async with start() as node:
        await node.execute(Office.cancel_timeouts)

        for second in range(1, 11):
            await node.execute(Office.ring_at, START if is_overdue else START + second * SECOND)
            clock.advance(1)
            assert await node.execute(Office.count_rings) == second

        assert engine_of(node).passed == CANCELLED


@pytest.mark.slow
async def test_timers_resume_beside_the_timers_of_another_host(tmp_path, clock):
    async with Cluster(tmp_path) as cluster:
        nodes = [await cluster.start(office_in, clock=clock) for _ in range(2)]
        await nodes[0].execute(Office.cancel_timeouts)

        for second in range(1, 9):
            nodes.reverse()
            await nodes[0].execute(Office.ring_at, START + second * SECOND)
            clock.advance(1)
            assert await nodes[1].execute(Office.count_rings) == second

        # Each host passes them once, and again if the other host's write overtakes its evaluation,
        # which may happen in every round. A scan from the start passes them twice in a round.
        assert sum(engine_of(node).passed for node in nodes) <= (2 + 8) * CANCELLED


async def test_timers_run_once_after_a_rollback_and_the_install_of_a_snapshot(start, clock):
    async with start() as node:
        await node.execute(Office.cancel_timeouts)
        await node.execute(Office.ring_at, START)
        await node.execute(Office.ring_at, START + SECOND)
        with pytest.raises(Exception, match="rolled back"):
            await node.execute(Office.ring_at, START, True)
        assert await node.execute(Office.count_rings) == 1
        await node.take_snapshot()
        await node.execute(Office.ring_at, START + 2 * SECOND)

        await node.stop()
        await node.start()

        clock.advance(2)
        assert await node.execute(Office.count_rings) == 3
        clock.advance(2 * 3600)
        assert await node.execute(Office.count_rings) == 4
