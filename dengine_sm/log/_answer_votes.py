"""Counts the votes by which hosts decide whose answers to a range of entries stay valid.

A host may skip a checksum of answers that another host has appended, so those checksums show no
majority. After a difference, every live host therefore appends its checksum of that range, as a
*vote*. The first vote also repeats the checksum from which it differs, whose host counts too.

No host applies an entry after a vote until it has decided. So the state of a host that loses ends
before the snapshot that the winners then publish, and its next start loads that snapshot.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import NamedTuple

from dengine_sm.log._answer_comparison import Told


class Vote(NamedTuple):
    """A host's checksum of the answers to a disputed range of entries."""

    after: int
    """The log index of the last entry before the vote's record."""
    told: Told


class Votes:
    """The votes that a node has read from the log."""

    def __init__(self) -> None:
        self.undecided: list[Vote] = []
        self.held_at: float = math.inf
        """The log index after which the node applies nothing until it has decided."""
        self.outvoted: dict[str, int] = {}
        """For each node that has lost against this one, the log index at which that vote began."""
        self._heard: set[Told] = set()

    def hear(self, vote: Vote) -> None:
        """Note a vote, and hold the node back at its record."""
        self._heard.add(vote.told)
        self.undecided.append(vote)
        self.hold_at_undecided()

    def hold_at_undecided(self) -> None:
        """Let the node apply the entries up to the first undecided vote."""
        self.held_at = self.undecided[0].after if self.undecided else math.inf

    def on(self, disputed: Told) -> set[Told]:
        """Return all votes on the range of `disputed`, also those that were already counted."""
        return {told for told in self._heard if _is_same_range(told, disputed)}

    def is_settled(self, told: Told) -> bool:
        """Tell whether a checksum is about answers from before a vote that its node has lost."""
        return told.last <= self.outvoted.get(told.node, 0)

    def close(self, disputed: Told) -> None:
        """Count the votes on the range of `disputed` as decided."""
        self.undecided = [
            vote for vote in self.undecided if not _is_same_range(vote.told, disputed)
        ]
        self.hold_at_undecided()

    def close_up_to(self, index: float) -> None:
        """Count the votes up to a log index as decided."""
        self.undecided = [vote for vote in self.undecided if vote.after > index]
        self.hold_at_undecided()


def winner_of(votes: set[Told]) -> int | None:
    """Return the checksum that has more votes than any other; None in a tie."""
    (checksum, most), *others = Counter(told.checksum for told in votes).most_common()
    is_tie = bool(others) and others[0][1] == most
    return None if is_tie else checksum


def _is_same_range(one: Told, other: Told) -> bool:
    return (one.first, one.last, one.has_values) == (other.first, other.last, other.has_values)
