"""Tests a snapshot whose worker threads are delayed during very many writes (SNAP-1)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from pathlib import Path
from typing import Any

from dengine_sm.conformance._fuzz.example_commands import at_once
from dengine_sm.conformance._harness.subject import key_reads
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.conformance._scale.large_states import keys_in, noise
from dengine_sm.contract import Entry, SnapshotMetadata

_IS_SNAPSHOT = ContextVar("is_snapshot", default=False)
_STALLED_S = 0.5


class _Delaying(ThreadPoolExecutor):
    """An executor that delays the jobs of a snapshot until `released` is set.

    It releases the jobs by itself if no chunk is applied for `_STALLED_S`, because the machine may
    be waiting for the snapshot.
    """

    def __init__(self) -> None:
        super().__init__()
        self.chunks, self.released = 0, threading.Event()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        is_snapshot = _IS_SNAPSHOT.get()

        def delayed() -> Any:
            seen = -1
            while is_snapshot and not self.released.wait(_STALLED_S):
                if seen == (seen := self.chunks):
                    self.released.set()
            return function(*args, **kwargs)

        return super().submit(delayed)


async def _snapshot(
    machine: Any, directory: Path, meanwhile: Sequence[Sequence[Entry]]
) -> SnapshotMetadata:
    last, context = machine.last_applied(), copy_context()
    context.run(_IS_SNAPSHOT.set, True)
    asyncio.get_running_loop().set_default_executor(threads := _Delaying())
    writing = asyncio.create_task(machine.generate_snapshot_data(directory, last), context=context)
    # As in a node, the machine gets one turn of the event loop to pin its state.
    await asyncio.sleep(0)
    try:
        for chunk in meanwhile:
            await machine.apply_chunk(chunk)
            threads.chunks += 1
        await machine.flush_async()
    finally:
        threads.released.set()
    return SnapshotMetadata(last, await writing, getattr(machine, "snapshot_format", ""))


def snapshot_under_load(trial: Trial) -> None:
    """Check that a snapshot holds the state from when it began, despite heavy writes meanwhile.

    The snapshot's worker threads are held back while about a thousand chunks or more are applied.
    These replace every item, and add megabytes.
    """
    count, growth = trial.if_fast(trial.effort(1100, 2600, 20_000)), trial.growth
    before = [*trial.large_sample(count), *trial.sample(50)]
    meanwhile = [*at_once(*zip(trial.rng.choices(trial.commands, k=count)))]
    for size in (40, 4000) if growth else ():
        commands = [growth.command(n, noise(size)) for n in range(count + 200)] if growth else []
        meanwhile += at_once(*(commands[at : at + 100] for at in range(0, len(commands), 100)))
    reads = key_reads(keys_in(growth.commands(count + 200)[::7]) if growth else ())
    with trial.case([*before, *meanwhile]) as case:
        driver, directory, split = case.open(), trial.directory(), -len(meanwhile)
        driver.apply_all(case.chunks[:split])
        state = driver.state(reads)
        case.history = [f"generate_snapshot_data(at {driver.last_applied()}) begins"]
        case.history += [f"  its threads wait for {len(meanwhile)} more chunks and a flush"]
        metadata = driver.run(_snapshot(driver.machine, directory, case.chunks[split:]))
        other = case.open(name="another machine")
        other.install(metadata, directory)
        case.expect_same("a snapshot under heavy writing", state, other.state(reads))
