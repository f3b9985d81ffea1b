"""Measures a command of `dengine-sm` on a stopped state, and the same job on SQLite."""

from __future__ import annotations

from benchmarks.costs.bench import Bench, Measure
from benchmarks.costs.states import State

OUTPUT = "output"
"""The name of a new file in the turn's working directory."""


def command(state: State, *words: str) -> Measure:
    """Return the measure of a command whose `--target` is a copy of a state."""

    def measure(bench: Bench, size: int) -> float:
        return bench.run(bench.cli, *words, "--target", bench.copy(state(bench, size)))

    return measure


def in_sqlite(state: State, job: str) -> Measure:
    """Return the measure of a job of `sqlite_job.py` on a copy of a database."""

    def measure(bench: Bench, size: int) -> float:
        return bench.run_program("sqlite_job", job, bench.copy(state(bench, size)))

    return measure
