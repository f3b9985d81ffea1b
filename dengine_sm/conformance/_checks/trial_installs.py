"""Fails a custom machine whose snapshot a node would discard (SNAP-2).

A node tests each snapshot by a *trial install* in a second machine. This module watches and saves
a machine as a node does, and then calls the node's own `install_and_check`. So the kit has no rule
of its own for that verdict.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from pathlib import Path

import attrs

from dengine_sm._adapters.capabilities import length_of
from dengine_sm._adapters.simple.adapter import apply_timed
from dengine_sm._adapters.traits import traits_of
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._harness.shrinking import shrunk
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Entry, SnapshotMetadata, StateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import SnapshotError
from dengine_sm.node._snapshots.install_check import install_and_check
from dengine_sm.node._state import watches
from dengine_sm.plugins._loader.source import format_of

_MOST_EXAMPLES = 24


def try_short_histories(trial: Trial) -> None:
    """Make a trial install after each example command, and after a few random commands.

    The histories are short, because a node also saves a state that is almost empty, as a drained
    queue is.
    """
    if not _gets_trial_installs(trial):
        return

    examples = trial.given_examples[:_MOST_EXAMPLES]
    histories = [at_once(examples[:end]) for end in range(1, len(examples) + 1)]
    for _ in range(trial.if_fast(trial.effort(10, 80, 1500))):
        histories.append(trial.mixed(trial.rng.choice((1, 2, 4, 16))))

    for chunks in histories:
        if not trial.findings:
            trial.attempt(lambda case: _try_after(case, case.chunks), chunks)


def discarded_after(trial: Trial, log: Sequence[Entry]) -> Finding | None:
    """Return a finding, with a shrunk history, if a node would discard the snapshot after `log`."""
    if not _gets_trial_installs(trial):
        return None

    findings_after = partial(_findings_after, trial)
    for finding in findings_after(log):
        return shrunk(finding, log, findings_after, trial.shrinking_steps)
    return None


def try_after_upgrade(case: Case, metadata: SnapshotMetadata, files: Path) -> None:
    """Install a snapshot of an earlier version, and make a trial install of the next snapshot."""
    if case.findings or not _gets_trial_installs(case.trial):
        return

    writer = _open_watched(case)
    writer.install(metadata, files)
    watches.note_install(writer.machine)
    _try_snapshot(case, writer)


def _gets_trial_installs(trial: Trial) -> bool:
    return trial.unstarted is not None and traits_of(trial.unstarted).is_versioned_by_node


def _findings_after(trial: Trial, log: Sequence[Entry]) -> list[Finding]:
    numbered = (attrs.evolve(entry, index=index) for index, entry in enumerate(log, 1))
    by_term = groupby(numbered, lambda entry: entry.term)
    with Case(trial) as case:
        _try_after(case, [EntryBlock.of([*entries]) for _, entries in by_term])
    trial.discard()
    return case.findings


def _try_after(case: Case, chunks: Sequence[Sequence[Entry]]) -> None:
    """Apply chunks between two rounds of reads, and make a trial install of the resulting state."""
    if not chunks:
        return  # a node never saves a machine that has had no entry

    writer = _open_watched(case)
    writer.state()
    for chunk in chunks:
        if writer.has_four_methods:
            writer.apply(chunk)
        else:
            writer.note_chunk(chunk)
            writer.run(apply_timed(writer.machine, chunk))  # this also informs the watch

    writer.state()
    _try_snapshot(case, writer)


def _open_watched(case: Case, name: str = "") -> Driver:
    driver = case.open(name=name)
    driver.run(watches.begin_watch(driver.machine, case.trial.subject.survives))
    return driver


def _try_snapshot(case: Case, writer: Driver) -> None:
    """Save a watched machine, and note a finding if a node would discard that snapshot."""
    files = case.trial.directory()
    writer.note("save(path)" if writer.has_four_methods else "generate_snapshot_data()")
    length = length_of(writer.machine)
    metadata = writer.run(_save(writer.machine, files))

    reader = _open_watched(case, "another machine")
    reader.note("load(path)" if reader.has_four_methods else "apply_snapshot_from_file()")
    scratch = case.trial.directory()
    try:
        reader.run(
            install_and_check(reader.machine, metadata, files, scratch, writer.machine, length)
        )
    except SnapshotError as exc:
        losses, remedy, _ = str(exc).partition(". Write it in ")
        what = "a node discards the snapshot"
        case.add(what, "the whole state", str(exc), clause="SNAP-2", cause=remedy and losses)


async def _save(machine: StateMachine, directory: Path) -> SnapshotMetadata:
    """Write a snapshot, and tell the machine's watch of it at the same moments as a node does."""
    last = machine.last_applied()
    watches.before_pin(machine)
    writing = asyncio.ensure_future(machine.generate_snapshot_data(directory, last))
    await asyncio.sleep(0)  # the machine pins its state before it suspends
    await watches.after_pin(machine, last)
    return SnapshotMetadata(last, await writing, format_of(machine))
