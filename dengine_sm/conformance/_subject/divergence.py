"""Explains why replicas differ or raise, by a short history and perhaps a rejected command.

A *history* here is a list of steps. A step is a log entry, or None for a *reload*, at which one
replica installs a snapshot and a durable one restarts (`Replicas.renew`). To *shrink* a history is
to search for a shorter one that still fails.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from dengine_sm.conformance._harness.findings import Finding, Steps
from dengine_sm.conformance._harness.shrinking import shortened
from dengine_sm.conformance._subject.driver import Reads, reads_for
from dengine_sm.conformance._subject.example_commands import Chunks
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock

_MOST_BLAMED = 20
_MOST_SHRUNK = {"quick": 25_000, "standard": 25_000, "deep": 150_000}
"""For each profile, the length beyond which a history is not shrunk. A longer history has filled a
collection, so it would still be unreadably long after minutes of shrinking.
"""
_RENEWAL: Sequence[Entry | None] = [None]


def run_on_replicas(
    trial: Trial, chunks: Chunks, run: Callable[[Case, Replicas], None], reads: Reads | None = None
) -> None:
    """Call `run` with new `Replicas`, and keep its first finding, with a shrunk history.

    Nothing runs if the trial has a finding already.
    """
    if trial.findings:  # only the first finding of a check is reported
        return

    steps: list[Sequence[Entry] | None] = []
    with Case(trial, trial.with_settings(chunks)) as case:
        replicas = Replicas(case, reads)
        steps = replicas.steps
        run(case, replicas)

    if case.findings:  # later findings follow from the first, and have the same history
        singles = [entry for step in steps for entry in step or _RENEWAL]
        trial.keep([explained(trial, singles, reads) or case.findings[0]])
    trial.discard()


def explained(trial: Trial, steps: Steps, reads: Reads | None) -> Finding | None:
    """Shrink a history in which replicas disagreed or raised, and return the shorter finding.

    Return None if the history cannot be shrunk. That is so if the failure does not recur with one
    entry in each chunk, or if the log holds the effects of commands, as that of a `Machine` does.
    """
    # A log of effects cannot be shrunk, because each effect needs all effects before it.
    if trial.logs_effects:
        return None

    finding, rejected = replay(trial, steps, reads)
    if not finding:
        return None

    reads = reads_for(finding, reads or {})

    def fails(fewer: Steps) -> bool:
        return replay(trial, fewer, reads)[0] is not None

    steps = [*finding.steps]  # they end at the failure
    if len(steps) > _MOST_SHRUNK[trial.profile]:
        return blame(trial, steps, reads)

    without_rejected = [step for position, step in enumerate(steps) if position not in rejected]
    if rejected and fails(without_rejected):
        steps = without_rejected
    return blame(trial, shortened(steps, fails, trial.shrinking_steps), reads)


def blame_the_snapshot(case: Case, index: int, reads: Reads | None = None) -> None:
    """Blame a case's findings on the snapshot, if it is wrong without concurrent entries too.

    The case's log is replayed on new replicas, with a snapshot after the entry `index`, during
    which no entries are applied. If that breaks the clause SNAP-2, the new finding replaces the
    case's findings.
    """
    steps = [*case.log[:index], None, *case.log[index : index + 4]] if case.findings else []
    finding = steps and replay(case.trial, steps, reads)[0]
    if finding and finding.clause == "SNAP-2":
        case.findings = [finding]


def blame(trial: Trial, steps: Steps, reads: Reads | None) -> Finding | None:
    """Replay a short history on replicas, and return its finding, if any.

    If the replicas agree once one of the latest rejected commands is left out, the finding names
    that command as the cause. Its clause is then APPLY-5, by which a rejected command must leave
    nothing that a reload would lose.
    """
    finding, rejected = replay(trial, steps, reads)
    # A rejected command can be the cause only if the replicas were reloaded after it, and so have
    # lost what it left in memory.
    replayed = finding.steps if finding else ()
    last_reload = max(
        (position for position, step in enumerate(replayed) if step is None), default=0
    )
    for position, entry in [*rejected.items()][-_MOST_BLAMED:]:
        without = [*steps[:position], attrs.evolve(entry, data=b""), *steps[position + 1 :]]
        if finding and position < last_reload and replay(trial, without, reads)[0] is None:
            what = f"a rejected command left something in memory: {finding.what}"
            cause = f"without the rejected {trial.describe(entry.data)}, the replicas agree"
            history = (*finding.history, cause)
            return attrs.evolve(finding, what=what, history=history, clause="APPLY-5")

    return finding


def replay(
    trial: Trial,
    steps: Steps,
    reads: Reads | None,
    new_replicas: Callable[..., Replicas] = Replicas,
) -> tuple[Finding | None, dict[int, Entry]]:
    """Apply steps to new `Replicas`, one entry at a time, and reload them at each None.

    Return a pair. Its first item is the first finding, with the steps up to it, or None if the
    replicas agree. Its second item has the rejected entries, by their positions in `steps`.
    """
    rejected = {}
    index = 0
    position = 0
    with Case(trial) as case:
        replicas = new_replicas(case, reads)
        for position, step in enumerate(steps):
            if step is None:
                if replicas.others:  # compare first, because `renew` replaces a diverged replica
                    replicas.compare()
                replicas.renew()
            else:
                index += 1
                (result,) = replicas.apply(EntryBlock.of([attrs.evolve(step, index=index)]))
                if not result.succeeded:
                    rejected[position] = step
                    case.history.append("  which is rejected")

            if case.findings:
                break
        else:
            replicas.compare()

    for finding in case.findings:
        return attrs.evolve(finding, steps=steps[: position + 1]), rejected

    return None, rejected
