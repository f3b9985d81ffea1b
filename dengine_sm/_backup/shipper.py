"""Runs the continuous backup of a node in a thread, so that no commit waits for it."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol, TypeVar

import attrs

from dengine_sm._backup.layout import list_branches
from dengine_sm._backup.ownership import Note, Seen, Verdict, decide, read_note, write_note
from dengine_sm._backup.targets import open_target
from dengine_sm._backup.writer import BranchWriter, OtherWriterError, enforce, survey
from dengine_sm._base import inputs
from dengine_sm._base.greenlets import stay_in
from dengine_sm._base.signatures import offered
from dengine_sm._base.structuring import HIDDEN, masked
from dengine_sm._base.threads import in_daemon, in_thread
from dengine_sm.backup import BackupTarget, ObjectExistsError, TargetUnavailableError
from dengine_sm.config import BackupSection, NodeConfig
from dengine_sm.contract import LogId
from dengine_sm.errors import ConfigError, DataLossError, DEngineError, StorageError
from dengine_sm.files import make_directory, storage_errors
from dengine_sm.log.contract import CommitLog, SupportsSegments
from dengine_sm.snapshots import PublishedSnapshot

T = TypeVar("T")

_INTERVAL_S = 0.8
"""The lag is at most this time between two rounds, plus the duration of a round."""
_IDLE_S = 61.0
"""The time between two requests of an idle node."""
_RETRY_SNAPSHOT_S = 30.0
_START_S, _EMPTY_START_S = 3.0, 20.0
_CLOSE_S, _BRIEF_CLOSE_S = 10.0, 1.0
"""How long a close waits for the target, and how long in an outage or for a snapshot."""
_SILENT_S = 10.0
"""A request that takes longer counts as an outage."""

logger = logging.getLogger("dengine_sm.backup")


@attrs.frozen
class BackupStatus:
    """The state of a node's continuous backup."""

    target: str
    """The directory or URL, without secrets."""
    shipped_index: int
    """A restore reaches at least this position; 0 until the target has confirmed one."""
    lag_s: float
    """For how long a commit has been waiting, at most; 0 if none waits."""
    lag_entries: int
    """How many entries would be lost with the disk, at most: those after `shipped_index`."""
    error: str | None
    """Why the backup makes no progress."""


class ShippedNode(Protocol):
    """What the shipper needs of a node."""

    @property
    def data_dir(self) -> Path: ...

    @property
    def is_new(self) -> bool:
        """Whether the data directory held nothing at this start."""

    @property
    def log(self) -> CommitLog: ...

    @property
    def heartbeats(self) -> range:
        """The indexes of the latest consecutive entries that only note the time."""

    @property
    def newest_snapshot(self) -> PublishedSnapshot | None: ...

    async def take_snapshot(self) -> PublishedSnapshot: ...

    def kept_count(self, starts: Iterable[tuple[float, int]]) -> int:
        """Return how many starts are retained now; see `_retention.kept_count`."""


class _Abandoned(BaseException):
    """Ends the thread, through all retries."""


def is_embedded(log: CommitLog, data_dir: Path) -> bool:
    """Tell whether a log keeps its entries in the files of a data directory."""
    files = offered(log, SupportsSegments)
    return not log.is_shared and files is not None and files.segment_directory == data_dir / "log"


def checked_target(config: NodeConfig, has_own_log: bool) -> str:
    """Return the name of the configured target, if any; this touches no network.

    Raises:
        ConfigError, PluginError: the node cannot have this backup.
    """
    if not config.backup.target or config.backup.is_off:
        return ""
    if not has_own_log:
        raise ConfigError(
            "backup: only for the log 'embedded'; back up a shared log with its server's tools"
        )
    with closing(open_target(config.backup.target)) as target:
        name = target.name
    if not inputs.scheme(name):
        one, other = Path(name).resolve(), Path(config.node.data_dir).resolve()
        if one.is_relative_to(other) or other.is_relative_to(one):
            raise ConfigError(
                f"backup: {name} overlaps the data directory, and would be lost with it; expected "
                "a directory of its own on another disk, or a URL"
            )
    return name


