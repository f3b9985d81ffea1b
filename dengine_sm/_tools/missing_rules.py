"""Tells without a node whether code lacks the rules of entries that it would have to replay.

`node/_old_entries.py` makes that decision at a start, and these functions have to agree with it.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable

from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.log._version_entries import split_by_version
from dengine_sm.node._versions.refusals import MissingRulesError
from dengine_sm.node._versions.versions import Versions


def refusal_of_replay(
    versions: Versions, blocks: Iterable[EntryBlock], accepted_until: int
) -> MissingRulesError | None:
    """Return the error with which a node would refuse to replay the rest of a log, if any.

    Args:
        versions: has the version of the state before the entries; it is not changed.
        blocks: all entries after that state, as they are stored.
        accepted_until: the setting `accept_replay_until`.
    """
    if versions.is_recorded_own:
        return None

    ahead = copy.copy(versions)
    first_refused: EntryBlock | None = None
    last = LogId.ZERO
    for block in blocks:
        for _, part, change in split_by_version(block):
            lacks_rules = ahead.lacks_rules(change)
            ahead.admit(part, change)
            last = part.last_id

            # The old code cannot start after an entry that names this code.
            if ahead.current == ahead.own:
                first_refused = None
            elif lacks_rules and last.index > accepted_until:
                first_refused = first_refused or part

    if first_refused is None:
        return None
    return ahead.missing_rules(first_refused.first_index, first_refused.format, last, ahead.current)


def advise_old_code(refusal: MissingRulesError, reason: str) -> None:
    """Add a tool's own way out to a refusal, where a start of the old code may not help."""
    advice = f"{reason} So run this command with the code of {refusal.observed!r} instead"
    refusal.args = (f"{refusal}\n\n{advice}",)
