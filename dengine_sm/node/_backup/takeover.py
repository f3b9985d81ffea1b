"""Makes a data directory the writer of a backup in the place of another directory.

The node that takes the backup over is the successor. It creates a fence, an empty branch that asks
the previous writer to stop. That writer hands the backup over: it uploads its last commits, and
then creates a closing object, which says that no more commits follow.
"""

from __future__ import annotations

import logging
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, NoReturn

import attrs

from dengine_sm._base.format_names import (
    as_custom,
    is_built_in,
    rename_advice,
    without_version,
)
from dengine_sm._base.text import inputs
from dengine_sm._base.text.password_masking import HIDDEN, masked
from dengine_sm.backup import BackupTarget, ObjectExistsError
from dengine_sm.config import BackupSection
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, SnapshotError
from dengine_sm.log._embedded import create_log
from dengine_sm.log._revision_entry import rise_for
from dengine_sm.log._version_entries import first_change
from dengine_sm.node._backup import earlier_options, layout
from dengine_sm.node._backup.layout import Branch
from dengine_sm.node._backup.ownership import Note, place_of, read_note, takeover_note, write_note
from dengine_sm.node._backup.protocols import BackupClock, RealClock
from dengine_sm.node._backup.reader import ExpiredError, InContinuousBackup
from dengine_sm.node._backup.retries import BRIEF_S, READ_S, RetryingTarget
from dengine_sm.node._backup.targets import open_target
from dengine_sm.node._backup.writer import BranchWriter, Source, survey
from dengine_sm.snapshots import SnapshotStore

Rehearsal = Callable[[Path], None]
"""Is given a copy of the restored directory, and raises if a node fails to start on that copy."""

_LOOKS = 50
"""How many times a successor polls, while it waits for the previous writer to hand the backup over.
"""
_SAVING_S = 20.0

logger = logging.getLogger("dengine_sm.backup")


def handover_s(interval_s: float) -> float:
    """Return how long a successor waits for the previous writer to upload its last commits.

    An interval below the default does not shorten the wait, because it makes no request faster.
    """
    return 3 * max(interval_s, BackupSection().interval_s)


def saving_s(interval_s: float) -> float:
    """Return how long a successor waits for a last snapshot that the previous writer announced."""
    return max(_SAVING_S, handover_s(interval_s))


def has_backup(target: BackupTarget, clock: BackupClock | None = None) -> bool:
    """Tell whether a target has any object of a backup; raise if the target is out of reach."""
    target = _retrying(target, BRIEF_S, clock)
    return bool(layout.list_branches(target, "branches/") or layout.list_branches(target))


def _retrying(
    target: BackupTarget, patience_s: float, clock: BackupClock | None = None
) -> RetryingTarget:
    clock = clock or RealClock()
    return RetryingTarget(target, clock, lambda: patience_s, partial(clock.sleep, wake=Event()))


