"""Runs the same tasks with a `Machine`, procrastinate and DBOS, for `tasks.py`.

Each runner yields a function that stores a number of tasks, runs them, and returns once the
database has recorded the end of all. A peer is imported only in its own process.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection as Pipe
from typing import Any

from psycopg import AsyncConnection

from dengine_sm import Machine, after_commit, command, connect_async, query, task
from dengine_sm.application import pending_tasks

SHARED_SLOTS = 16
"""How many tasks a `Machine` runs at once if they declare no `concurrency`."""
_CONNECTIONS, _POLL_S, _ROUND_LIMIT_S = 16, 0.01, 300

Drain = Callable[[int], Awaitable[None]]


@dataclass
class Workload:
    """A kind of task, which notes when it begins and ends."""

    duration_s: float
    is_async: bool
    concurrency: int
    starts_s: list[float] = field(default_factory=list)
    ends: list[None] = field(default_factory=list)
    recorded_s: float = 0.0

    def function(self) -> Callable[[], Any]:
        def blocking() -> None:
            self.starts_s.append(time.perf_counter())
            if self.duration_s:
                time.sleep(self.duration_s)
            self.ends.append(None)

        async def awaited() -> None:
            self.starts_s.append(time.perf_counter())
            if self.duration_s:
                await asyncio.sleep(self.duration_s)
            self.ends.append(None)

        return awaited if self.is_async else blocking

    async def wait(self, count: int, unfinished: Callable[[], Awaitable[object]]) -> None:
        """Wait for the functions first, so that no query competes with the tasks."""
        while len(self.ends) < count or await unfinished():
            await asyncio.sleep(_POLL_S)
        self.recorded_s = time.perf_counter()


@asynccontextmanager
async def _ours(url: str, work: Workload) -> AsyncIterator[Drain]:
    options: Any = {} if work.concurrency == SHARED_SLOTS else {"concurrency": work.concurrency}
    job = task(**options)(work.function())

    class Jobs(Machine):
        @command
        def add(self, count: int) -> None:
            for _ in range(count):
                after_commit(job)

        @query
        def has_tasks(self) -> bool:
            return any(True for _ in pending_tasks(self))

    async def drain(count: int) -> None:
        await jobs.execute(Jobs.add, count)
        await work.wait(count, lambda: jobs.query(Jobs.has_tasks))

    async with connect_async(Jobs, url).serve() as jobs:
        yield drain


@asynccontextmanager
async def _procrastinate(url: str, work: Workload) -> AsyncIterator[Drain]:
    from procrastinate import App, PsycopgConnector

    database = PsycopgConnector(conninfo=url, min_size=_CONNECTIONS, max_size=_CONNECTIONS)
    app = App(connector=database)
    job = app.task(name="job")(work.function())
    unfinished = "SELECT 1 FROM procrastinate_jobs WHERE status <> 'succeeded' LIMIT 1"

    async def drain(count: int) -> None:
        await job.batch_defer_async(*[{}] * count)
        await _analyze(url)
        run = app.run_worker_async(concurrency=work.concurrency, install_signal_handlers=False)
        worker = asyncio.create_task(run)
        await work.wait(count, lambda: database.execute_query_all_async(unfinished))
        worker.cancel()
        await asyncio.wait([worker])

    # It runs a `def` task in the loop's executor, which by default has only a few threads.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(work.concurrency))
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        yield drain


@asynccontextmanager
async def _dbos(url: str, work: Workload) -> AsyncIterator[Drain]:
    from dbos import DBOS

    DBOS(config={"name": "tasks", "system_database_url": url, "log_level": "ERROR"})
    job = DBOS.workflow(name="job")(work.function())
    DBOS.launch()

    async def drain(count: int) -> None:
        name = uuid.uuid4().hex  # The tasks wait until their queue is registered.
        for _ in range(count):
            if work.is_async:
                await DBOS.enqueue_workflow_async(name, job)
            else:
                await asyncio.to_thread(DBOS.enqueue_workflow, name, job)
        await _analyze(url)
        queue = await DBOS.register_queue_async(
            name, worker_concurrency=work.concurrency, polling_interval_sec=_POLL_S
        )
        await work.wait(count, lambda: DBOS.list_queued_workflows_async(limit=1))
        await queue.set_polling_interval_sec_async(3600)  # It must not poll in another's turn.

    try:
        yield drain
    finally:
        DBOS.destroy()


async def _analyze(url: str) -> None:
    """Give the planner the statistics that a database in steady use would have."""
    async with await AsyncConnection.connect(url, autocommit=True) as connection:
        await connection.execute("VACUUM ANALYZE")


RUNNERS = {"ours": _ours, "procrastinate": _procrastinate, "DBOS": _dbos}


def serve(pipe: Pipe, runner: str, url: str, work: Workload) -> None:
    """Answer each number of tasks with their rate, from the first start to the last record."""

    async def main() -> None:
        async with RUNNERS[runner](url, work) as drain:
            pipe.send("ready")
            while count := await asyncio.to_thread(pipe.recv):
                work.starts_s, work.ends = [], []
                await asyncio.wait_for(drain(count), _ROUND_LIMIT_S)
                took_s = work.recorded_s - work.starts_s[0]
                assert len(work.starts_s) == count, f"{runner} has repeated a task"
                pipe.send(count / took_s)

    asyncio.run(main())