class Shipper:
    """Decides when the log and the snapshots are shipped, and reports how far that has come.

    It does nothing unless `open` finds a target, in the configuration or in the directory's note.
    """

    def __init__(self, section: BackupSection, node: ShippedNode) -> None:
        self._section, self._node, self._log = section, node, node.log
        self._log_dir = node.data_dir / "log"
        self._note = Note()
        self._target: BackupTarget | None = None
        self._writer: BranchWriter | None = None
        self._thread: asyncio.Future[None] | None = None
        self._is_first = False
        """Whether this start has given the directory its target."""
        self._shipped = self._confirmed = self._reached = 0
        """What is reported, the branch's end when it was last confirmed, and its known end."""
        self._errors: dict[str, str] = {}
        """Why the "log" or a "snapshot" is not shipped."""
        self._refusal = ""
        """Why the directory may not write the backup; no retry changes that."""
        self._caught_up_s = time.time()
        self._next_round_s = self._next_idle_s = self._next_snapshot_s = 0.0
        self._busy_since_s: float | None = None
        self._flushes: deque[tuple[bool, Future[Exception | None]]] = deque()
        self._wake = threading.Event()
        self._is_flushing = self._is_abandoned = False
        self._closing_s = math.inf
        """When the node began to close."""

    # On the event loop

    async def open(self) -> None:
        """Find the target, and refuse a start that would lose data; precedes the log's opening.

        Raises:
            DataLossError: the directory is empty, but the backup has data or is out of reach.
            ConfigError: the target is new to the directory, and belongs to another one.
        """
        path, where = self._node.data_dir, self._section.target
        if not is_embedded(self._log, path):
            return
        old = await in_thread(read_note, path)
        if self._section.is_off:
            if old.target:
                logger.warning("%s: is no longer backed up to %s", path, old.target)
                await in_thread(write_note, path, old.with_target(""))
            return
        if not (where or old.target):
            return
        note, name, is_new = old, old.target, self._node.is_new
        if where:
            self._target = open_target(where)
            is_url = inputs.scheme(self._target.name)
            name = masked(inputs.unquote(where)) if is_url else self._target.name
        if is_new:
            note = Note(name)
            await self._refuse_lost_disk(note)
        place = await in_thread(self._place) or old.place
        self._is_first = is_new or (bool(where) and (name, place) != (old.target, old.place))
        if self._is_first:
            token = note.token or secrets.token_hex(16)
            note = attrs.evolve(note.with_target(name), token=token, place=place)
        if self._is_first and not is_new:
            with suppress(StorageError, TimeoutError):  # the thread reports an outage
                await self._ask(
                    lambda target: enforce(decide(note, survey(target, note)), target),
                    note,
                    _START_S,
                )
        if note != old:
            await in_thread(write_note, path, note)
        self._note, self._refusal = note, decide(note, None, place=place).reason
        self._caught_up_s = note.behind_since_ms / 1000 or time.time()
        if self._refusal:
            logger.error("%s: no backup is made: %s", path, self._refusal)

    def _place(self) -> str:
        """Tell the directory from its copies; device numbers change with a reboot or a mount."""
        with storage_errors(self._log_dir, "open"):
            if self._node.is_new:
                make_directory(self._log_dir)
            if not self._log_dir.exists():
                return ""  # the log reports that loss, and how to recover
            return f"{self._node.data_dir.stat().st_ino}-{self._log_dir.stat().st_ino}"

    def _opened(self, note: Note) -> BackupTarget:
        if self._target is None:
            if HIDDEN in note.target:
                raise ConfigError(
                    f"the secret in {note.target} is not stored; give this process the target too"
                )
            self._target = open_target(note.target)
        return self._target

    async def _ask(self, ask: Callable[[BackupTarget], T], note: Note, timeout_s: float) -> T:
        async with asyncio.timeout(timeout_s):
            return await in_daemon(lambda: ask(self._opened(note)), "dengine-sm-backup")

    async def _refuse_lost_disk(self, note: Note) -> None:
        path = self._node.data_dir
        cause = None
        try:
            seen = Seen(has_objects=await self._ask(_has_objects, note, _EMPTY_START_S))
        except (StorageError, TimeoutError) as exc:
            seen, cause = Seen(outage=str(exc) or f"{note.target} does not answer"), exc
        if (decision := decide(note, seen, empty_dir=path)).verdict is Verdict.REFUSE:
            raise DataLossError(decision.reason, path=path) from cause
        # A first start looks exactly like a lost disk beside a wrong or unmounted target.
        logger.warning(
            "%s: is empty, and %s has no backup, so a new, empty service starts. To forbid that, "
            "pass create=False to connect, or set [node] require_data",
            *(path, note.target),
        )

    async def start(self, format: str) -> None:
        """Begin to ship; the first start with a target waits briefly for its branch."""
        if self._note.target and not self._refusal:
            self._format, self._loop = format, asyncio.get_running_loop()
            self._has_tried = asyncio.Event()
            self._thread = in_daemon(self._run, "dengine-sm-backup")
            with suppress(TimeoutError):
                async with asyncio.timeout(_START_S * self._is_first):
                    await self._has_tried.wait()

    async def close(self) -> None:
        """Ship what is left, within a bounded time; the next start ships the rest."""
        thread, self._thread = self._thread, None
        try:
            if thread is not None:
                self._closing_s = time.monotonic()
                self._wake.set()
                await asyncio.wait([thread], timeout=_BRIEF_CLOSE_S if self._error else _CLOSE_S)
                if (status := self.status()) and status.lag_entries and not self._refusal:
                    text = "the node stops with up to %d entries that are not in the backup %s"
                    logger.error(text, status.lag_entries, status.target)
        finally:
            self._is_abandoned = True
            if self._target is not None:
                self._target.close()

    async def flush(self, *, erases: bool = False) -> None:
        """Return once the backup has the log; with `erases`, only from the newest snapshot on.

        Raises:
            StorageError: the target is out of reach, or belongs to another directory.
        """
        if not self._note.target:
            return
        self._flushes.append((erases, done := Future[Exception | None]()))
        self._wake.set()
        answer = asyncio.wrap_future(done)
        while not answer.done() and self._thread and not (self._refusal or self._is_silent):
            await asyncio.wait([answer], timeout=_INTERVAL_S)
        if cause := answer.result() if answer.done() else self._error or "the node has stopped":
            raise StorageError(f"the backup {self._note.target} is out of reach: {cause}")

    def purgeable(self, index: int) -> int:
        """Return how far the log may be purged, of the entries up to an index."""
        if not self._note.target or self._refusal or index < self._reached:
            return index
        held_bytes = self._log.bytes_since(self._reached) - self._log.bytes_since(index)
        free_bytes = shutil.disk_usage(self._node.data_dir).free
        if held_bytes <= min(self._section.max_pending_bytes, free_bytes):
            return self._reached - 1  # the last shipped entry stays, to be compared
        logger.error(
            "%d bytes of the log wait for the backup %s, which is too much room. They are purged, "
            "so the backup will have a gap, and will resume from a new snapshot",
            held_bytes,
            self._note.target,
        )
        return index

    @property
    def _is_silent(self) -> bool:
        return (
            since_s := self._busy_since_s
        ) is not None and time.monotonic() > since_s + _SILENT_S

    @property
    def _error(self) -> str | None:
        silence = f"{self._note.target} does not answer" if self._is_silent else None
        return self._refusal or next(iter(self._errors.copy().values()), silence)

    def _waiting(self, index: int) -> int:
        """Count the entries after an index; none if an idle node has only noted the time."""
        last, heartbeats = self._log.last_log_id.index, self._node.heartbeats
        return 0 if index + 1 in heartbeats and last in heartbeats else max(0, last - index)

    def status(self) -> BackupStatus | None:
        """Return the state of the backup; None if the node has none."""
        if not self._note.target:
            return None
        shipped = 0 if self._refusal else self._shipped
        entries = self._waiting(shipped)
        lag_s = max(0.0, time.time() - self._caught_up_s) if entries else 0.0
        return BackupStatus(self._note.target, shipped, lag_s, entries, self._error)

    # In the thread

    def _run(self) -> None:
        self._pid = os.getpid()
        with suppress(_Abandoned):
            while True:
                self._wake.clear()
                is_last = self._closing_s < math.inf
                flushes = [self._flushes.popleft() for _ in range(len(self._flushes))]
                self._is_flushing = bool(flushes)
                error = self._pass(is_last or bool(flushes), any(one for one, _ in flushes))
                for _, done in flushes:
                    done.set_result(error)
                if is_last:
                    return
                self._wake.wait(max(0.0, self._next_round_s - time.monotonic()))

    def _pass(self, is_urgent: bool, erases: bool) -> Exception | None:
        """Ship the log, and then the newest snapshot; return what has failed."""
        snapshot, index = self._newest()  # read first, so that the round reaches it
        try:
            writer = self._round(is_urgent or index > self._reached)
        except Exception as exc:
            return exc
        if not writer.is_restorable:  # the round may have taken the branch's first snapshot
            snapshot, index = self._newest()
        is_new = index > writer.snapshot and writer.branch.start.index <= index <= writer.end
        is_due = (is_new or "snapshot" in self._errors) and time.monotonic() > self._next_snapshot_s
        try:
            if (is_due or erases) and snapshot and is_new:
                since = self._log.bytes_since
                writer.upload(snapshot, since(writer.snapshot) - since(index), self._request)
                self._round(is_urgent=True)
            if erases:
                if writer.snapshot < index:
                    raise StorageError("the newest snapshot is not shipped yet")
                writer.delete_before(writer.branch.number, writer.snapshot, self._request)
            elif is_due:
                writer.expire(self._node.kept_count, self._request)
        except Exception as exc:
            if not erases and snapshot and not snapshot.directory.exists():
                return None  # newer snapshots have replaced it meanwhile
            self._writer, self._next_snapshot_s = None, time.monotonic() + _RETRY_SNAPSHOT_S
            self._report("snapshot", exc)
            return exc
        if is_due or erases:
            self._report("snapshot", None)
        return None

    def _newest(self) -> tuple[PublishedSnapshot | None, int]:
        snapshot = self._node.newest_snapshot
        return snapshot, snapshot.metadata.last_included.index if snapshot else 0

    def _round(self, is_urgent: bool = False) -> BranchWriter:
        """Ship what the log has, and report the outcome."""
        self._next_round_s = time.monotonic() + _INTERVAL_S
        try:
            try:
                writer = self._ship(is_urgent)
            except ObjectExistsError:  # by a request that seemed to have failed, or another writer
                self._writer = None
                writer = self._ship(is_urgent)
        except OtherWriterError as exc:
            logger.error("%s", exc)
            self._refusal = str(exc)
            with suppress(StorageError):
                self._remember(refusal=self._refusal)
            raise _Abandoned from None
        except Exception as exc:
            self._writer = None
            self._report("log", exc)
            raise
        finally:
            self._busy_since_s = None
            if not (self._has_tried.is_set() or self._is_abandoned):
                self._loop.call_soon_threadsafe(self._has_tried.set)
        self._report("log", None)
        return writer

    def _ship(self, is_urgent: bool) -> BranchWriter:
        self._progress()
        began_s, is_idle_due = time.time(), time.monotonic() >= self._next_idle_s
        if (writer := self._writer) is None:
            last, target = self._log.last_log_id.index, self._opened(self._note)
            writer = self._writer = BranchWriter.open(
                target, self._log_dir, self._note, self._format, last, self._new_start
            )
            self._reached, is_urgent = writer.end, True
            self._remember(
                has_branch=True, may_take_over=False, backup_id="", parent=0, fork=0, end=()
            )
        is_urgent = is_urgent or bool(self._waiting(writer.end))
        # An idle node alternates between its two requests: it ships heartbeats, or it confirms.
        ships_idly = is_idle_due and self._confirmed == writer.end < self._log.last_log_id.index
        if is_urgent:
            writer.require_own()
        if is_urgent or ships_idly:
            for end in writer.ship():
                self._reached = end
                self._progress()
        if is_urgent:
            writer.mark_end()
        if is_urgent or (is_idle_due and not ships_idly):
            writer.confirm()
            self._confirmed = writer.end
            self._shipped = writer.end if writer.is_restorable else self._shipped
        if is_urgent or is_idle_due:
            self._next_idle_s = time.monotonic() + _IDLE_S
        if writer.is_restorable:
            self._caught_up_s = began_s
            if not self._errors:
                self._remember(behind_since_ms=0)
        return writer

    def _new_start(self) -> LogId:
        if self._log.first_index == 1 and (self._node.is_new or not self._waiting(0)):
            return LogId.ZERO
        self._busy_since_s = None
        taking = asyncio.run_coroutine_threadsafe(self._node.take_snapshot(), self._loop)
        last = taking.result().metadata.last_included
        self._progress()
        return last

    def _progress(self) -> None:
        """Note that a request begins, unless the node has stopped waiting for this thread."""
        stay_in(self._pid)
        if self._is_abandoned:
            raise _Abandoned
        self._busy_since_s = time.monotonic()

    def _request(self, request: Callable[[], T]) -> T:
        """Make a request for a snapshot; a long upload neither delays the log nor starts over."""
        while True:
            # The next host need not wait for a snapshot, unless a restore depends on it.
            gives_up = bool(self._shipped) and time.monotonic() > self._closing_s + _BRIEF_CLOSE_S
            if gives_up or time.monotonic() >= self._next_round_s:
                with suppress(Exception):  # the round has reported it
                    self._round(gives_up)
            if gives_up and self._writer and self._writer.is_restorable:
                raise _Abandoned
            self._progress()
            try:
                return request()
            except TargetUnavailableError as exc:
                if self._closing_s < math.inf or self._is_flushing or self._flushes:
                    raise
                self._report("snapshot", exc)
            finally:
                self._busy_since_s = None
            self._wake.wait(_INTERVAL_S)

    def _report(self, subject: str, error: Exception | None) -> None:
        """Log the beginning and the end of an outage, once each."""
        had_failed, name = bool(self._errors), self._note.target
        if error is None:
            self._errors.pop(subject, None)
        else:
            self._errors[subject] = str(error) or repr(error)
        if self._is_abandoned or had_failed == bool(self._errors):
            return
        if error is None:
            logger.warning("the backup to %s works again", name)
        else:
            trace = None if isinstance(error, DEngineError) else error
            text = "the backup to %s is failing; commits go on, and the log is kept: %s"
            logger.error(text, name, error, exc_info=trace)
            with suppress(StorageError):  # so that the next host reports the whole lag
                self._remember(behind_since_ms=int(self._caught_up_s * 1000))

    def _remember(self, **changes: Any) -> None:
        note = attrs.evolve(self._note, **changes)
        if note != self._note and not self._is_abandoned:  # another node may have the lock by then
            write_note(self._node.data_dir, note)
            self._note = note


def _has_objects(target: BackupTarget) -> bool:
    return bool(list_branches(target, "branches/") or list_branches(target))
