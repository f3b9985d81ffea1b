"""Tests snapshots whose work is held back while one chunk or very many are applied (SNAP-1).

A chunk *overtakes* a snapshot if it is applied after the snapshot has begun and before it ends. The
*first turn* of a snapshot is the part of its coroutine that runs before it is first suspended.
"""

from __future__ import annotations

import asyncio
import threading
import types
from collections.abc import Awaitable, Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._base.concurrency.threads import awaited
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.divergence import blame_the_snapshot
from dengine_sm.conformance._subject.driver import Driver, Reads
from dengine_sm.conformance._subject.example_commands import in_chunks_of
from dengine_sm.conformance._subject.large_states import growth_of, keys_in, large_sample, noise
from dengine_sm.conformance._subject.long_logs import SMALL_BUDGET_S, affordable
from dengine_sm.conformance._subject.shapes import coroutine_of, results_of, returned
from dengine_sm.conformance._subject.shared_histories import changes
from dengine_sm.conformance._subject.subject import key_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, Entry, SnapshotMetadata
from dengine_sm.entries import EntryBlock

_IS_SNAPSHOT = ContextVar("is_snapshot", default=False)
_STALLED_S = 0.1


@types.coroutine
def _with_a_delayed_job(call: Awaitable[Any]) -> Generator[Any, None, Any]:
    """Await a snapshot's coroutine, but after its first turn, wait for a dummy job in a thread.

    `Delay` holds back the snapshot's jobs in threads. Through the dummy job, it also holds back the
    rest of the coroutine, which runs in the event loop.
    """
    turns = call.__await__()
    try:
        waits_for = next(turns)
    except StopIteration as end:
        return end.value
    yield from asyncio.get_running_loop().run_in_executor(None, int)
    if asyncio.isfuture(waits_for):
        yield from asyncio.wait([waits_for]).__await__()
    return (yield from turns)


