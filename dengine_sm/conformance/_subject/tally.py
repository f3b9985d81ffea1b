"""Counts what a run of the kit has exercised.

A command is *accepted* if the machine applies it without rejecting it.
"""

from __future__ import annotations

from typing import Any

import attrs


@attrs.define
class Tally:
    """Counts the commands, states and snapshots that the histories of a run have exercised."""

    accepted: int = 0
    rejected: int = 0
    snapshots: int = 0
    states: set[int] = attrs.Factory(set)
    """A hash of each distinct state."""
    answers: set[bytes] = attrs.Factory(set)
    """Up to two distinct answers of accepted commands."""
    commands: dict[bytes, str | None] = attrs.Factory(dict)
    """For each command, the reason for its first rejection, or None if it was ever accepted."""
    queries: dict[bytes, str | None] = attrs.Factory(dict)
    """For each query of the workload, the reason for its first `QueryError`, or None if it was ever
    answered.
    """

    def count(self, command: bytes, reason: str | None, answer: bytes | None = None) -> None:
        """Count a command as rejected for `reason`, or as accepted if `reason` is None."""
        if reason is None:
            self.note_answer(answer)
            self.accepted += 1
        else:
            self.rejected += 1

        if reason is None or command not in self.commands:
            self.commands[command] = reason

    def note_answer(self, answer: bytes | None) -> None:
        """Note the answer of an accepted command."""
        if len(self.answers) < 2:
            self.answers.add(bytes(answer or b""))

    def summary(self) -> dict[str, Any]:
        """Return the counts of commands, states and snapshots, for the report's field `exercised`.

        The lists `never_accepted` and `never_answered` are included, but are always empty.
        """
        return {
            "accepted": self.accepted,
            "rejected": self.rejected,
            "states": len(self.states),
            "snapshots": self.snapshots,
            "never_accepted": [],
            "never_answered": [],
        }
