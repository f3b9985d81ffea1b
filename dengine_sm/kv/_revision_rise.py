"""What the entry of `log/_revision_entry.py` does to the key-value state."""

from __future__ import annotations

from dengine_sm.kv._state import State
from dengine_sm.log._revision_entry import Rise

NO_KEY = b"\0"
"""A placeholder key for the history, which lies outside every range of users' keys.

Each retained revision needs a record in the history. A revision that has changed no key gets a
record with this key.
"""


def raise_revision(state: State, rise: Rise) -> None:
    """Raise the revision, and compact all earlier ones; the caller adds a record with `NO_KEY`."""
    state.revision = rise.above(state.revision)
    state.compacted = state.middle = state.revision
    state.recent_bytes = 0
