"""Gives the connections of a test a temporary directory, and a clock that the test moves."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import attrs

from dengine_sm._base.concurrency.job_crashes import JobCrashes
from dengine_sm._base.concurrency.loop_guard import running_loop
from dengine_sm._base.system.clock import ManualClock
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._connect.application.connection import AsyncConnection, Connection
from dengine_sm._connect.custom_connection import AsyncCustomConnection, CustomConnection
from dengine_sm._connect.opener import Opener
from dengine_sm._connect.target import Directory, resolve
from dengine_sm.application._model.task_options import RetryAfter
from dengine_sm.application._model.tasks import PermanentError
from dengine_sm.application._tasks.scheduler import TaskRunner
from dengine_sm.application.failures import Rejected
from dengine_sm.errors import ConfigError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


@contextmanager
def sandbox(
    connection: Connection[Any] | AsyncConnection[Any],
    *,
    start: datetime | None = None,
    repeat: bool = False,
    raise_errors: bool = False,
) -> Iterator[Sandbox]:
    """Run a test on empty, temporary data, with a clock that moves only when the test moves it.

    Within the block, all connections of this process to the same directory use the temporary one.
    That includes the connections that tasks make; a forked process gets a `ConfigError`. The
    temporary directory has the default configuration and backend. The real directory and its backup
    are left alone, so their time cannot be moved. After the block, the `Sandbox`'s methods raise.
    The test is the service, so it needs no `serve()`.

    `self.now`, the back-off of tasks and the expiry of idempotency keys follow the clock;
    `datetime.now()` and timeouts do not. Each due time costs a synced commit, so a month of a job
    that runs every minute is slow. A job that crashes is logged as in production, and shows in
    `status()`. A program that the test starts is outside the sandbox, and opens the real directory.

    Args:
        connection: to a directory; usually the one that the application has made at import.
        start: the first time of the clock, with a time zone; by default the present.
        repeat: whether to repeat work, as a crash or a second host can. Each command, also that of
            a timer, first runs once with other random numbers, and that outcome is discarded. Each
            task runs again after its first success, with the same `current_task()` and a new
            `timeout`, and regardless of its `rate_limit`. If that run raises, the attempt has
            failed.
        raise_errors: whether the `Sandbox`'s methods raise the exception of a task, timer or
            periodic command that has crashed. The clock stops at the crash, and the failure is
            stored as usual, so the test can go on to a retry. Each call raises one crash, as does
            the end of the block; simultaneous crashes of one function with one class of exception
            count as one. `Rejected`, `RetryAfter` and `PermanentError` are no crashes, but a task's
            timeout is, and so is a command that a task does not await.

    Raises:
        ConfigError: the connection cannot run the node of a directory, or the directory is in a
            sandbox already. A shared log, addresses and `readonly=True` are therefore refused.
    """
    if isinstance(cast("object", connection), CustomConnection | AsyncCustomConnection):
        raise ConfigError("sandbox: only for a Machine; give a custom one a temporary directory")
    if not isinstance(connection, Connection | AsyncConnection):
        raise TypeError(f"expected a connection, observed {type(connection).__name__}")
    for name, value in {"repeat": repeat, "raise_errors": raise_errors}.items():
        if not isinstance(value, bool):
            raise TypeError(f"sandbox: {name}: expected True or False, observed {value!r:.80}")

    clock = ManualClock(_to_ms(datetime.now(UTC) if start is None else start))
    with temporary_directory("dengine-sm-sandbox-") as path:
        directory = resolve(path)
        assert isinstance(directory, Directory)
        box = Sandbox(connection._opener, clock, connection._timeout_s)
        crashes = box._crashes if raise_errors else None
        directory = attrs.evolve(directory, clock=clock, repeats=repeat, job_crashes=crashes)

        with connection._opener.redirected(directory):
            box.wait_for_tasks()  # starts the node, which plans the periodic commands from `start`
            yield box

    box._crashes.raise_oldest()  # after the stop, which waits for the running tasks


class Sandbox:
    """The clock of a test; made by `sandbox`. Its methods block, also in an async test."""

    def __init__(self, opener: Opener, clock: ManualClock, timeout_s: float) -> None:
        self._opener = opener
        self._clock = clock
        self._timeout_s = timeout_s
        self._crashes = JobCrashes(Rejected, RetryAfter, PermanentError)

    @property
    def now(self) -> datetime:
        """The time that commands and queries see, in UTC."""
        return _EPOCH + self._clock.wall_ms() * _MILLISECOND

    def advance(self, duration: timedelta) -> None:
        """Let some time pass; see `advance_to`."""
        if not isinstance(duration, timedelta):
            raise TypeError(f"expected a timedelta, observed {duration!r:.80}")
        self.advance_to(self.now + duration)

    def advance_to(self, time: datetime) -> None:
        """Run the timers, periodic commands and tasks up to a time, each at its own due time.

        Raises:
            ValueError: the time is in the past, or has no time zone.
            TimeoutError: what was due at one time took longer than the connection's `timeout_s`.
            RuntimeError: the caller's event loop is shared with the tasks; use `asyncio.to_thread`.
            Exception: that of a job which has crashed, under `raise_errors=True`.
        """
        if (end_ms := _to_ms(time)) < self._clock.wall_ms():
            raise ValueError(f"expected a time at or after {self.now}, observed {time}")
        while True:
            dispatcher, node = self._opener.node_on(self._clock)
            loop = running_loop()
            if loop and dispatcher.worker and dispatcher.worker.shared_loop is loop:
                raise RuntimeError(
                    "this call would block the event loop that tasks need under share_loop=True; "
                    "make it in a thread, as in: await asyncio.to_thread(clock.wait_for_tasks)"
                )

            try:
                idle_ms = dispatcher.run(self._run_due(node))
            except TimeoutError:
                self._crashes.raise_oldest()  # another task may be waiting for the crashed one
                raise
            self._crashes.raise_oldest()

            left_ms = end_ms - self._clock.wall_ms()
            if not left_ms and idle_ms:
                return
            self._clock.advance(min(left_ms, idle_ms) / 1000)

    def wait_for_tasks(self) -> None:
        """Return when each task has ended, or waits for a retry or for its rate limit."""
        self.advance_to(self.now)

    async def _run_due(self, node: Node) -> float:
        """Run the timers and tasks that are due; return the milliseconds until the next is due."""
        core = core_of(node)
        tasks = core.runner
        assert isinstance(tasks, TaskRunner)
        try:
            async with asyncio.timeout(self._timeout_s):
                await node.tick()
                retry_ms = await tasks.wait_idle()
        except TimeoutError:
            text = f"the timers and tasks of {self.now} have not ended within {self._timeout_s:g} s"
            raise TimeoutError(text) from None
        # The deadline is read last, because a task's command may have set a timer.
        return max(0, min(retry_ms, core.progress.next_deadline()) - core.clock.elapsed_ms())


def _to_ms(time: datetime) -> int:
    if not isinstance(time, datetime):
        raise TypeError(f"expected a datetime, observed {time!r:.80}")
    if time.utcoffset() is None or time <= _EPOCH:
        raise ValueError(f"expected a time after 1970 with a time zone, observed {time}")
    return (time - _EPOCH) // _MILLISECOND
