"""What an application needs to read `machine NAME/1`, whose log holds calls and not effects."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol

from dengine_sm.application._runtime.effects import Applying
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.entries import EntryBlock


class EarlierLog(Protocol):
    """Replays logged calls."""

    def __call__(
        self, state: ApplicationState, block: EntryBlock, start: int, applying: Applying
    ) -> int:
        """Apply entries up to and including the switch; return the position after them."""


class EarlierSnapshot(Protocol):
    """Reads snapshots, and encodes a field as they did."""

    def install(self, state: ApplicationState, directory: Path) -> None:
        """Write the rows of a snapshot into an empty state."""

    def encoded_field(self, machine: Any, name: str) -> bytes | None:
        """Return the blocks of a field; None if the machine has none of this name."""
