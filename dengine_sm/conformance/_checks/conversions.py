"""Tests that `load` converts an earlier version's snapshot alike on every host (SNAP-2).

With `same_commands_as`, each host loads an old snapshot by itself, and serves that state beside the
other hosts. So the load must be as deterministic as `apply`. Without it, the hosts adopt the first
conversion that is published, and this module is not used.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.conformance._harness.findings import Finding, differ, shown_apart
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import LOAD_REMEDY, Case, Trial
from dengine_sm.contract import ApplyResult, SnapshotMetadata
from dengine_sm.entries import EntryBlock

_HASH_SEEDS = 1, 3
_OF_FILES = "open(", "os.listdir(", "os.scandir("
"""How the detector names the uses of files, which a load needs in order to read its snapshot."""


@attrs.frozen
class OldSnapshot:
    """A snapshot that an earlier version has written."""

    metadata: SnapshotMetadata
    directory: Path


@attrs.frozen
class Stage:
    """What a machine has answered to one chunk, and to all reads after it."""

    results: Sequence[ApplyResult]
    state: dict[str, Any]


def observe(driver: Driver, chunks: Sequence[EntryBlock]) -> list[Stage]:
    """Read a machine's state, and apply the chunks. The first stage has only that state."""
    stages = [Stage([], driver.state())]
    for chunk in chunks:
        stages.append(Stage(without_reasons(driver.apply(chunk)), driver.state()))
    return stages


def without_reasons(results: Sequence[ApplyResult]) -> list[ApplyResult]:
    """Remove the reasons of rejections, which hosts do not compare."""
    return [result if result.succeeded else attrs.evolve(result, value=None) for result in results]


def shown_result(trial: Trial, command: bytes, result: ApplyResult) -> str:
    """Return a command and its result in words."""
    if not result.succeeded:
        return f"{trial.describe(command)} is rejected"
    return f"{trial.describe(command)} is accepted, with the answer {result.value!r}"


def first_difference(
    trial: Trial, chunks: Sequence[EntryBlock], one: Sequence[Stage], other: Sequence[Stage]
) -> tuple[str, str] | None:
    """Return the first answer in which two runs of `observe` differ, as a text for each run."""
    for chunk, first, second in zip([(), *chunks], one, other, strict=True):
        for entry, *results in zip(chunk, first.results, second.results, strict=True):
            if results[0] != results[1]:
                texts = [shown_result(trial, entry.data, result) for result in results]
                return shown_apart(*texts)

        for name, answer in first.state.items():
            if differ(answer, second.state[name]):
                shown = shown_apart(repr(answer), repr(second.state[name]))
                return f"{name} = {shown[0]}", f"{name} = {shown[1]}"
    return None


def name_of_load(driver: Driver) -> str:
    """Return the name of the author's method that reads a snapshot."""
    return "load" if driver.has_four_methods else "apply_snapshot_from_file"


def load_elsewhere(
    case: Case, snapshot: OldSnapshot, later: Sequence[EntryBlock], here: Sequence[Stage], load: str
) -> Finding | None:
    """Load an old snapshot under other hash seeds; return a finding if that is not deterministic.

    Args:
        case: the running case.
        snapshot: the snapshot.
        later: the chunks that follow the load.
        here: what a machine in this process has answered after the same load.
        load: the name of the author's method that reads a snapshot.
    """
    trial = case.trial
    format = snapshot.metadata.format
    if trial.subject.load is None:
        trial.partly_tested(f"whether {load} converts {format!r} alike on all hosts", LOAD_REMEDY)
        return None

    edit = "derive new values from the saved data alone, and sort a set before you iterate over it"
    for hash_seed in _HASH_SEEDS:
        homes = trial.directory(), trial.directory()
        [(sources, there)] = trial.spawn(_load, *homes, snapshot, later, hash_seed=hash_seed)
        for source, place in sources.items():
            cause = f"{load} uses {source} to convert {format!r}, so each host gets another state"
            return Finding(f"{cause}; {edit}", "only the snapshot", place)

        if difference := first_difference(trial, later, here, there):
            cause = (
                f"two loads of one snapshot of {format!r} give different states, so {load} depends "
                "on the order of a set, on randomness or on a clock"
            )
            return Finding(
                f"{cause}; {edit}",
                f"in the kit's process, {difference[0]}",
                f"under another hash seed, {difference[1]}",
            )
    return None


def _load(
    subject: Subject,
    home: Path,
    second_home: Path,
    snapshot: OldSnapshot,
    later: Sequence[EntryBlock],
) -> Iterator[tuple[dict[str, str], list[Stage]]]:
    """Load an old snapshot; yield the conversion's sources of nondeterminism, and the answers.

    A source that a load of the machine's own format uses too, such as a clock that times the load
    for a log message, is no part of the conversion.
    """
    driver, sources = _watched_install(subject, home, snapshot.metadata, snapshot.directory)
    with closing(driver):
        stages = observe(driver, later)
        own_files = snapshot.directory.with_name(f"snapshot-{home.name}")
        own_metadata = driver.snapshot(own_files)

    driver, usual_sources = _watched_install(subject, second_home, own_metadata, own_files)
    driver.close()

    of_conversion = {
        source: place
        for source, place in sources.items()
        if source not in usual_sources and not source.startswith(_OF_FILES)
    }
    yield of_conversion, stages


def _watched_install(
    subject: Subject, home: Path, metadata: SnapshotMetadata, files: Path
) -> tuple[Driver, dict[str, str]]:
    detector = NondeterminismDetector(home)
    with detector:
        driver = subject.open(home)  # the threads that `start` begins are watched too

    detector.found = {}
    with detector:
        driver.install(metadata, files)
    return driver, detector.found