class Delay:
    """Delays the work of one snapshot after its first turn, until later chunks have been applied.

    That work is the rest of its coroutine, its jobs in thread pools, and its new threads.

    Args:
        stalled_s: if no chunk is applied for this long, the work goes on, because the machine may
            be waiting for the snapshot.
    """

    def __init__(self, stalled_s: float) -> None:
        self._stalled_s = stalled_s
        self._released = threading.Event()
        self.chunks = 0
        """The number of chunks that have been applied during the snapshot."""
        self.has_overlapped = False
        """Whether all chunks were applied while the snapshot was unfinished."""

    def _delayed(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        chunks_seen = -1
        while not self._released.wait(self._stalled_s):
            chunks_now = self.chunks
            if chunks_now == chunks_seen:
                self._released.set()
            chunks_seen = chunks_now
        return function(*args, **kwargs)

    @contextmanager
    def _delaying(self) -> Iterator[None]:
        submit = ThreadPoolExecutor.submit
        start = threading.Thread.start

        def submit_delayed(pool: ThreadPoolExecutor, /, *job: Any, **kwargs: Any) -> Future[Any]:
            if not _IS_SNAPSHOT.get():
                return submit(pool, *job, **kwargs)
            # A thread that the pool starts for this job must not wait, since it serves other jobs.
            token = _IS_SNAPSHOT.set(False)
            try:
                return submit(pool, self._delayed, *job, **kwargs)
            finally:
                _IS_SNAPSHOT.reset(token)

        def start_delayed(thread: threading.Thread) -> None:
            if _IS_SNAPSHOT.get():
                vars(thread)["run"] = partial(self._delayed, thread.run)
            start(thread)

        with (
            mock.patch.object(ThreadPoolExecutor, "submit", submit_delayed),
            mock.patch.object(threading.Thread, "start", start_delayed),
        ):
            try:
                yield
            finally:
                self._released.set()

    async def snapshot(
        self, machine: Any, directory: Path, meanwhile: Sequence[Sequence[Entry]], flushes: bool
    ) -> tuple[SnapshotMetadata, list[ApplyResult]]:
        """Write a snapshot while the chunks in `meanwhile` are applied.

        With `flushes`, the machine is also flushed before the snapshot's work may go on. Return the
        snapshot's metadata, and the results of the chunks' entries.
        """
        last = machine.last_applied()
        context = copy_context()
        results = []
        context.run(_IS_SNAPSHOT.set, True)
        method = "generate_snapshot_data"
        with self._delaying():
            call = _with_a_delayed_job(awaited(coroutine_of(machine, method, directory, last)))
            writing = asyncio.create_task(awaited(call), context=context)
            # As in a node, the machine gets one turn of the event loop to pin its state.
            await asyncio.sleep(0)
            for chunk in meanwhile:
                results += results_of(machine, chunk, await machine.apply_chunk(chunk))
                self.chunks += 1

            if flushes:
                await machine.flush_async()

            self.has_overlapped = not (writing.done() or self._released.is_set())

        checksum = returned(machine, method, await writing)
        return SnapshotMetadata(last, checksum, getattr(machine, "snapshot_format", "")), results


def snapshot_under_load(trial: Trial) -> None:
    """Check that a snapshot holds the state from when it began, despite heavy writes meanwhile.

    The snapshot's worker threads are held back while about a thousand chunks or more are applied.
    These replace every item, and add megabytes.
    """
    wanted = trial.if_fast(trial.effort(1100, 2600, 20_000))
    count = affordable(trial, wanted, SMALL_BUDGET_S)
    growth = growth_of(trial)
    before = [*large_sample(trial, count), *trial.sample(50)]
    meanwhile = [*in_chunks_of(1, changes(trial, trial.rng, count, count))]

    # Megabytes are costly if each command copies the state. No chunk can overtake the `save` of a
    # machine with four methods anyway, so such a machine gets only small items if it is slow.
    is_spared = count < wanted and isinstance(trial.unstarted, Adapter)
    for size in (40,) if is_spared else (40, 4000):
        commands = [growth.command(n, noise(size)) for n in range(count + 200)] if growth else []
        meanwhile += in_chunks_of(100, commands)

    reads = key_reads(keys_in(growth.commands(count + 200)[::7]) if growth else ())

    def run(case: Case) -> None:
        driver = case.open(applied=case.chunks[: case.half])
        overtake(case, driver, case.chunks[case.half :], case.reads, is_heavy=True)

    trial.attempt(run, before, meanwhile, reads)


def overtake(
    case: Case, driver: Driver, chunks: Sequence[EntryBlock], reads: Reads, is_heavy: bool = False
) -> bool:
    """Apply chunks during a snapshot, and note a finding if the snapshot shows their effects.

    Return whether the snapshot's work was still held back when the last chunk had been applied.

    With `is_heavy`, that work is also held back during a flush, and waits five times as long for
    the next chunk before it goes on.
    """
    before = driver.state(reads)
    directory = case.trial.directory()
    delay = Delay(_STALLED_S * (5 if is_heavy else 1))
    driver.note(f"generate_snapshot_data(at {driver.last_applied()}) begins")
    later_calls = "the next chunks and a flush" if is_heavy else "the next chunk"
    driver.note(f"  its remaining work waits for {later_calls}")
    case.note_log(chunks)
    blocks = [*map(driver.with_format, chunks)]
    try:
        metadata, results = driver.run(delay.snapshot(driver.machine, directory, blocks, is_heavy))
    except Exception:
        # If all chunks were applied, the snapshot is blamed for the error. A finding is named after
        # the last call in its history, so add the snapshot's call again.
        if delay.chunks == len(chunks):
            driver.note("generate_snapshot_data(continued)")
        raise

    other = case.open(is_noted=False)
    driver.note("apply_snapshot_from_file(in another machine)")
    other.install(metadata, directory)
    what = "under heavy writing" if is_heavy else "that a later chunk has overtaken"
    case.expect_same(f"a snapshot {what}", before, other.state(reads), sides=None)
    if not (case.findings or is_heavy):
        # The results may show a part of the state that no read shows.
        what = "a result of a chunk, applied again to the snapshot that it has overtaken"
        sides = Sides("the machine that took the snapshot", "a machine that installed it")
        case.expect_same_results(what, chunks[0], results, other.apply(chunks[0]), sides)

    blame_the_snapshot(case, metadata.last_included.index, reads)
    case.close(other)
    return delay.has_overlapped