class Takeover:
    """Fills an empty directory with the newest state of a backup, and opens a branch after it.

    The node that has written the backup so far may still run, as in a rolling deploy. That writer
    stops once it sees a newer branch, for which it looks after each upload. With `auto_restore`, it
    also looks periodically, and uploads all acknowledged commands before it stops. So a takeover
    has these steps:

    1. Read the backup, and rehearse the start. A failure up to here leaves the writer alone.
    2. Create the next branch record as a fence. That branch stays empty, and readers skip it.
    3. Wait for the writer's closing object, for `handover_s` at most.
    4. Read what was shipped meanwhile. That includes all that the writer has reported as shipped.
    5. For a custom machine, wait for the writer's last snapshot, for `saving_s` at most.
    6. Create the branch record after the fence. This fails if another takeover has put its fence
       there.

    Args:
        target: a target that has a backup.
        scratch: a directory for downloads.
        progress: is called between requests, and may raise to end the restore.
        silent: the numbers of the branches whose writers have not handed over in time during
            earlier attempts; this attempt adds to the set. If each attempt waited for those writers
            again, two successors would overtake each other forever.
    """

    def __init__(
        self,
        target: BackupTarget,
        scratch: Path,
        progress: Callable[[], None],
        silent: set[int] | None = None,
    ) -> None:
        self._target = _retrying(target, READ_S)
        self._scratch = scratch
        self._progress = progress
        self._silent = set() if silent is None else silent
        self._backup = InContinuousBackup(target, scratch, omits_old_branches=True)
        self._last = LogId.ZERO
        """The id of the last log entry that was restored so far, from a snapshot or from the log.
        """
        self._times = 0, 0
        """The times of the entry `_last`, as far as they are known."""
        self._first_format = ""
        """The state machine's format at the point where the restored log begins. It comes from the
        snapshot, or else from the log's first change of version. If it is empty, the format in the
        branch's record applies.
        """

    def check_format(self, formats: Sequence[str]) -> None:
        """Raise `ConfigError` if the backup belongs to another application.

        That is so if the backup's format, apart from its version, is none of the `formats` that the
        state machine reads.
        """
        stored = self._backup.format
        if without_version(stored) not in map(without_version, formats):
            text = f"{self._target.name}: has the format {stored!r}, expected {formats[0]!r}"
            raise ConfigError(text + rename_advice(stored, formats[0]))

    def settings(self) -> dict[str, Any]:
        """Return the settings in the newest readable backup mark; a backup of 0.4.0 has none."""
        return self._last_writer()[1]

    def _last_writer(self) -> tuple[int, dict[str, Any]]:
        """Return the branch number and the settings of the node that has last written the backup.

        They come from the newest branch with a readable backup mark. A node writes a backup mark
        before it accepts commands, so the nodes of later branches have accepted none. The result is
        `(0, {})` if no backup mark is readable.
        """
        for number in reversed(self._backup.numbers):
            if (settings := self._backup.settings_of(number)) is not None:
                return number, settings
        return 0, {}

    def passing_notes(self, on_notes: Callable[[bytes], None]) -> AbstractContextManager[None]:
        """Within the block, call `on_notes` with the checksums of the restored entries' answers."""
        return self._backup.passing_notes(on_notes)

    def may_have_writer(self) -> bool:
        """Tell whether the backup's writer may still be serving, which a takeover would end."""
        return not self._is_closed(self._backup.branch.number)

    def _is_closed(self, number: int) -> bool:
        # A closing object below the branch's last listed index does not count, because a writer
        # without `auto_restore` may have continued the branch after that object was created.
        least_name = layout.closing_name(number, self._backup.catalog.listings[number].reach)
        return any(name >= least_name for name in layout.list_closings(self._target, number))

    def copy(self, data_dir: Path, start: LogId, times: tuple[int, int]) -> Path:
        """Build and return a throwaway data directory in which to rehearse the node's start.

        It gets the snapshot that was downloaded into `data_dir`, and the backup's log after
        the entry `start`, which has the given `times`.
        """
        directory = self._scratch / "trial"
        for path in SnapshotStore(data_dir / "snapshots").paths() if start.index else ():
            copy = directory / "snapshots" / path.name
            copy.mkdir(0o700, parents=True)
            for file in path.iterdir():
                shutil.copyfile(file, copy / file.name)
        create_log(directory / "log", start, times, self._backup.blocks(start))
        return directory

    def run(self, data_dir: Path, accept: Callable[[str], Rehearsal | None]) -> None:
        """Restore the backup into a data directory, and make that directory the backup's writer.

        Args:
            data_dir: an empty directory that the caller has locked, and empties again after an
                error.
            accept: is given the state machine's format at the restored log's first entry, and
                raises if the node cannot start on that format. It returns the rehearsal of the
                start, if one is needed.

        Raises:
            ExpiredError: the backup has changed so that the restore has to begin again.
        """
        name = self._target.name
        stored = self._backup.format
        logger.warning("%s: is empty, so it is restored from %s", data_dir, name)
        self._fetch_snapshot(data_dir / "snapshots")
        periods = earlier_options.periods_from(self.settings().get(earlier_options.SETTING))
        earlier_options.write_periods(data_dir, periods)
        fence = 0
        note = Note(token=secrets.token_hex(16))

        def blocks() -> Iterator[EntryBlock]:
            nonlocal fence
            yield from self._blocks()
            rehearse = accept(self._first_format or stored)
            if rehearse is not None:
                rehearse(self.copy(data_dir, start, start_times))
            yield from self._news()  # the old instance keeps serving meanwhile
            fence = self._backup.numbers[-1] + 1
            self._open_branch(fence, note.owner)
            yield from self._news()
            if self._wait_for_writer():
                yield from self._news()
            if (rise := rise_for(stored)) and not self._is_handed_over():
                yield rise.entry_after(self._last, self._times)

        start = self._last
        start_times = self._times
        create_log(data_dir / "log", start, start_times, blocks())
        if not is_built_in(stored) and start != self._last:
            self._fetch_last_snapshot(data_dir / "snapshots", start)

        note = attrs.evolve(note, place=place_of(data_dir))
        index = self._last.index
        self._open_branch(fence + 1, note.owner, self._backup.parent_at(index))
        write_note(data_dir, note)
        text = "%s: is restored up to log index %d, and has taken %s over"
        logger.warning(text, data_dir, index, name)

    def _is_handed_over(self) -> bool:
        """Tell whether the previous writer has acknowledged nothing after the restored entries."""
        number, _ = self._last_writer()
        closing = layout.closing_name(number, self._last.index)
        return closing in layout.list_closings(self._target, number)

    def _news(self) -> Iterator[EntryBlock]:
        """List the backup again, and yield the log entries that have not been restored yet."""
        self._refresh()
        yield from self._blocks()

    def _refresh(self) -> None:
        earlier = self._backup.branch
        self._backup.refresh()
        if self._backup.branch != earlier:
            text = f"{self._target.name}: has got a new branch while it was read; try again"
            raise ExpiredError(text)

    def _wait_for_writer(self) -> bool:
        """Wait until the previous writer has uploaded its last commits, or the time is over.

        This returns False at once if that writer has no `auto_restore`, and so does not hand over.
        """
        number, settings = self._last_writer()
        if "interval_s" not in settings:
            text = (
                "%s: its backup mark shows no auto_restore, so its writer does not hand "
                "over. Unless it has stopped cleanly, the commits that it has not uploaded are lost"
            )
            logger.warning(text, self._target.name)
            return False

        patience_s = 0 if number in self._silent else handover_s(settings["interval_s"])
        deadline_s = time.monotonic() + patience_s
        while not self._is_closed(number):
            self._progress()
            if time.monotonic() >= deadline_s:
                self._silent.add(number)
                text = (
                    "%s: its writer has not handed over; commits that it has not uploaded are lost"
                )
                logger.warning(text, self._target.name)
                break
            time.sleep(min(patience_s / _LOOKS, 1.0))

        return True

    def _fetch_last_snapshot(self, directory: Path, start: LogId) -> None:
        """Download the previous writer's last snapshot, so that a custom machine replays nothing.

        New code could give replayed commands other results. `start` is the last entry of the
        snapshot that was downloaded before. A warning is logged if there is no usable snapshot of
        the final state, so that entries have to be replayed.
        """
        self._wait_for_snapshot()
        self._refresh()
        cause = "its writer has left no snapshot of them in time"
        for newer in reversed(self._backup.starts()):
            if start.index < newer.index <= self._last.index:
                try:
                    self._backup.fetch(newer, directory, lambda _: self._progress())
                    start = newer
                except SnapshotError as exc:
                    cause = f"their snapshot is damaged: {exc}"

        if start.index < self._last.index:
            logger.warning(
                "%s: the entries %d to %d are replayed, because %s. If this code has changed a "
                "rule without a new version, the state can differ from what was acknowledged",
                *(self._target.name, start.index + 1, self._last.index, cause),
            )

    def _wait_for_snapshot(self) -> None:
        number, settings = self._last_writer()
        interval_s = settings.get("interval_s", 0)
        deadline_s = time.monotonic() + (0 if number in self._silent else saving_s(interval_s))
        while self._target.list(layout.saving_name(number, self._last.index)):
            self._progress()
            if time.monotonic() >= deadline_s:
                self._silent.add(number)
                break
            time.sleep(min(handover_s(interval_s) / _LOOKS, 1.0))

    def _open_branch(self, number: int, owner: str, parent: int = 0) -> None:
        self._progress()
        # The new branch keeps the stored format, because only a later version entry may bring the
        # log to the version of this code.
        fields = self._backup.branch.backup_id or secrets.token_hex(16), owner, self._backup.format
        fork = self._last.index if parent else 0
        branch = Branch(number, *fields, time.time_ns() // 10**6, self._last, parent, fork)
        try:
            layout.write_branch(self._target, branch)
        except ObjectExistsError as exc:
            text = f"{self._target.name}: another instance is taking it over; try again"
            raise ExpiredError(text) from exc

    def _fetch_snapshot(self, directory: Path) -> None:
        """Download the backup's newest undamaged snapshot into `directory`, if it has any."""
        starts = self._backup.starts()
        for start in reversed(starts):
            try:
                snapshot = self._backup.fetch(start, directory, lambda _: self._progress())
                break
            except SnapshotError as exc:
                if self._backup.omits_old_branches:  # an earlier branch may have a good snapshot
                    self._backup.omits_old_branches = False
                    self._backup.refresh()
                    self._fetch_snapshot(directory)
                    return
                if start == starts[0]:
                    raise
                logger.warning("trying an older snapshot: %s", exc)

        if snapshot is None:
            return

        self._last = snapshot.metadata.last_included
        self._times = self._backup.time_at(start), snapshot.header.elapsed_ms
        self._first_format = snapshot.metadata.format

    def _blocks(self) -> Iterator[EntryBlock]:
        is_custom = not is_built_in(self._backup.format)
        for block in self._backup.blocks(LogId(0, self._last.index)):
            self._progress()
            if is_custom and not self._first_format and (change := first_change(block.payloads)):
                self._first_format = as_custom(change.old)
            self._last = block.last_id
            self._times = block.times[-1]
            yield block


def keep_backup(data_dir: Path, where: str, reached: int) -> tuple[str, int]:
    """Let a moved directory continue its backup at its next start.

    Args:
        data_dir: the moved directory, which the caller has locked.
        where: the target; empty for the target that the directory remembers.
        reached: a log index that the directory's log has.

    Returns:
        The target's name, and the log index at which the backup ends.

    Raises:
        ConfigError: the backup is not this directory's, or has commits that are missing here.
    """
    note = read_note(data_dir)
    if not note.target:
        raise ConfigError(f"{data_dir}: has no continuous backup to keep; nothing was changed")
    if not where and HIDDEN in note.target:
        raise ConfigError(f"the secret in {note.target} is not stored; give the URL as --backup")

    with closing(open_target(where or note.target)) as opened:
        target = _retrying(opened, BRIEF_S)
        name = masked(inputs.unquote(where or note.target))
        name = name if inputs.scheme(target.name) else target.name

        if (newest := survey(target, note).newest) is None:
            raise ConfigError(f"{name}: has no backup; check the path or the URL, or give --backup")
        token, _, place = newest.owner.partition("-")
        if token != note.token:
            _refuse(name, "another data directory writes this backup")

        # Opening a writer with the identity of the original directory compares the end of the
        # backup with the local log.
        original = Note(name, token, place, has_branch=True)
        refuse_gap = partial(_refuse, name, "this directory's log does not reach back to its end")
        source = Source(data_dir / "log", original, newest.format, reached, refuse_gap)
        writer = BranchWriter.open(target, source, None, time.time_ns() // 10**6)

    new_note = takeover_note(
        writer.branch, writer.end, goes_back=False, is_restorable=writer.is_restorable
    )
    place = place_of(data_dir)
    write_note(
        data_dir, attrs.evolve(new_note, target=name, token=token, place=place, has_branch=True)
    )
    return name, writer.end


def _refuse(target: str, reason: str) -> NoReturn:
    raise ConfigError(
        f"{target}: {reason}; nothing was changed. To keep the directory's data, start it with an "
        "empty target; to keep the backup's, restore it with --take-over"
    )
