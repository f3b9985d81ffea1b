"""A small `Machine` for scripted scenarios. A scenario says what its tasks do."""

import asyncio
from datetime import timedelta

from simulation import world
from simulation.world import current, now

from dengine_sm import Machine, RateLimit, after_commit, command, on_failure, query, task

SECOND = timedelta(seconds=1)


async def open_office(cluster, count, work=lambda number: asyncio.sleep(1000)):
    """Start hosts whose tasks await `work`; `cluster.begun` gets each attempt's host and time."""
    cluster.work, cluster.begun = work, []
    return await cluster.start(Office, count)


async def begin_alone(cluster):
    """Start one task; return the hosts, the holder of the task lease first."""
    await cluster.hosts[0].execute("add", "lone_job", 1)
    await asyncio.sleep(1)
    return sorted(cluster.hosts, key=lambda host: host is not cluster.begun[0][0])


async def burst(host, count, seconds):
    await asyncio.gather(*(host.execute("compute", seconds) for _ in range(count)))


def _work(number):
    cluster = current().world.cluster
    cluster.begun.append((current().process.host, now()))
    return cluster.work(number)


@task(concurrency=1, timeout=2000 * SECOND, retry_delay=5 * SECOND)
async def lone_job(number: int) -> None:
    await _work(number)


@task(concurrency=50, rate_limit=RateLimit(50, per=SECOND))
async def paced_job(number: int) -> None:
    await _work(number)


@task(attempts=1, timeout=SECOND)
async def hasty_job(number: int) -> None:
    await _work(number)


@task(concurrency=2, shutdown_grace=timedelta())
def blocking_job(number: int) -> None:
    _work(number)


class Office(Machine, key_retention=5 * SECOND):
    notes: list[tuple[str, float]]

    @command
    def note(self, text: str) -> float:
        self.notes.append((text, now()))
        return now()

    @command
    def note_later(self, seconds: int, text: str) -> float:
        self.call_later(seconds * SECOND, Office.note, text)
        return now()

    @command
    def note_now_and_later(self, first: str, second: str) -> None:
        self.note(first)
        self.note_later(0, second)

    @command
    def compute(self, seconds: float) -> None:
        world.sleep(seconds)

    @command
    def compute_later(self, count: int, seconds: float) -> None:
        for _ in range(count):
            self.call_later(SECOND, Office.compute, seconds)

    @command
    def add(self, name: str, count: int) -> None:
        for number in range(count):
            after_commit(globals()[name], number)

    @on_failure(hasty_job)
    @command
    def give_up(self) -> None:
        self.note("failed")

    @query
    def noted(self) -> list[tuple[str, float]]:
        return list(self.notes)
