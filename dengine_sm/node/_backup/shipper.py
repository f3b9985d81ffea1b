"""Runs the continuous backup of a node in a thread, so that no commit waits for it.

To *ship* is to upload to that backup.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import attrs

from dengine_sm._base.concurrency.call_errors import lasting_like
from dengine_sm._base.concurrency.threads import in_daemon, in_thread
from dengine_sm._base.text import inputs
from dengine_sm._base.text.password_masking import HIDDEN, masked
from dengine_sm.backup import BackupTarget
from dengine_sm.config import BackupSection, NodeConfig
from dengine_sm.errors import ConfigError, DataLossError, StorageError
from dengine_sm.files import make_directory, storage_errors
from dengine_sm.node._backup.ownership import (
    Note,
    Seen,
    Verdict,
    decide,
    place_of,
    read_note,
    write_note,
)
from dengine_sm.node._backup.protocols import BackupClock, RealClock, ShippedNode
from dengine_sm.node._backup.targets import open_target

# Every node has a shipper, so the code that talks to a target is imported only once there is one.
if TYPE_CHECKING:
    from dengine_sm.node._backup.rounds import Rounds

T = TypeVar("T")

START_S = 3.0
"""How long a starting node waits for the answer of a new target."""
EMPTY_START_S = 20.0
"""Replaces `START_S` if the data directory is empty."""

logger = logging.getLogger("dengine_sm.backup")


@attrs.frozen
class BackupStatus:
    """The state of a node's continuous backup."""

    target: str
    """The directory or URL, without secrets."""
    shipped_index: int
    """A restore reaches at least this log index; 0 until the target has confirmed one."""
    lag_s: float
    """An upper bound on the age of the oldest commit that the backup lacks; 0 if it lacks none."""
    lag_entries: int
    """How many entries would be lost with the disk, at most: those after `shipped_index`."""
    error: str | None
    """Why the backup makes no progress; None if nothing is wrong."""


def checked_target(config: NodeConfig, has_own_log: bool) -> str:
    """Validate the backup's settings, and return the name of its target; empty without a backup.

    This touches no network.

    Raises:
        ConfigError, PluginError: the node cannot have this backup.
    """
    if not config.backup.target or config.backup.is_off:
        return ""

    if not has_own_log:
        raise ConfigError(
            "backup: only for the log 'embedded'; for a shared log, remove this setting, and "
            "schedule 'dengine-sm backup FILE --target URL'"
        )

    with closing(open_target(config.backup.target)) as target:
        name = target.name

    if not inputs.scheme(name):
        backup_dir = Path(name).resolve()
        data_dir = Path(config.node.data_dir).resolve()
        if backup_dir.is_relative_to(data_dir) or data_dir.is_relative_to(backup_dir):
            raise ConfigError(
                f"backup: {name} overlaps the data directory, and would be lost with it; expected "
                "a directory of its own on another disk, or a URL"
            )

    return name


def shown_target(where: str, name: str) -> str:
    """Return a backup target for messages, in a form that a user can pass to a command.

    `where` is the configured text, and `name` is the name of the opened target. Secrets are masked.
    """
    return masked(inputs.unquote(where)) if inputs.scheme(name) else name


