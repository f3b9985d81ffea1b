"""The users of a node's server, which a `Machine` stores in one row."""

from __future__ import annotations

from dengine_sm.application._containers.layout import USERS
from dengine_sm.application._model.operations import Answer
from dengine_sm.kv._commands import NO_USERS, SetUsers, decode_command, follows
from dengine_sm.storage._overlay import Overlay


def execute(rows: Overlay, data: bytes, machine_name: str) -> Answer:
    """Execute an encoded `SetUsers`; reject every other command of the key-value store."""
    try:
        command = decode_command(data)
    except ValueError:
        return False, None
    if not isinstance(command, SetUsers):
        return False, f"this node runs {machine_name}, not a key-value store".encode()
    if not follows(command, users := rows.get(USERS) or NO_USERS):
        return False, users
    rows.update({USERS: data})
    return True, None
