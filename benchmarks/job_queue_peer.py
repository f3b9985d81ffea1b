"""The example queue in PySyncObj, with the calls of a connection that its client needs.

PySyncObj has no clock, deadlines or watches. So each command carries its sender's time, and the
leader sends an empty command when a deadline is due. Neither that thread nor a watch polls.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, SyncObjException, replicated

from benchmarks.job_queue_host import JobQueueV3, answer_requests

_LOST_S = 5
"""A call may get no answer when the leader changes."""
_IN_FLIGHT = 1000
"""The calls of a batch that wait at a time."""


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class _Queue(JobQueueV3):
    entry: Any = None  # a plain attribute, so that PySyncObj does not pay for our property


class Peer(SyncObj):
    """The node with the first of some addresses. It writes a journal, but does not sync it."""

    def __init__(self, folder: Path, addresses: Sequence[str], settings: dict[str, Any]) -> None:
        # PySyncObj leaves the attributes that exist before its `__init__` out of snapshots.
        self._queue = _Queue()
        self._queue.entry = SimpleNamespace(elapsed_ms=0, format=_Queue.snapshot_format)
        self._deadline_ms: int | None = None
        self._lock = threading.Lock()
        self._applied = threading.Condition(self._lock)
        self._deadline_moved = threading.Condition(self._lock)

        folder.mkdir()
        files = {"journalFile": str(folder / "journal"), "fullDumpFile": str(folder / "dump")}
        conf = SyncObjConf(**files, **settings, connectionRetryTime=0.1, bindAddress=addresses[0])
        conf.logCompactionMinEntries = 10**9
        super().__init__(addresses[0], addresses[1:], conf)

    @replicated
    def apply(self, command: bytes, sent_ms: int) -> bytes | None:
        queue = self._queue
        with self._lock:
            now_ms = queue.entry.elapsed_ms = max(queue.entry.elapsed_ms, sent_ms)
            if self._deadline_ms is not None and self._deadline_ms <= now_ms:
                queue.on_deadline()
            answer = queue.apply(command) if command else None

            # The timer's thread wakes by itself in time for a deadline that has become later.
            earlier_ms, self._deadline_ms = self._deadline_ms, queue.next_deadline()
            if earlier_ms is None or (self._deadline_ms or earlier_ms) < earlier_ms:
                self._deadline_moved.notify()
            self._applied.notify_all()
        return answer

    def keep_time(self) -> None:
        """Send an empty command at each deadline, if this node is the leader."""
        while True:
            with self._lock:
                while self._deadline_ms is None or self._deadline_ms > _now_ms():
                    wait_s = self._deadline_ms and self._deadline_ms / 1000 - time.monotonic()
                    self._deadline_moved.wait(wait_s)
                if not self._isLeader():
                    self._applied.wait(_LOST_S)
                    continue
            self.execute(b"")

    def execute(self, command: bytes) -> bytes | None:
        while True:
            with suppress(SyncObjException):  # the leader has changed
                return self.apply(command, _now_ms(), sync=True, timeout=_LOST_S)

    def execute_many(self, commands: Iterable[bytes]) -> None:
        def note_answer(command: bytes, _answer: object, error: int) -> None:
            if not error:
                unanswered.discard(command)
            room.release()

        room = threading.Semaphore(_IN_FLIGHT)
        unanswered = set(commands)
        for command in list(unanswered):
            room.acquire(timeout=_LOST_S)
            self.apply(command, _now_ms(), callback=partial(note_answer, command))
        all(room.acquire(timeout=_LOST_S) for _ in range(_IN_FLIGHT))

        for command in list(unanswered):
            self.execute(command)

    def query(self, query: bytes) -> bytes:
        with self._lock:
            return self._queue.query(query)

    def watch(self, query: bytes) -> Iterator[bytes]:
        last = None
        while True:
            with self._lock:
                while (answer := self._queue.query(query)) == last:
                    self._applied.wait()
            last = answer
            yield answer


def serve_peer(
    pipe: Pipe, folder: Path, addresses: Sequence[str], settings: dict[str, Any]
) -> None:
    peer = Peer(folder, addresses, settings)
    threading.Thread(target=peer.keep_time, daemon=True).start()

    answer_requests(pipe, peer)

    peer.destroy_synchronous()
    with suppress(ChildProcessError):
        os.wait()  # for the fork that writes a snapshot
