"""A job queue: each job is done by one worker at a time, again if the worker fails, and gives up.

Run it: `python examples/jobs.py`
"""

from __future__ import annotations

import asyncio
import tempfile
from datetime import timedelta
from pathlib import Path

import attrs

from dengine_sm import AsyncConnection, Machine, Rejected, Timer, command, connect_async, query

MAX_ATTEMPTS = 3


@attrs.frozen
class Job:
    """Work to do."""

    task: str
    attempts: int = 0


@attrs.frozen
class Lease:
    """A worker's right to do a job, until the timer takes it back."""

    job: Job
    worker: str
    ends: Timer


class LeaseLost(Rejected):
    """Another worker may have the job by now: the result must not be used."""


class Jobs(Machine):
    """Jobs wait, are leased to workers, and end as done or given up."""

    waiting: dict[int, Job]
    leased: dict[int, Lease]
    given_up: dict[int, Job]
    count: int = 0

    @command
    def add(self, task: str) -> int:
        """Add a job, and return its number."""
        self.count += 1
        self.waiting[self.count] = Job(task)
        return self.count

    @command
    def take(self, worker: str, lease: timedelta) -> tuple[int, str] | None:
        """Lease the oldest job to a worker; return its number and task, or None."""
        for number, job in self.waiting.items():
            del self.waiting[number]
            ends = self.call_later(lease, Jobs.take_back, number)
            self.leased[number] = Lease(job, worker, ends)
            return number, job.task
        return None

    @command
    def done(self, number: int, worker: str) -> None:
        """End a job, if the worker still has it."""
        lease = self.leased.get(number)
        if lease is None or lease.worker != worker:
            raise LeaseLost(f"job {number}")
        self.cancel(lease.ends)
        del self.leased[number]

    @command
    def take_back(self, number: int) -> None:
        """Let others try a job whose lease has ended; after three attempts, give it up."""
        lease = self.leased.pop(number, None)
        if lease is None:
            return
        self.cancel(lease.ends)
        job = attrs.evolve(lease.job, attempts=lease.job.attempts + 1)
        (self.given_up if job.attempts == MAX_ATTEMPTS else self.waiting)[number] = job

    @query
    def is_idle(self) -> bool:
        """Tell whether nothing is left to do."""
        return not (self.waiting or self.leased)


async def work(jobs: AsyncConnection[Jobs], name: str) -> None:
    """Do jobs until none is left; the job `hard` always takes too long."""
    while not await jobs.query(Jobs.is_idle):
        taken = await jobs.execute(Jobs.take, name, timedelta(milliseconds=50))
        if taken is None:
            await asyncio.sleep(0.01)
            continue
        number, task = taken
        await asyncio.sleep(0.1 if task == "hard" else 0.001)
        try:
            await jobs.execute(Jobs.done, number, name)
            print(f"{name} did {task}")
        except LeaseLost:
            print(f"{name} was too slow for {task}")


async def main(data_dir: Path) -> None:
    """Let two workers do some jobs."""
    jobs = connect_async(Jobs, data_dir)
    async with jobs.serve():  # the service runs the timers
        for task in ("sweep", "hard", "wash"):
            await jobs.execute(Jobs.add, task)
        await asyncio.gather(work(jobs, "ann"), work(jobs, "ben"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory)))
