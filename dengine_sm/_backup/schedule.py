"""Decides when the log and the snapshots are shipped."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar

from dengine_sm._backup.protocols import BackupClock, ShippedNode
from dengine_sm._backup.rounds import INTERVAL_S, Abandoned, Rounds
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm.snapshots import PublishedSnapshot

T = TypeVar("T")

RETRY_SNAPSHOT_S = 30.0
BRIEF_CLOSE_S = 1.0
"""How long a close waits in an outage, or for a snapshot."""


class Schedule:
    """One thread calls `step`; any thread may ask for a `flush` or a `close`."""

    def __init__(self, node: ShippedNode, rounds: Rounds, clock: BackupClock) -> None:
        self._node, self._rounds, self._clock = node, rounds, clock
        self.wake = threading.Event()
        """Is set when a step is due before the time that the last one has returned."""
        self._flushes: deque[tuple[bool, Future[Exception | None]]] = deque()
        self._is_flushing = False
        self._snapshot_due_s = -math.inf
        self._closing_s = math.inf
        """When the node began to close."""

    def flush(self, erases: bool) -> Future[Exception | None]:
        """Have the next step do a `Shipper.flush`; the result is what has failed, if anything."""
        self._flushes.append((erases, done := Future[Exception | None]()))
        self.wake.set()
        return done

    def close(self) -> None:
        """Make the next step the last one."""
        self._closing_s = self._clock.now()
        self.wake.set()

    def step(self, now: float) -> float | None:
        """Do what is due; return when the next step is, or None after the last one."""
        self.wake.clear()
        is_last = self._closing_s < math.inf
        flushes = [self._flushes.popleft() for _ in range(len(self._flushes))]
        self._is_flushing = bool(flushes)
        if is_last or flushes or now >= self._rounds.due_s:
            try:
                error = self._ship(now, is_last or bool(flushes), any(one for one, _ in flushes))
            except Abandoned:
                return None
            for _, done in flushes:
                done.set_result(error)
        return None if is_last else self._rounds.due_s

    def _ship(self, now: float, is_urgent: bool, erases: bool) -> Exception | None:
        """Ship the log, and then the newest snapshot; return what has failed."""
        rounds = self._rounds
        snapshot, index = self._newest()  # read first, so that the round reaches it
        try:
            writer = rounds.run(now, is_urgent or index > rounds.reached)
        except Exception as exc:
            return exc
        if not writer.is_restorable:  # the round may have taken the branch's first snapshot
            snapshot, index = self._newest()
        is_new = index > writer.snapshot and writer.branch.start.index <= index <= writer.end
        is_due = (is_new or rounds.has_failed("snapshot")) and now > self._snapshot_due_s
        try:
            if (is_due or erases) and snapshot and is_new:
                since = self._node.log.bytes_since
                writer.upload(snapshot, since(writer.snapshot) - since(index), self._request)
                rounds.run(self._clock.now(), is_urgent=True)
            if erases:
                if writer.snapshot < index:
                    raise StorageError("the newest snapshot is not shipped yet")
                writer.delete_before(writer.branch.number, writer.snapshot, self._request)
            elif is_due:
                writer.expire(self._node.kept_count, self._request)
        except Exception as exc:
            if not erases and snapshot and not snapshot.directory.exists():
                return None  # newer snapshots have replaced it meanwhile
            rounds.writer, self._snapshot_due_s = None, self._clock.now() + RETRY_SNAPSHOT_S
            rounds.report("snapshot", exc)
            return exc
        if is_due or erases:
            rounds.report("snapshot", None)
        return None

    def _newest(self) -> tuple[PublishedSnapshot | None, int]:
        snapshot = self._node.newest_snapshot
        return snapshot, snapshot.metadata.last_included.index if snapshot else 0

    def _request(self, request: Callable[[], T]) -> T:
        """Make a request for a snapshot; a long upload neither delays the log nor starts over.

        An upload is read back as one stream, which cannot be suspended. So it stays within one
        step, and the rounds that become due meanwhile run from here.
        """
        rounds = self._rounds
        while True:
            now = self._clock.now()
            # The next host need not wait for a snapshot, unless a restore depends on it.
            gives_up = bool(rounds.shipped) and now > self._closing_s + BRIEF_CLOSE_S
            if gives_up or now >= rounds.due_s:
                with suppress(Exception):  # the round has reported it
                    rounds.run(now, gives_up)
            if gives_up and rounds.writer and rounds.writer.is_restorable:
                raise Abandoned
            try:
                with rounds.requesting():
                    return request()
            except TargetUnavailableError as exc:
                if self._closing_s < math.inf or self._is_flushing or self._flushes:
                    raise
                rounds.report("snapshot", exc)
            self._clock.sleep(INTERVAL_S, self.wake)
