"""Answers an operator's questions about a `Machine` from an excerpt, as a temporary node would.

No node runs, so nothing can publish a snapshot of the excerpt, or write to the log.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import Context
from pathlib import Path
from typing import Any, TypeAlias

import attrs

from dengine_sm._base.system.clock import PRESENT
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm._tools.application.excerpts import Excerpt, unless_left_out
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.temporary_node import TEMPORARY_NAME
from dengine_sm.application import Application, Machine, SchemaError
from dengine_sm.application._runtime.idempotency import SMALL_KEY_BYTES
from dengine_sm.application._tasks import admin
from dengine_sm.client._status import status_of
from dengine_sm.contract import LogId
from dengine_sm.errors import StorageError
from dengine_sm.node._process_notes import with_live_checks
from dengine_sm.storage._memory import MemoryEngine

_KEYS_OF_THE_DATA = "last_applied", "commit_index", "entries", "machine"


@attrs.frozen
class Inspection:
    """Answers an operator's requests for status, tasks and timers from an excerpt of the state."""

    _application: Application
    _excerpt: Excerpt
    _backend: str
    _log: OnServers | None

    def jobs(self, kind: str) -> list[dict[str, Any]]:
        """Return all tasks or all timers, as `kind` says."""
        # The log's elapsed time advances only while a node runs, so it is taken from the nodes.
        elapsed_ms = max(
            [0, *(node.elapsed_ms for node in (self._log.nodes() if self._log else ()))]
        )
        PRESENT.set((time.time_ns() // 10**6, elapsed_ms))

        jobs: list[Any] = []
        cursor: str | None = ""
        with self._application.state.reading() as scope:
            while cursor is not None:
                items, cursor = admin.page(scope, kind, cursor)
                jobs += json.loads(json.dumps(items))
        return jobs

    def status(self) -> dict[str, Any]:
        """Return the status in the form of `Client.status`.

        Without a shared log, it has only the keys that describe the data.
        """
        last = self._excerpt.progress.last_applied
        entries = self._application.len()
        machine = self._describe_machine()
        response = node_pb.StatusResponse(
            last_applied=node_pb.LogId(term=last.term, index=last.index),
            commit_index=last.index,
            entries=entries,
            machine_json=json.dumps(machine),
        )
        if (log := self._log) is None:
            status = status_of(response)
            return {key: status[key] for key in _KEYS_OF_THE_DATA}

        # The excerpt has the number of idempotency keys, but not their rows.
        key_bytes = SMALL_KEY_BYTES * machine.get("idempotency_keys", 0)
        newest = log.newest or LogId.ZERO
        of_the_log = node_pb.StatusResponse(
            name=TEMPORARY_NAME,
            backend=self._backend,
            running=True,
            first_index=log.oldest.index + 1,
            last_log_id=node_pb.LogId(term=log.term, index=last.index),
            state_bytes=self._excerpt.size_bytes,
            snapshot=node_pb.SnapshotMetadata(
                last_included=node_pb.LogId(term=newest.term, index=newest.index)
            ),
            history=node_pb.Moment(index=log.oldest.index, time_ms=log.oldest.time_ms),
            shared_log_json=json.dumps(log.describe(key_bytes)),
        )
        response.MergeFrom(of_the_log)
        return status_of(response) | {"ready": None}  # no node was asked

    def _describe_machine(self) -> Mapping[str, Any]:
        while not (backlog := self._application.state.backlog).is_counted:
            backlog.read()

        machine = self._application.describe_machine()
        members = self._log.nodes() if self._log and "deploy_progress" in machine else ()
        return with_live_checks(machine, {member.name for member in members})


Question: TypeAlias = Callable[[Inspection], Any]


class _OnExcerpt(MemoryEngine):
    """An engine that reads from an `Excerpt`, a copy of the state without the fields' items."""

    def __init__(self, directory: Path, excerpt: Excerpt) -> None:
        self._excerpt = excerpt
        super().__init__(directory)

    def open(self) -> None:
        super().open()
        self.get = self._excerpt.held  # type: ignore[method-assign, assignment]

    def view(self) -> Any:
        return self._excerpt


def answer(
    question: Question,
    excerpt: Excerpt | None,
    machine: type[Machine],
    backend: str,
    scratch: Path,
    log: OnServers | None,
) -> Any:
    """Answer an operator's question from an excerpt; return None if only a node can answer it.

    Args:
        question: a function that calls a method of `Inspection`.
        excerpt: an excerpt of the present state, or None.
        machine: the application's class, or a stand-in.
        backend: the name of the backend, as a node's status would show it.
        scratch: an existing directory.
        log: the shared log that the excerpt is from, if any.
    """

    def ask(excerpt: Excerpt) -> Any:
        create: Any = machine.dengine_sm_backends()[0].on_engine
        application = create(scratch, _OnExcerpt(scratch, excerpt))
        application.start()
        try:
            return Context().run(question, Inspection(application, excerpt, backend, log))
        finally:
            application.stop()

    if log is None or not log.is_sealed:
        # After one of these errors, the result is None, and the caller asks a node instead.
        # Scripts rely on the errors that a node reports.
        with suppress(SchemaError, StorageError):
            return unless_left_out(excerpt, ask)

    return None
