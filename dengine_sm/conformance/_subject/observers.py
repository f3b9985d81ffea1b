"""Reads a machine from other threads while it applies entries, to find reads of half a chunk.

A *read* is a named function that asks the machine about its state. A *step* of a call is a point at
which `overlap` can pause it: a function call or a return within it.
"""

from __future__ import annotations

import sys
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import cycle, takewhile
from operator import eq
from typing import TYPE_CHECKING, Any

import attrs

from dengine_sm.conformance._harness.findings import Finding, describe_error, shown_apart
from dengine_sm.conformance._harness.overlap import overlap
from dengine_sm.conformance._subject.calls import ChunkCall, spelled_out
from dengine_sm.conformance._subject.driver import Driver, Reads
from dengine_sm.conformance._subject.example_commands import Chunks
from dengine_sm.conformance._subject.trial import Case
from dengine_sm.contract import LogId
from dengine_sm.storage._model import MismatchError

if TYPE_CHECKING:
    from dengine_sm.conformance._subject.trial import Trial

_SWITCH_INTERVAL_S = 1e-5
"""Python's thread switch interval during `observe`. It is so short that a reader can run between
any two lines of the machine's code.
"""
NEEDS_THREADS = "  this needs two threads: the same calls pass without the other thread"
"""The line that ends a finding's list of calls if the same calls pass without the other threads."""
_Look = Callable[..., None]
"""A function that makes the named reads of a `Driver`, or else all reads, and records the answers.
"""
_HAS_THREADS = ContextVar("has_threads", default=True)


class Meanwhile(str):
    """A line of a history that says what another thread does during later calls."""

    def __new__(cls, calls: str) -> Meanwhile:
        return super().__new__(cls, f"  in another thread: {calls}")


@attrs.frozen
class Observation:
    """The result of one read that a thread made while entries were being applied.

    `before` and `after` are the machine's `last_applied()` just before and just after the read.
    """

    name: str
    before: LogId
    value: Any
    after: LogId
    error: str = ""
    """The description of the exception that the read raised; empty if the read returned."""


@contextmanager
def in_threads(
    *loops: Callable[[threading.Event], None], switch_interval_s: float | None = None
) -> Iterator[list[Future[None]]]:
    """Run each function in a thread of its own while the `with` block runs.

    Each function gets an event that is set when the block ends, and must then return. An exception
    of a function is raised after the block.
    """
    has_ended = threading.Event()
    usual_s = sys.getswitchinterval()
    with ThreadPoolExecutor(len(loops)) as pool:
        sys.setswitchinterval(switch_interval_s or usual_s)
        try:
            running = [pool.submit(loop, has_ended) for loop in loops]
            yield running
        finally:
            has_ended.set()
            sys.setswitchinterval(usual_s)
    for loop in running:
        loop.result()


def has_other_threads() -> bool:
    """Tell whether a check may read in other threads, which it may not in `without_threads`."""
    return _HAS_THREADS.get()


@contextmanager
def without_threads() -> Iterator[None]:
    """Let a check repeat its calls without reader threads, to see whether a finding needs them."""
    token = _HAS_THREADS.set(False)
    try:
        yield
    finally:
        _HAS_THREADS.reset(token)


def read_beside(name: str, read: Callable[..., object], *arguments: Any) -> None:
    """Call `read` while another thread writes; turn its exception into a `MismatchError`.

    The finding then names the read, as `name`, and does not blame the write.
    """
    try:
        read(*arguments)
    except MismatchError:
        raise
    except Exception as exc:
        raise MismatchError(f"{name} during a write", "no exception", describe_error(exc)) from exc