class Shipper:
    """Starts and ends the thread that uploads a node's backup, and reports the backup's progress.

    The shipper does nothing unless `open` finds a target, in the configuration or in the data
    directory's file `.backup`.
    """

    def __init__(
        self, section: BackupSection, node: ShippedNode, clock: BackupClock | None = None
    ) -> None:
        self._section = section
        self._node = node
        self._clock = clock or RealClock()
        self._log_dir = node.data_dir / "log"
        self._target: BackupTarget | None = None
        self._rounds: Rounds | None = None
        """Uploads the new log entries periodically; None if the node has no backup."""
        self._thread: asyncio.Future[None] | None = None
        self._is_first = False
        """Whether this is the first start of the data directory with its present backup target."""

    async def open(self) -> None:
        """Find the backup's target, and refuse a start of the node that would lose data.

        The node calls this before it opens the log, and only if the log is in the data directory.

        Raises:
            DataLossError: the directory is empty, but the backup has data or is out of reach.
            ConfigError: the target is new to the directory, and belongs to another directory.
        """
        path = self._node.data_dir
        where = self._section.target
        old_note = await in_thread(read_note, path)
        if self._section.is_off:
            if old_note.target:
                logger.warning("%s: is no longer backed up to %s", path, old_note.target)
                await in_thread(write_note, path, old_note.with_target(""))
            return

        if not (where or old_note.target):
            return

        from dengine_sm.node._backup.rounds import Rounds
        from dengine_sm.node._backup.schedule import Schedule
        from dengine_sm.node._backup.writer import enforce, survey

        note = old_note
        name = old_note.target
        is_new = self._node.is_new
        if where:
            self._target = open_target(where)
            name = shown_target(where, self._target.name)

        if is_new:
            note = Note(name)
            await self._refuse_lost_disk(note)

        place = await in_thread(self._place) or old_note.place
        self._is_first = is_new or (
            bool(where) and (name, place) != (old_note.target, old_note.place)
        )
        if self._is_first:
            token = note.token or secrets.token_hex(16)
            note = attrs.evolve(note.with_target(name), token=token, place=place)

        if self._is_first and not is_new:
            with suppress(StorageError, TimeoutError):  # the thread reports an outage
                await self._ask(
                    lambda target: enforce(decide(note, survey(target, note)), target),
                    note,
                    START_S,
                )

        if note != old_note:
            await in_thread(write_note, path, note)

        rounds = self._rounds = Rounds(
            self._node, note, lambda: self._opened(note), self._clock, self._section.interval_s
        )
        rounds.refusal = decide(note, None, place=place).reason
        # With `auto_restore`, no error is logged here, because the node refuses to start.
        if rounds.refusal and self._node.gate is None:
            logger.error("%s: no backup is made: %s", path, rounds.refusal)

        self._schedule = Schedule(self._node, rounds, self._clock)

    def _place(self) -> str:
        """Return the inode numbers that tell the data directory from its copies.

        The result is empty if the log's directory is missing.
        """
        with storage_errors(self._log_dir, "open"):
            if self._node.is_new:
                make_directory(self._log_dir)
            if not self._log_dir.exists():
                return ""  # opening the log reports this loss, and says how to recover
            return place_of(self._node.data_dir)

    def _opened(self, note: Note) -> BackupTarget:
        if self._target is None:
            if HIDDEN in note.target:
                raise ConfigError(
                    f"the secret in {note.target} is not stored; give this process the target too"
                )
            self._target = open_target(note.target)
        return self._target

    async def _ask(self, ask: Callable[[BackupTarget], T], note: Note, timeout_s: float) -> T:
        """Call `ask(target)` in a daemon thread; raise `TimeoutError` after `timeout_s`."""
        answer = in_daemon(lambda: ask(self._opened(note)), "dengine-sm-backup")
        try:
            await self._clock.wait(timeout_s, answer)
            if not answer.done():
                raise TimeoutError
            return answer.result()
        finally:
            answer.cancel()

    async def _refuse_lost_disk(self, note: Note) -> None:
        """Refuse to start on an empty directory if the target has a backup or cannot be read."""
        from dengine_sm.node._backup.takeover import has_backup

        path = self._node.data_dir
        cause = None
        has_objects = partial(has_backup, clock=self._clock)
        try:
            seen = Seen(has_objects=await self._ask(has_objects, note, EMPTY_START_S))
        except (StorageError, TimeoutError) as exc:
            seen = Seen(outage=str(exc) or f"{note.target} does not answer")
            cause = exc

        decision = decide(note, seen, empty_dir=path)
        if decision.verdict is Verdict.REFUSE:
            raise lasting_like(cause, DataLossError(decision.reason, path=path)) from cause

        # A first start cannot be told from a lost disk whose target is wrong or not mounted.
        logger.warning(
            "%s: is empty, and %s has no backup, so a new, empty service starts. To forbid that, "
            "pass create=False to connect, or set [node] require_data",
            *(path, note.target),
        )

    async def start(self, format: str) -> None:
        """Start the backup's thread, unless the node has no backup or may not write to it.

        With a new target or `auto_restore`, this waits up to `START_S` for the thread's first
        attempt to open its branch and upload the log.
        """
        if (rounds := self._rounds) and not rounds.refusal:
            rounds.format = format
            self._thread = in_daemon(self._run, "dengine-sm-backup")
            if self._is_first or self._section.auto_restore:
                await self._clock.wait(START_S, rounds.first_round)

    def _run(self) -> None:
        while (due_s := self._schedule.step(self._clock.now())) is not None:
            self._clock.sleep(max(0.0, due_s - self._clock.now()), self._schedule.wake)

    async def close(self) -> None:
        """Upload the rest of the log, and end the backup's thread.

        The wait is bounded; the next start of the node uploads whatever is left.
        """
        rounds = self._rounds
        thread, self._thread = self._thread, None
        try:
            if rounds and thread:
                from dengine_sm.node._backup.schedule import BRIEF_CLOSE_S, CLOSE_S

                self._schedule.close()
                await self._clock.wait(BRIEF_CLOSE_S if rounds.is_failing else CLOSE_S, thread)
                if (status := self.status()) and status.lag_entries and not rounds.refusal:
                    text = "the node stops with up to %d entries that are not in the backup %s"
                    logger.error(text, status.lag_entries, status.target)
                self._report_unfinished(rounds)
        finally:
            if rounds:
                rounds.abandoned.set()
            if self._target is not None:
                self._target.close()

    def _report_unfinished(self, rounds: Rounds) -> None:
        if rounds.refusal:
            return

        schedule = self._schedule
        if schedule.is_overdue or not (schedule.is_checked or rounds.error):
            logger.error(
                "the node stops before %s the backup %s. If that repeats, let the node run for "
                "longer, or restores get slower, and a lifecycle rule can destroy the backup",
                "an overdue snapshot is in" if schedule.is_overdue else "it has checked",
                rounds.note.target,
            )

    async def flush(self, *, erases: bool = False) -> None:
        """Return once the backup has the whole log.

        With `erases`, the history before the newest snapshot is also deleted from the backup.

        Raises:
            StorageError: the target is out of reach, or belongs to another directory.
        """
        if (rounds := self._rounds) is None:
            return

        from dengine_sm.node._backup.rounds import RETRY_S

        answer = asyncio.wrap_future(self._schedule.flush(erases))
        while not answer.done() and self._thread and not (rounds.refusal or rounds.is_silent):
            await self._clock.wait(RETRY_S, answer)
        if cause := answer.result() if answer.done() else rounds.error or "the node has stopped":
            raise StorageError(f"the backup {rounds.note.target} is out of reach: {cause}")

    @property
    def is_displaced(self) -> bool:
        """Whether another directory owns the backup, so that no commit of this node reaches it."""
        return self._rounds is not None and bool(self._rounds.refusal)

    def purgeable(self, index: int) -> int:
        """Return the index up to which the log may be purged, which is at most `index`.

        Entries that the backup lacks are kept, unless they take more room than `max_pending_bytes`
        or than is free on the disk.
        """
        rounds = self._rounds
        log = self._node.log
        if rounds is None or rounds.refusal or index < rounds.reached:
            return index

        held_bytes = log.bytes_since(rounds.reached) - log.bytes_since(index)
        free_bytes = shutil.disk_usage(self._node.data_dir).free
        if held_bytes <= min(self._section.max_pending_bytes, free_bytes):
            # The last shipped entry stays, so that a writer can compare it with the end of the
            # backup.
            return rounds.reached - 1

        logger.error(
            "%d bytes of the log wait for the backup %s, which is too much room. They are "
            "trimmed, so the backup will have a gap, and will resume from a new snapshot",
            held_bytes,
            rounds.note.target,
        )
        return index

    def status(self) -> BackupStatus | None:
        """Return the state of the backup; None if the node has none."""
        if (rounds := self._rounds) is None:
            return None
        shipped = 0 if rounds.refusal else rounds.shipped
        entries = rounds.waiting(shipped)
        lag_s = max(0.0, self._clock.wall() - rounds.caught_up_s) if entries else 0.0
        return BackupStatus(rounds.note.target, shipped, lag_s, entries, rounds.error)
