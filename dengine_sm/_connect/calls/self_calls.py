"""Refuses a state machine's call to its own node, which would wait for the machine's thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dengine_sm._adapters.simple.thread import current
from dengine_sm.errors import ClientError

if TYPE_CHECKING:
    from dengine_sm._connect.election.worker import WorkerState
    from dengine_sm._connect.target import Directory


class SelfCallError(ClientError, RuntimeError):
    """A state machine has called its own node, which would have waited for itself.

    It is a `ClientError`, so that a handler for a call's timeout catches it too.
    """


def own_worker(directory: Directory | None) -> WorkerState | None:
    """Return this process's worker for a directory, if the caller runs in its machine's thread.

    Such a caller is the state machine's own code, so a call to the directory's node would wait for
    itself. The machine that the loader tests before the start counts too, because a `load` that
    passes that test must also work when the node starts.
    """
    worker: WorkerState | None = current.owner
    if worker is None or directory is None:
        return None
    return worker if worker.directory.path.resolve() == directory.path.resolve() else None


def self_call(call: str, worker: WorkerState) -> SelfCallError:
    """Return the error for a machine that calls its own node from the machine's thread."""
    return SelfCallError(
        f"{call}: {worker.machine.cls.__name__} cannot call its own node from the machine's "
        "thread, because it would wait for itself. Use the attributes and methods of self, or make "
        "the call outside the machine",
        code="FAILED_PRECONDITION",
    )
