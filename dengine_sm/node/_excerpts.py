"""What the excerpts of 0.5.0 record beside their rows."""

from typing import NamedTuple


class Facts(NamedTuple):
    """What an excerpt records beside its rows."""

    position: list[int] | None
    """In a shared log, a `Position` at or before the rows, from which a reader counts entries."""
    state_bytes: int
    divergence: str
