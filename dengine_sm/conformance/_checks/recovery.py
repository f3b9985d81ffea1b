"""Checks the `last_applied()` and the state of a machine that has restarted after a fault."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from dengine_sm._base.signatures import attribute
from dengine_sm.conformance._subject.subject import engine_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import LogId
from dengine_sm.storage.engine import Engine

AFTER_THE_CRASH = "after the crash"
WENT_BACK = "last_applied() went back"
_NEAR_CHUNKS = 12
"""How many chunks before and after `last_applied()` are searched for one whose state equals a wrong
state. A match lets the finding say whether the state is too old or too new.
"""


def expect_kept(case: Case, when: str, durable: LogId, observed: LogId, clause: str = "") -> None:
    """Note a finding if `last_applied()` is before `durable`; `when` names the fault."""
    if observed < durable:
        expected = f"at least {durable}, which flush() or stop() had made durable"
        case.add(f"{WENT_BACK} {when}", expected, str(observed), clause=clause)


def expect_last(case: Case, when: str, durable: LogId, observed: LogId) -> None:
    """Note a finding unless `last_applied()` is `durable`, the id of the last entry of the log."""
    expect_kept(case, when, durable, observed)

    if observed > durable:
        case.expect(f"last_applied() is beyond the log {when}", durable, observed)


def expect_state_of_its_id(
    case: Case, when: str, last: LogId | None, state: Mapping[str, Any]
) -> None:
    """Note a finding unless `state` is the state after the entry `last`; `when` names the fault."""
    count = len(case.findings)
    case.expect_state_at(f"the state {when}", last, state)
    if last is None or len(case.findings) == count or not case.findings[-1].read:
        return

    finding = case.findings[-1]
    matches = _ends_with(case, state, last.index)
    history = finding.history
    if matches and max(matches) < last.index:
        relation = "is older than"
        history = (*history, _remark(last, max(matches)))
    elif matches and min(matches) > last.index:
        relation = "is newer than"
        history = (*history, _remark(last, min(matches)))
    else:
        relation = "is not that of"

    what = f"the state {when} {relation} its last_applied()"
    case.findings[-1] = attrs.evolve(finding, what=what, history=history)


def _ends_with(case: Case, state: Mapping[str, Any], index: int) -> list[int]:
    """Return the log indexes at which `state` would be the expected state.

    Only 0 and the ends of the chunks shortly before and after `index` are tried.
    """
    ends = [chunk.last_id.index for chunk in case.chunks]
    earlier = [end for end in ends if end < index][-_NEAR_CHUNKS:]
    later = [end for end in ends if end > index][:_NEAR_CHUNKS]

    def has_state(end: int) -> bool:
        due = case.due.state(end)
        return all(name in due and due[name] == state[name] for name in state)

    return [*filter(has_state, [0, *earlier, *later])]


def _remark(last: LogId, index: int) -> str:
    shown = f"the state after entry {index}" if index else "the empty state"
    return f"last_applied() names entry {last.index}, but the reads show {shown}"


def warn_of_missing_flush(trial: Trial) -> None:
    """Advise the author of an engine without `flush` to add that method.

    Call this only if a crash between two calls has lost flushed writes. The advice would be wrong
    for a torn state, or for a loss by a crash within a compaction, since a flush prevents neither.
    """
    engine = type(engine_of(trial.unstarted))

    if attribute(engine, "flush") is Engine.flush:
        trial.warn(
            f"{engine.__name__} has no flush() of its own, so each flush() did nothing",
            "if its database buffers writes, add one that makes them survive this crash",
        )
