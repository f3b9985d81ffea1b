"""Implements the whole `StateMachine` contract around an author's object with four methods.

Those methods are `apply`, `query`, `save` and `load`. Apart from local queries, one thread, the
machine's thread, runs them. A node holds the adapter, and never the author's object.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._adapters.capabilities import is_reproducible
from dengine_sm._adapters.simple.deadlines import Alarm
from dengine_sm._adapters.simple.definition import CONTRACT, DECLARATIONS
from dengine_sm._adapters.simple.losses import WATCHES
from dengine_sm._adapters.simple.metrics import offered_metrics
from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._adapters.simple.thread import Reply
from dengine_sm._adapters.traits import CUSTOM
from dengine_sm._base.concurrency.loop_guard import settle
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.signatures import attribute
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    SnapshotMetadata,
    StateMachine,
)
from dengine_sm.errors import QueryError
from dengine_sm.snapshots import checksum_of

T = TypeVar("T")


class Adapter(BaseStateMachine):
    """A `StateMachine` that any thread may call; it passes the calls to the machine's thread.

    Of the author's class, the adapter has only the declarations and methods that its runner offers.
    """

    __traits__ = CUSTOM
    has_key_value_commands: bool | None = False
    runner: Runner

    def __init__(self, runner: Runner) -> None:
        vars(self).update(runner.offered(), runner=runner, __adapted_class__=runner.cls)
        vars(self).update(directory=runner.directory, _newest_snapshot=None)
        if (alarm := runner.alarm) is not None:
            vars(self).update(next_deadline=lambda: alarm.wake_ms)
        vars(self).update(offered_metrics(runner))

    def __setattr__(self, name: str, value: object) -> None:
        # A factory may mean to configure the author's object, which would never see the value.
        if not (name in CONTRACT or name in DECLARATIONS or hasattr(self, name)):
            cls = self.runner.cls.__name__
            raise AttributeError(
                f"{cls}(directory) returns an adapter, which creates a new {cls} at each start; "
                f"pass {name} to __init__ instead, as in {cls}(directory, {name}=value)"
            )
        super().__setattr__(name, value)

    def start(self) -> None:
        """Create the empty state."""
        runner = self.runner
        if runner.thread.failure is not None:
            self.stop()

        if not runner.thread.is_started:
            runner.last = LogId.ZERO
            self._newest_snapshot = None
            runner.thread.start()
            try:
                runner.thread.call(runner.create_state)
            except BaseException:
                with suppress(Exception):  # `close` may need attributes that `__init__` never set
                    self.stop()
                raise

    def stop(self) -> None:
        """Discard the state."""
        self.runner.thread.stop(self.runner.discard_state)

    def is_running(self) -> bool:
        """Tell whether the machine is started, and has not failed."""
        thread = self.runner.thread
        return thread.is_started and thread.failure is None

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied, without waiting for the thread."""
        self.runner.thread.require_running()
        return self.runner.last

    def flush(self) -> None:
        """Do nothing: the log and the snapshots are durable."""
        self.runner.thread.require_running()

    async def apply_chunk(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Call `on_deadline` for each entry at which it is due, and `apply` for each command."""
        runner = self.runner
        began_s = self.runner.clock()
        results = await runner.thread.run(partial(runner.apply_all, chunk))
        runner.waited_s += runner.clock() - began_s - runner.apply_s
        return results

    def handle_query(self, query: bytes) -> bytes:
        """Call the author's `query` in the machine's thread, between two chunks."""
        return self.runner.thread.call(partial(self.runner.answer, query))

    def get(self, key: bytes) -> bytes | None:
        """Raise `QueryError`: only a subclass of `SimpleStateMachine` can have keys."""
        self.runner.thread.require_running()
        raise QueryError(f"{self.runner.cls.__name__} {self.runner.NO_KEYS}: expected a query")

    def len(self) -> int:
        """Return 0, because only a subclass of `SimpleStateMachine` can count its items."""
        self.runner.thread.require_running()
        return 0

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Have the author's `save` write a snapshot, and return the snapshot's checksum.

        The machine's thread runs `save` before any later chunk (SNAP-1).
        """
        await self.runner.thread.run(partial(self.runner.save, new_snapshot_dir / "state"))
        return await in_thread(checksum_of, new_snapshot_dir)

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Call `load`; if that fails, the state is empty again."""
        await self.runner.thread.run(partial(self.runner.load, metadata, snapshot_path))


async def apply_timed(
    machine: StateMachine, chunk: Sequence[Entry]
) -> tuple[Sequence[ApplyResult], float]:
    """Apply a chunk to any machine; return the results, and the seconds that applying took.

    For an `Adapter`, the time that the chunk has waited for the machine's thread does not count.
    The watch of any other machine learns what the chunk has changed.
    """
    if runner := machine.runner if isinstance(machine, Adapter) else None:
        runner.clock = time.perf_counter
        runner.waited_s = 0.0
    if watch := WATCHES.get(id(machine)):
        watch.origins.note(machine, by_commands=False)

    began_s = time.perf_counter()
    results = await machine.apply_chunk(chunk)
    if watch:
        watch.origins.note(machine, by_commands=True)
    return results, max(0.0, time.perf_counter() - began_s - (runner.waited_s if runner else 0))


@contextmanager
def outlining(machine: StateMachine) -> Iterator[None]:
    """Let a four-method machine keep the outline of what it saves, for the test of that snapshot.

    The outline is dropped afterwards, because it keeps values alive that commands have deleted.
    """
    # The test of a reproducible snapshot compares the bytes of two saves.
    if not isinstance(machine, Adapter) or is_reproducible(machine):
        yield
        return

    machine.runner.is_outlining = True
    try:
        yield
    finally:
        machine.runner.is_outlining = False
        machine.runner.saved_outline = None


def alarm_of(machine: object) -> Alarm | None:
    """Return the alarm of a four-method machine that has `on_deadline`; None for any other."""
    return machine.runner.alarm if isinstance(machine, Adapter) else None


def command_began_s(machine: StateMachine) -> float:
    """Return the `perf_counter` time at which a machine began to apply its latest command.

    The result is 0 for a machine that is not an `Adapter`, because it applies whole chunks.
    """
    return machine.runner.entry_began_s if isinstance(machine, Adapter) else 0.0


def begin_query(
    handle_query: Any, query: bytes, reply: Reply, is_wanted: Callable[[], bool]
) -> None:
    """Queue a query for a machine's thread, which passes the outcome to `reply`.

    `handle_query` is the bound method of the machine's `Adapter`; see `has_thread`. The query is
    skipped if `is_wanted()` is false when its turn comes.
    """
    runner = handle_query.__self__.runner
    runner.thread.begin(lambda: runner.answer(query) if is_wanted() else None, reply)


def loads_verified_copy(machine: object) -> bool:
    """Tell whether a machine verifies a snapshot's checksum itself when it loads the snapshot.

    An `Adapter` does: it copies the saved file, verifies the copy, and passes the copy to `load`.
    The node then need not verify the snapshot first.
    """
    install = getattr(attribute(machine, "apply_snapshot_from_file"), "__func__", None)
    return install is Adapter.apply_snapshot_from_file


async def run_in_thread(handle_query: Any, read: Callable[[], T]) -> T:
    """Run `read` in the thread of a four-method machine, and await its result.

    `handle_query` is the bound method of that machine's `Adapter`; see `has_thread`. If the caller
    is cancelled, a read that has not begun is skipped, and a running read is not awaited.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[T] = loop.create_future()

    def reply(outcome: object) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            loop.call_soon_threadsafe(settle, [done], outcome)

    handle_query.__self__.runner.thread.begin(lambda: None if done.done() else read(), reply)
    return await done


def has_thread(handle_query: object) -> bool:
    """Tell whether a machine's bound `handle_query` method is the one that `Adapter` defines.

    That method only passes the query to the machine's own thread, and waits. So a caller may queue
    the query there directly, with `begin_query`.
    """
    return getattr(handle_query, "__func__", None) is Adapter.handle_query
