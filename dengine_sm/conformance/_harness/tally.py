"""Counts what a run has exercised."""

from __future__ import annotations

from typing import Any

import attrs


@attrs.define
class Tally:
    """The commands, states and snapshots of some histories."""

    accepted: int = 0
    rejected: int = 0
    snapshots: int = 0
    states: set[int] = attrs.Factory(set)
    """A hash of each distinct state."""
    commands: dict[bytes, str | None] = attrs.Factory(dict)
    """The reason why each command was first rejected; None if it was ever accepted."""
    queries: dict[bytes, str | None] = attrs.Factory(dict)
    """The same for the workload's queries."""

    def count(self, command: bytes, reason: str | None) -> None:
        """Count a command, which was accepted unless there is a reason."""
        self.accepted += reason is None
        self.rejected += reason is not None
        if reason is None or command not in self.commands:
            self.commands[command] = reason

    def summary(self) -> dict[str, Any]:
        """Return the field `exercised` of the report, without examples."""
        return {
            "accepted": self.accepted,
            "rejected": self.rejected,
            "states": len(self.states),
            "snapshots": self.snapshots,
            "never_accepted": [],
            "never_answered": [],
        }
