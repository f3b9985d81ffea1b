"""Interfaces for reading the format `machine NAME/1`, whose log holds calls and not effects."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol

from dengine_sm.application._runtime.effects import Applying
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.entries import EntryBlock


class EarlierLog(Protocol):
    """Replays a log of format 1, which holds calls instead of effects."""

    def __call__(
        self, state: ApplicationState, block: EntryBlock, start: int, applying: Applying
    ) -> int:
        """Apply the block's logged calls from `start` on, and return the next position in it.

        It stops after the entry that switches the log from calls to effects.
        """


class EarlierSnapshot(Protocol):
    """Reads the snapshots of format 1, and encodes a field as those snapshots did."""

    def install(self, state: ApplicationState, directory: Path) -> None:
        """Write the rows of a snapshot into an empty state."""

    def encoded_field(self, machine: Any, name: str) -> bytes | None:
        """Return a field encoded as in format 1; None if the machine has no such field."""
