"""The retained history: a snapshot and the log after it give the state at any position.

This module reads the history beside a node that may be running, and changes nothing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import tzinfo
from functools import partial
from pathlib import Path
from typing import Protocol

import attrs

from dengine_sm._base.format_names import MachineKind, as_custom, data_name_in, is_built_in, kind_of
from dengine_sm._base.option_names import NotedOptions
from dengine_sm._base.signatures import offered
from dengine_sm._base.text.points_in_time import Moment, shown
from dengine_sm._tools.history.archive import open_backup, unpack_backup
from dengine_sm._tools.history.tail import tail_of
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import HistorySection
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, DEngineError, SnapshotError, StorageError
from dengine_sm.log._elapsed import elapsed_after
from dengine_sm.log._embedded import Tail, first_id, segment_paths, time_at
from dengine_sm.log._version_entries import first_change
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._state.formats import stored_formats
from dengine_sm.node._state.noted_options import options_in
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore
from dengine_sm.snapshots._header import BackupHeader

OLDEST = Moment(-1)
"""Stands for the beginning of the retained history."""
_SKEW_MS = 1000
"""A clock that was ahead by at most this much counts as normal skew, and causes no warning."""
NO_START = "no snapshot reaches the log; 'dengine-sm recover' shows what is left"

logger = logging.getLogger("dengine_sm.snapshots")


class NoHistoryError(ConfigError):
    """The log is neither in the data directory nor in a `LogStore`."""


@attrs.frozen
class LogPosition:
    """A log index, and the time of its entry; the time is 0 if it is not known."""

    index: int
    time_ms: int

    def shown(self, zone: tzinfo | None = None) -> str:
        """Return the log index and its time as text."""
        suffix = f" ({shown(self.time_ms, zone)})" if self.time_ms else ""
        return f"log index {self.index}{suffix}"


class Source(Protocol):
    """A place that keeps snapshots and a log, such as a directory or a backup."""

    @property
    def format(self) -> str:
        """The format of the machine's snapshots; empty if it is not known."""

    def starts(self) -> list[LogId]:
        """Return the log ids at which a replay can start, oldest first.

        Each is the last entry of a snapshot after which the log is retained, or `ZERO` for the
        empty state.
        """

    def time_at(self, start: LogId) -> int:
        """Return the time of the entry `start`; if unknown, the time of the next entry, or 0."""

    def snapshot(self, start: LogId) -> PublishedSnapshot | None:
        """Return the verified snapshot that ends at the log id `start`; None for `ZERO`.

        Its header has the elapsed time of that entry.
        """

    def blocks(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield the entries after the log id `start`, at least all that were acknowledged."""


class SupportsHoles(Protocol):
    """A `Source` whose log may have gaps: some entries are lost, but later ones still exist."""

    def unbroken(self, starts: list[LogId], last: int) -> list[LogId]:
        """Return the log ids in `starts` from which the log has no gap up to the index `last`."""


class SupportsSkim(Protocol):
    """A `Source` that finds the end of its log without decoding every entry."""

    def skim(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield some of the entries of `blocks`, which include the last one."""


class SupportsOptions(Protocol):
    """A `Source` that knows the names of the plugin's options."""

    def options_at(self, index: int) -> NotedOptions:
        """Return the options that a restore of the state at a log index has to note."""


@attrs.frozen
class LogRange:
    """A snapshot, or the empty state, and the entries that lead from it to a position."""

    snapshot: PublishedSnapshot | None
    blocks: Callable[[], Iterator[EntryBlock]]
    """A function that yields the range's entries; each call begins again at the first entry."""
    format: str
    first: LogPosition
    """The first position that the caller has asked for; the snapshot may be older."""
    last: LogPosition
    oldest: LogPosition
    """The beginning of the retained history."""
    misdated: int = 0
    """The number of entries after `last` whose recorded times may be too late; usually 0.

    If a clock was ahead, an entry made at 14:00 may be dated 15:00. A range that was asked to end
    at 14:30 then leaves that entry out, and the user should be warned.
    """
    snapshot_ms: int = 0
    """The time of the snapshot's position; 0 if that is not known."""
    source: Source | None = None
    """The history from which the range was read; None if a node has sent the range."""
    is_present: bool = False
    """Whether the range is known to reach the end of the log."""
    later_marks: tuple[str, ...] = ()
    """For a `Machine`'s range that a node has sent, the `Secret` marks of its present state."""
    marks_error: str = ""
    """Why that node could not read `later_marks`. Only a reader that masks has to fail."""

    @property
    def warning(self) -> str:
        """The text that warns the user of `misdated` entries; empty if there are none."""
        if not self.misdated:
            return ""
        return (
            f"the commits at log indexes {self.last.index + 1} to "
            f"{self.last.index + self.misdated} are left out, but some may have been made before "
            "that time: the clock was ahead. To include them, name a log index"
        )

    @property
    def snapshot_index(self) -> int:
        """The log index after which the range's entries begin."""
        return self.snapshot.metadata.last_included.index if self.snapshot else 0

    def between(self, first: int, last: int) -> LogRange:
        """Return a part of this range, from the same snapshot; its positions have no times."""
        return attrs.evolve(
            self,
            blocks=lambda: _up_to(self.blocks(), last) if last > self.snapshot_index else iter(()),
            first=LogPosition(first, 0),
            last=LogPosition(last, 0),
            is_present=self.is_present and last == self.last.index,
        )

    def read_options(self) -> NotedOptions:
        """Return the options that the range's last state was written with, if they are known."""
        source = offered(self.source, SupportsOptions)
        return NotedOptions() if source is None else source.options_at(self.last.index)

    @property
    def is_key_value(self) -> bool:
        """Whether this is the history of a key-value store."""
        return kind_of(self.format) is MachineKind.KEY_VALUE

    @property
    def data_name(self) -> str | None:
        """The `data_name` of the application; None for any other state machine."""
        return data_name_in(self.format)


def range_of(source: Source, since: Moment | None, until: Moment | None) -> LogRange:
    """Return a snapshot at or before `since`, and the log entries from it up to `until`.

    To find the log positions of `since` and `until`, this scans the log after one snapshot for
    each. Both positions have to be known before the first entry is read. One reason is that a node
    sends them ahead of the entries. The other is that a position outside the history must be
    refused before there is any output.

    Args:
        source: the snapshots and the log.
        since: None for the same as `until`. A point before the retained history means the start of
            that history.
        until: None for the present.

    Raises:
        ConfigError, StorageError, SnapshotError: there is no such log range.
    """
    with read_errors():
        if not (starts := source.starts()):
            raise StorageError(NO_START)
        if since == OLDEST and (with_holes := offered(source, SupportsHoles)):
            starts = with_holes.unbroken(
                starts, (_position(source, starts, until) or starts[0]).index
            )

        oldest = LogPosition(starts[0].index, source.time_at(starts[0]))
        last = _position(source, starts, until)
        if last is None or (until and _is_after(until, last)):
            assert until is not None
            newest = _position(source, starts, None) or oldest
            raise ConfigError(
                f"{until} is outside the retained history, which reaches from "
                f"{oldest.shown(until.zone)} to {newest.shown(until.zone)}"
            )

        first = last if since is None else _position(source, starts, since) or oldest
        first = min(first, last, key=lambda point: point.index)
        start, snapshot = sound_start(
            source, [log_id for log_id in starts if log_id.index <= first.index]
        )
        format = snapshot.metadata.format if snapshot else first_format(source)
        misdated = _misdated(source, starts, last) if until and until.time_ms is not None else 0
        blocks = partial(_blocks, source, start, last.index)
        return LogRange(
            snapshot,
            blocks,
            format,
            first,
            last,
            oldest,
            misdated,
            source.time_at(start),
            source,
            until is None,
        )


@contextmanager
def despite_damage() -> Iterator[None]:
    """Ignore errors of a damaged history in the block, but let an unavailable target raise.

    Damage after a position must not keep that position from being restored.
    """
    try:
        yield
    except TargetUnavailableError:
        raise
    except DEngineError:
        pass


def first_format(source: Source) -> str:
    """Return the machine's snapshot format as it was at the log's first entry.

    It differs from `source.format` if a custom machine has changed its version since then.
    """
    if not is_built_in(source.format):
        with despite_damage():
            for block in source.blocks(LogId.ZERO):
                if change := first_change(block.payloads):
                    return as_custom(change.old)
    return source.format


def _misdated(source: Source, starts: list[LogId], last: LogPosition) -> int:
    """Return the number of entries after `last`, if the first of them is dated too late; else 0.

    An entry is dated too late if its host's clock was ahead. The times in a log never go back, so
    such a clock misdates all entries until the real time catches up.

    Each entry also records the elapsed time, which never runs ahead. That reveals the wrong clock:
    if a later entry is dated 15:00 and an hour has elapsed in between, the first entry cannot be
    from after 14:00. The present time is a limit in the same way, and 0.1% is allowed for drift.
    """
    first = None
    count = 0
    ahead_ms = 0
    now_ms = time.time_ns() // 10**6
    with despite_damage():
        for block in source.blocks(max(start for start in starts if start.index <= last.index)):
            if times := block.times[max(0, last.index + 1 - block.first_index) :]:
                first = first or times[0]
                count += len(times)
                latest_ms = min(times[-1][0], now_ms) - (times[-1][1] - first[1]) * 999 // 1000
                ahead_ms = max(ahead_ms, first[0] - latest_ms)
    return count if ahead_ms > _SKEW_MS else 0


def sound_start(source: Source, starts: list[LogId]) -> tuple[LogId, PublishedSnapshot | None]:
    """Return the last log id in `starts` whose snapshot is not damaged, and that snapshot."""
    for start in reversed(starts):
        try:
            return start, source.snapshot(start)
        except SnapshotError as exc:
            if start == starts[0]:
                raise
            logger.warning("trying an older snapshot: %s", exc)
    raise StorageError(NO_START)


def _is_after(moment: Moment, last: LogPosition) -> bool:
    if moment.time_ms is None:
        return moment.index != last.index
    return moment.time_ms > max(last.time_ms, time.time_ns() // 10**6)


def _position(source: Source, starts: list[LogId], moment: Moment | None) -> LogPosition | None:
    """Return the log's last position at or before `moment`, which is a time or a log index.

    A `moment` of None stands for the end of the log. The result is None if the history begins after
    `moment`.
    """

    def has_passed(index: int, time_ms: int) -> bool:
        if moment is None:
            return False
        return time_ms > moment.time_ms if moment.time_ms is not None else index > moment.index  # type: ignore[operator]  # one is set

    skimming = offered(source, SupportsSkim) if moment is None else None
    read = source.blocks if skimming is None else skimming.skim

    for start in reversed(starts):
        latest = start.index, source.time_at(start)
        is_undated = moment and moment.time_ms is not None and start.index and not latest[1]
        if is_undated or has_passed(*latest):
            continue

        # Nothing after the wanted position is read, because that part of the log may be damaged.
        for block in () if moment and moment.index == start.index else read(start):
            if not has_passed(block.last_id.index, block.times[-1][0]):
                latest = block.last_id.index, block.times[-1][0]
                if moment and moment.index == latest[0]:
                    break
                continue
            for index, (time_ms, _) in enumerate(block.times, block.first_index):
                if has_passed(index, time_ms):
                    return LogPosition(*latest)
                latest = index, time_ms

        return LogPosition(*latest)

    return None


def position_at(source: Source, moment: Moment) -> LogPosition | None:
    """Return the last position at or before `moment`; None if the history begins after it."""
    with read_errors():
        return _position(source, source.starts(), moment)


def _blocks(source: Source, start: LogId, last: int) -> Iterator[EntryBlock]:
    if start.index == last:
        return
    with read_errors():
        yield from _up_to(source.blocks(start), last)


def _up_to(blocks: Iterator[EntryBlock], last: int) -> Iterator[EntryBlock]:
    for block in blocks:
        yield EntryBlock.of(block[: last + 1 - block.first_index])
        if block.last_id.index >= last:
            return
    raise PurgedError(f"the log ends before log index {last}")


@contextmanager
def read_errors() -> Iterator[None]:
    """Turn a `PurgedError` in the block into a `StorageError` that tells the user to try again.

    A running node may delete old log entries while another process reads the history.
    """
    try:
        yield
    except PurgedError as exc:
        raise StorageError(f"the history has changed while it was read ({exc}); try again") from exc


class InDirectory:
    """The history in a data directory with the log `embedded`, in use or not.

    Args:
        path: the directory.
        is_copied: whether to read every entry that the directory's next node would apply, and not
            only the entries that queries may already see.
    """

    def __init__(self, path: Path, *, is_copied: bool = False) -> None:
        self.path = path
        self._log = path / "log"
        self._is_copied = is_copied
        if not segment_paths(self._log):
            raise NoHistoryError(
                f"{path}: expected a backup, or a data directory with the log 'embedded'; for a "
                "node of a cluster, give its .toml file, its log's URL or its address"
            )
        self.format = stored_formats(path).get(path / "STATE", "")
        listed = SnapshotStore(path / "snapshots").list()
        self._snapshots = {snapshot.metadata.last_included: snapshot for snapshot in listed}

    def starts(self) -> list[LogId]:
        """Return the log ids at which a replay can start, oldest first; see `Source.starts`."""
        first = first_id(self._log).index
        return sorted(start for start in (LogId.ZERO, *self._snapshots) if start.index >= first)

    def time_at(self, start: LogId) -> int:
        """Read the time of the entry `start` from the log."""
        return time_at(self._log, start.index)

    def snapshot(self, start: LogId) -> PublishedSnapshot | None:
        """Verify and return the snapshot that ends at the log id `start`; None if there is none."""
        snapshot = self._snapshots.get(start)
        if snapshot is None:
            return None

        snapshot.verify()
        header = BackupHeader(elapsed_ms=elapsed_after(self.path, start))
        return attrs.evolve(snapshot, header=header)

    def blocks(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield the entries after the log id `start`; `is_copied` decides up to which entry."""
        return self._tail(start).read()

    def skim(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield the last entries of each file of the log, after the log id `start`."""
        return self._tail(start).skim()

    def _tail(self, start: LogId) -> Tail:
        return Tail(self._log, start) if self._is_copied else tail_of(self._log.parent, start)

    def options_at(self, index: int) -> NotedOptions:
        """Return the options that the directory has noted."""
        return options_in(self._log.parent)

    def follow(self, start: LogId) -> Iterator[EntryBlock | None]:
        """Yield the entries after the log id `start` for ever, and None whenever it has caught up.

        This never waits, so the caller has to pause after a None.
        """
        tail = tail_of(self._log.parent, start)
        directory = DataDirectory(self._log.parent)
        while True:
            directory.refuse_moved()
            if tail.has_news():
                yield from tail.read()
            yield None


class InBackup:
    """A `Source` for a backup file, which has one snapshot and no log entries."""

    def __init__(self, path: Path, scratch: Path) -> None:
        with open_backup(path) as stream:
            self._snapshot = unpack_backup(stream, scratch / "backup")
        self.format = self._snapshot.metadata.format

    def starts(self) -> list[LogId]:
        """Return a list with only the id of the backup's last entry."""
        return [self._snapshot.metadata.last_included]

    def time_at(self, start: LogId) -> int:
        """Return 0, because a backup does not record its time."""
        return 0

    def snapshot(self, start: LogId) -> PublishedSnapshot | None:
        """Return the backup's snapshot."""
        return self._snapshot

    def blocks(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield nothing, because a backup file has no log entries."""
        return iter(())

    def options_at(self, index: int) -> NotedOptions:
        """Return the options that the backup has noted."""
        return self._snapshot.header.options

    def retention(self) -> HistorySection:
        """Return the retention that the backup has noted."""
        return self._snapshot.header.retention
