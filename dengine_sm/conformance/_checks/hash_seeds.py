"""Finds answers and deadlines that depend on `hash()`, or on the order of a set (DET-1).

Two processes may order a small set in the same way by chance, so the check runs many short
histories under several hash seeds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._adapters.simple.adapter import alarm_of
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.driver import Driver, Reads
from dengine_sm.conformance._subject.example_commands import at_once, in_chunks_of
from dengine_sm.conformance._subject.shared_histories import NamePool
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, LogId
from dengine_sm.entries import EntryBlock

_ELSEWHERE = "in a process with another hash seed"
_SIDES = Sides("the kit's process", "a process with another hash seed and time zone")


@attrs.frozen
class Applied:
    """What a machine shows for one chunk."""

    results: list[ApplyResult]
    deadlines: Mapping[int, float | None]
    """The next deadline, by the index of each entry after which a node asks for it."""
    last_applied: LogId
    state: Mapping[str, Any]


def vary_the_hash_seed(trial: Trial) -> None:
    """Compare this process with others that have other hash seeds, on random histories.

    The first difference is added to the trial's findings, with a shrunk history.
    """
    pool = None if trial.is_key_value else NamePool(trial)
    for hash_seed in range(1, 2 * trial.effort(2, 4, 12), 2):
        for _ in range(trial.if_fast(trial.effort(3, 20, 100))):
            # Each mixed chunk is followed by a chunk with all commands of one kind, which probe the
            # state that the mixed chunk has left.
            sweeps = at_once(*(kind[:100] for kind in trial.rng.choices(trial.kinds, k=16)))
            mixed = [*chain(*zip(trial.mixed(*[12] * 16), sweeps, strict=True))]
            for chunks in mixed, in_chunks_of(10, pool.commands(60) if pool else ()):
                if chunks and not trial.findings:
                    trial.attempt(partial(compare, hash_seed), chunks)


def compare(hash_seed: int, case: Case) -> None:
    """Apply a case's log here and in a process with `hash_seed`; note the first difference."""
    expect_same_elsewhere(case, case.chunks, hash_seed)
    del case.findings[1:]


def expect_same_elsewhere(
    case: Case, chunks: Sequence[EntryBlock], hash_seed: int = 1, reads: Reads | None = None
) -> None:
    """Apply chunks in this process and in another; compare results, state and deadlines."""
    driver = case.open()
    process = case.trial.spawn(replay, case.trial.directory(), chunks, reads, hash_seed=hash_seed)
    case.history.insert(0, "(the other process orders sets differently, and has another time zone)")
    for chunk, there in zip(chunks, process, strict=True):
        here = _apply(driver, chunk, reads)
        case.expect_same_results(
            f"result of an entry {_ELSEWHERE}", chunk, here.results, there.results, _SIDES
        )
        case.expect_same(f"the state {_ELSEWHERE}", here.state, there.state, _SIDES)
        case.expect_agreement(
            f"last_applied() {_ELSEWHERE}", here.last_applied, there.last_applied, _SIDES
        )
        if has_exact_deadlines(case.trial):
            _expect_same_deadlines(case, here, there)


def has_exact_deadlines(trial: Trial) -> bool:
    """Tell whether the machine has a `next_deadline` on which all replicas must agree.

    A key-value machine without `on_deadline`, or a `Machine`, may return any earlier time.
    """
    if alarm_of(trial.unstarted) is not None:
        return True

    is_custom = not (trial.is_key_value or trial.logs_effects)
    return is_custom and hasattr(trial.unstarted, "next_deadline")


def _expect_same_deadlines(case: Case, here: Applied, there: Applied) -> None:
    what = f"next_deadline() {_ELSEWHERE}"
    if alarm_of(case.trial.unstarted) is not None:
        what += ", which would run on_deadline at other entries"

    for index, due_ms in here.deadlines.items():
        if due_ms != there.deadlines[index]:
            one, other = (f"after entry {index}: {side.deadlines[index]}" for side in (here, there))
            case.add(what, one, other, sides=_SIDES)
            return


def replay(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], reads: Reads | None = None
) -> Iterator[Applied]:
    """Apply chunks to a new machine, and yield what it shows for each."""
    driver = subject.open(directory)
    for chunk in chunks:
        yield _apply(driver, chunk, reads)


def _apply(driver: Driver, chunk: EntryBlock, reads: Reads | None) -> Applied:
    # `on_deadline` may run at any entry, so a deadline can come and go within one chunk.
    is_woken = alarm_of(driver.machine) is not None
    parts = [EntryBlock.of([entry]) for entry in chunk] if is_woken else [chunk]

    results: list[ApplyResult] = []
    deadlines = {}
    driver.note_chunk(chunk)
    for part in parts:
        results += driver.apply_unnoted(part)
        deadlines[part.last_id.index] = driver.due_ms()

    return Applied(results, deadlines, driver.last_applied(), driver.state(reads))
