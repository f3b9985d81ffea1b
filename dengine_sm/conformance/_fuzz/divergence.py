"""Explains why replicas differ: a short history, and the rejected command that left a trace."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._harness.replicas import Replicas
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock

_MOST_REPLAYS = 200


def explain(case: Case, steps: Sequence[Entry | None]) -> None:
    """Keep the first finding only, with the fewest of `Replicas.steps` that lead to it."""
    del case.findings[1:]  # the others follow from it, and have the same history
    if not case.findings or case.trial.logs_effects:  # an effect needs all entries before it
        return
    trial, steps = case.trial, list(steps)
    finding, rejected = _replay(trial, steps)
    if finding is None:  # it depends on the chunks, or is no difference between replicas
        return
    size, end = max(len(steps) // 2, 1), len(steps)
    for _ in range(_MOST_REPLAYS):
        start = max(end - size, 0)
        fewer = steps[:start] + steps[end:]
        found, refused = _replay(trial, fewer)
        if found:
            steps, finding, rejected = fewer, found, refused
        if start == 0 and size == 1:
            break
        size, end = (size, start) if start else (size // 2, len(steps))
    # Only a rejection before the replicas lost their memory can be what they have forgotten.
    renewed = max((at for at, step in enumerate(steps) if step is None), default=0)
    for at, entry in rejected.items():
        without = [*steps[:at], attrs.evolve(entry, data=b""), *steps[at + 1 :]]
        if at < renewed and _replay(trial, without)[0] is None:
            what = f"a rejected command left something in memory: {finding.what}"
            cause = f"without the rejected {case.describe(entry.data)}, the replicas agree"
            finding = attrs.evolve(finding, what=what, history=(*finding.history, cause))
            break
    case.findings[:] = [finding]


def _replay(trial: Trial, steps: Sequence[Entry | None]) -> tuple[Finding | None, dict[int, Entry]]:
    """Return the first finding, and the rejected entries by their place among the steps."""
    rejected, index = {}, 0
    with Case(trial) as case:
        replicas = Replicas(case)
        for at, step in enumerate(steps):
            if step is None:
                replicas.renew()
            else:
                index += 1
                (result,) = replicas.apply(EntryBlock.of([attrs.evolve(step, index=index)]))
                if not result.succeeded:
                    rejected[at] = step
                    case.history.append("  which is rejected")
            if case.findings:
                break
        else:
            replicas.compare()
    return next(iter(case.findings), None), rejected
