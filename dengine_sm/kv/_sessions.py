"""Reads the sessions of a key-value store, for the server's check of their owners."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from dengine_sm._base.codec import decode_prefix
from dengine_sm.kv._state import LEASE, lease_bytes

if TYPE_CHECKING:
    from dengine_sm.kv._machine import KeyValueStateMachine


def last_sequences(machine: KeyValueStateMachine, session_ids: Iterable[int]) -> dict[int, int]:
    """Return the highest sequence number of each of these sessions that is stored."""
    with machine._view() as (view, _):
        rows = {id: view.get(LEASE + lease_bytes(-id)) for id in session_ids}

    # The lease of a key with a time to live has only the first two items.
    last_runs = {id: decode_prefix(row)[2:] for id, row in rows.items() if row}
    return {id: last_run[0] for id, last_run in last_runs.items() if last_run}
