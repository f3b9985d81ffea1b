"""Finds answers that depend on the order of a set of strings (DET-1).

Two processes may order a small set in the same way by chance, so the check runs many short
histories under several hash seeds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.driver import Reads
from dengine_sm.conformance._subject.example_commands import at_once, in_chunks_of
from dengine_sm.conformance._subject.shared_histories import NamePool
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, LogId
from dengine_sm.entries import EntryBlock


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
    """Apply chunks in this process and in another; compare results and state after each chunk."""
    driver = case.open()
    process = case.trial.spawn(replay, case.trial.directory(), chunks, reads, hash_seed=hash_seed)
    where = "in a process with another hash seed"
    sides = Sides("the kit's process", "a process with another hash seed and time zone")
    case.history.insert(0, "(the other process orders sets differently, and has another time zone)")
    for chunk, (results, last, state) in zip(chunks, process, strict=True):
        case.expect_same_results(
            f"result of an entry {where}", chunk, driver.apply(chunk), results, sides
        )
        case.expect_same(f"the state {where}", driver.state(reads), state, sides)
        case.expect_agreement(f"last_applied() {where}", driver.last_applied(), last, sides)


def replay(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], reads: Reads | None = None
) -> Iterator[tuple[list[ApplyResult], LogId, Mapping[str, Any]]]:
    """Apply chunks to a new machine; yield the results, `last_applied()` and state after each."""
    driver = subject.open(directory)
    for chunk in chunks:
        yield driver.apply(chunk), driver.last_applied(), driver.state(reads)
