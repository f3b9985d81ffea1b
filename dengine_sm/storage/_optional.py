"""Optional members that only bundled engines have; ask with `offered(engine, protocol)`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol


class SupportsWriteInSteps(Protocol):
    """An engine whose large writes would otherwise hold the GIL for a long time."""

    def write_in_steps(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Do what `write` does, and let other threads run meanwhile."""


class SupportsSize(Protocol):
    """An engine that estimates the size of its state, because it has no files to measure."""

    size_bytes: int