def log_to_observe(trial: Trial) -> Chunks:
    """Return chunks of commands for `observe` to apply.

    They include the author's examples and each kind of command. For a `Machine`, or if only an
    engine is under test, they are just random, because the library's own code applies the entries.
    """
    entries = trial.effort(300, 2000, 20_000)
    if trial.is_only_an_engine or trial.logs_effects:
        return trial.sample(trial.effort(100, entries, entries))
    commands = [*trial.given_examples * 2, *(kind[0] for kind in trial.kinds)]
    pairs = [
        [(command, 0) for command in commands[start : start + 2]]
        for start in range(0, len(commands), 2)
    ]
    return [*pairs, *trial.mixed(*[8] * (entries // 16)), *trial.sample(entries // 2)]


def observe(case: Case, reads: Reads | None = None) -> list[Observation]:
    """Apply the case's log while another thread reads, and return what that thread has observed.

    An observation that equals the previous one of the same read is left out.

    At first the reading thread runs freely, because `overlap` can pause neither native code nor the
    machine's own threads. Then `overlap` interleaves reads and chunks at chosen steps, unless the
    library itself makes the machine's reads atomic.

    Args:
        case: the case that has the log.
        reads: the reads to make; by default, those that show the state.
    """
    driver = case.open()
    reads = reads or driver.reads
    seen: list[Observation] = []
    latest: dict[str, Observation] = {}
    has_read = threading.Event()

    def look(driver: Driver, *names: str) -> None:
        for name in names or reads:
            if (observation := _observation(driver, name, reads[name])) != latest.get(name):
                latest[name] = observation
                seen.append(observation)
            has_read.set()

    def read_until(has_ended: threading.Event) -> None:
        while not has_ended.is_set():
            look(driver)

    try:
        with in_threads(read_until, switch_interval_s=_SWITCH_INTERVAL_S) as running:
            for chunk in case.chunks:
                # On a busy computer, all chunks could otherwise be applied between two reads.
                while not (has_read.wait(0.1) or running[0].done()):
                    pass
                has_read.clear()
                driver.apply(chunk)

        # For the kinds of machine that are skipped here, the library makes the reads atomically.
        if not (driver.has_four_methods or case.trial.is_only_an_engine or case.trial.logs_effects):
            case.history = []
            with ThreadPoolExecutor(1) as thread:
                _overtake_reads(case, thread, [*reads], look)
                _pause_at_each_step(case, thread, [*reads], look)
    except Exception:
        history, case.history = case.history, []
        alone = case.open()
        for chunk in case.chunks:  # this raises too, unless the error needs the other thread
            alone.state(reads)
            alone.apply(chunk)
        alone.flush()
        case.history = [*history, NEEDS_THREADS]
        raise

    case.history = [f"entries 1 to {len(case.log)} are applied, while other threads read"]
    return seen


def _overtake_reads(case: Case, thread: Executor, names: list[str], look: _Look) -> None:
    """Apply the log to a new machine, and apply every second chunk while a read is paused.

    The read is then repeated, because it may have left an old value in a cache. The chunks in
    between are applied without a read, so that they clear such a cache for the next read.
    """
    driver = case.open()
    turns = cycle(names)
    steps = dict.fromkeys(names, 0)
    for number, chunk in enumerate(case.chunks):
        if number % 2:
            driver.apply(chunk)
            continue
        name = next(turns)
        read = partial(look, driver, name)
        # Choose the step at which the read pauses. The fractional parts of multiples of the golden
        # ratio spread evenly over the read's steps, however few chunks there are.
        step = 1 + int(steps[name] * (number * 0.309017 % 1))
        steps[name] = overlap(thread, read, step, partial(driver.apply, chunk))
        read()


def _pause_at_each_step(case: Case, thread: Executor, names: list[str], look: _Look) -> None:
    """Pause calls at each of their steps, and make another call during each pause.

    First, some chunks, a flush and some reads are paused, and reads run meanwhile. Then some reads
    are paused, and chunks are applied meanwhile.
    """
    trial = case.trial
    most = case.trial.if_fast(case.trial.effort(10, 60, 600))
    driver = case.open()
    sample_names = partial(trial.rng.sample, names, min(len(names), 1 + most // 4))
    chunks: list[Any] = [partial(driver.apply, chunk) for chunk in case.chunks[:most]]
    for call in [*chunks, driver.flush, partial(look, driver, *sample_names())]:
        overlap(thread, call, None, partial(look, driver, *sample_names()), pauses_here=True)

    for name in sample_names():
        driver = case.open()
        applies = map(driver.apply, case.chunks[: 5 * most])
        for _ in applies:
            overlap(thread, partial(look, driver, name), None, partial(next, applies, None))
        case.close(driver)


def _observation(driver: Driver, name: str, read: Callable[[Any], Any]) -> Observation:
    try:
        return Observation(name, driver.last_applied(), read(driver.machine), driver.last_applied())
    except Exception as exc:
        return Observation(name, LogId.ZERO, None, LogId.ZERO, describe_error(exc))


def expect_whole_chunks(case: Case, reads: Reads | None = None) -> None:
    """Apply the log while another thread reads, and note a finding if a read sees half a chunk.

    Each answer must be the expected one after some whole chunk. A read that raises is a finding
    too.
    """
    for seen in observe(case, reads):
        if seen.error:
            case.expect(f"{seen.name} in another thread", "no error", seen.error)
        elif not matching_ends(case, seen):
            _add_torn_read(case, seen)


def _add_torn_read(case: Case, seen: Observation) -> None:
    """Add a finding for a read whose answer is not the expected one after any whole chunk.

    The finding shows the most similar correct answer, and only the chunks next to that answer. The
    history is not shrunk, because a race may not recur.
    """
    what = f"{seen.name} in another thread"
    observed = repr(seen.value)
    if any(finding.what == what for finding in case.findings):
        return

    # The chunk after `seen.after` may have begun to change the state.
    first = max(bisect_right(case.ends, seen.before.index) - 1, 0)
    last = max(bisect_right(case.ends, seen.after.index), first)
    correct = {end: repr(case.due.state(end)[seen.name]) for end in case.ends[first : last + 1]}
    end = min(correct, key=lambda index: _distance(correct[index], observed))
    position = case.ends.index(end)

    lines = [
        f"entries 1 to {len(case.log)} are applied, while other threads read",
        f"the read begins at last_applied() {seen.before.index}, and ends at {seen.after.index}",
        "left out: all chunks but those next to the expected answer",
        *(
            ChunkCall.of(chunk, False)
            for chunk in case.chunks[max(position - 1, first) : min(position + 1, last)]
        ),
    ]
    expected, observed = shown_apart(correct[end], observed)
    expected = f"what it is at the end of a chunk; the nearest is after entry {end}:\n{expected}"
    history = tuple(spelled_out(lines, case.describe))
    case.findings.append(Finding(what, expected, observed, history, steps=case.log))


def _distance(one: str, other: str) -> int:
    """Return how much two texts differ: the longer one's length without the parts that they share.

    Only a common prefix and a common suffix count as shared.
    """
    same: int = sum(takewhile(bool, map(eq, one, other)))
    same += sum(takewhile(bool, map(eq, reversed(one[same:]), reversed(other[same:]))))
    return max(len(one), len(other)) - same


def matching_ends(case: Case, observation: Observation) -> list[int]:
    """Return the log indexes after which the observed answer would have been correct.

    Only the last index of each chunk is considered, and index 0 for the empty state.
    """
    return [end for end in case.ends if case.due.state(end)[observation.name] == observation.value]
