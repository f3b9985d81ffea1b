"""Replays the retained log with a custom machine's code, and compares the recorded answers.

A shared log has checksums of the answers that its hosts have reported, each for about a second of
commands. A data directory has a note with the checksum of the answer for each of its latest
entries. The replay changes neither the log nor the directory.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import chain
from pathlib import Path

import attrs

from dengine_sm._admin.recover import scratch_for
from dengine_sm._base.format_names import as_declared, other_machine, without_version
from dengine_sm._base.library_errors import is_error
from dengine_sm._base.points_in_time import Moment
from dengine_sm._base.short_traceback import one_line
from dengine_sm._base.source_lines import raised_at
from dengine_sm._capabilities import Capabilities
from dengine_sm._history.shared_log import OnServers, on_servers
from dengine_sm._history.source import NO_START, InDirectory, first_format, read_errors
from dengine_sm._loader.source import MachineSource, install_into
from dengine_sm._traits import traits_of
from dengine_sm.config import NodeConfig
from dengine_sm.contract import ApplyResult, LogId, StateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, SnapshotError, StorageError
from dengine_sm.files import make_directory, storage_errors
from dengine_sm.log._answer_comparison import (
    NO_COMMAND,
    NO_VALUE,
    REJECTED,
    AnswerComparison,
    Told,
    checksums_of,
)
from dengine_sm.log._version_entries import split_by_version
from dengine_sm.node._state.failed_command import FailedCommand
from dengine_sm.node._state.session_table import SessionTable
from dengine_sm.node._versions.replayed_answers import ANSWERS, StoredNotes, is_same_answer
from dengine_sm.node._versions.versions import Versions
from dengine_sm.snapshots import PublishedSnapshot, sessions_in

_NOTHING, _REJECTION, _VALUE = range(3)


@attrs.define
class Replayed:
    """The result of replaying a log with new code, and comparing its answers with recorded ones.

    The counts leave out the commands before the `since` argument of `replay_answers`.
    """

    replayed: int = 0
    without_value: int = 0
    """The number of replayed commands that succeeded without returning a value. Comparing their
    answers cannot reveal that the code now behaves differently.
    """
    compared: int = 0
    """The number of replayed commands whose value or rejection was compared with a recorded answer.
    """
    has_compared_value: bool = False
    """Whether at least one compared answer was a value, and not a rejection. If only rejections
    were compared, the replay says little about whether the code behaves as before.
    """
    difference: Told | None = None
    """The first range of log entries whose recorded answers differ from the replayed answers, or
    None. Its `node` is the node that recorded the answers; it is empty for a log in a directory.
    """
    next_snapshot: int = 0
    """The index of the first retained snapshot after `difference`; 0 if there is none."""
    failure: str = ""
    """A description of the exception with which the machine's code has ended the replay, if any."""
    other_version: str = ""
    """The machine's version that wrote the data, if the tested code cannot replay that version's
    commands. Nothing was replayed in that case. Otherwise it is empty.
    """


def replay_answers(
    where: Path | NodeConfig,
    source: MachineSource,
    since: Moment | None,
    report: Callable[[int], object],
) -> Replayed:
    """Replay the retained log in a temporary directory, and compare the answers.

    This must not be called in a running event loop.

    Args:
        where: a data directory, in use or not, or the configuration of a shared log.
        source: constructs the machine whose code is tested.
        since: the first command to compare. The replay begins at the last snapshot up to that
            point, or at a later snapshot if the code cannot replay the earlier commands.
        report: gets the size of the commands that were replayed.

    Raises:
        ConfigError: the code is no custom state machine, or not the one of this data.
        StorageError, SnapshotError, CommitLogError: the history cannot be read or loaded.
    """
    sample = source.sample()
    if not traits_of(sample).is_versioned_by_node:
        raise ConfigError(
            f"--replay: {source.name!r} is no custom state machine, so edited code cannot change "
            "what its log means; to check the deploy of a Machine, use 'dengine-sm plan'"
        )

    if source.is_one_instance or source.shares_state:
        raise ConfigError(
            f"--replay: two instances of {source.name!r} share their state, so a replay could "
            "change that of the service; keep it in the instance, or in its directory"
        )

    versions = Versions(sample, None)
    with scratch_for(source) as scratch, read_errors():
        if isinstance(where, Path):
            with storage_errors(where / ANSWERS, "read"):
                notes = StoredNotes(where, versions.alike)
            return _Replay(InDirectory(where), notes, source, versions, since).run(scratch, report)
        with on_servers(where, scratch, only_reads=True) as log:
            return _Replay(log, None, source, versions, since).run(scratch, report)


class _Replay:
    def __init__(
        self,
        history: InDirectory | OnServers,
        notes: StoredNotes | None,
        source: MachineSource,
        versions: Versions,
        since: Moment | None,
    ) -> None:
        self._history = history
        self._notes = notes
        self._source = source
        self._versions = versions
        self._since = since or Moment(0)
        self._found = Replayed()
        self._snapshot_at = cache(history.snapshot)
        self._first_format = cache(partial(first_format, history))
        """A function that returns the machine's format at the log's first entry.

        Its result is cached, because finding the format may read the whole log.
        """
        self._may_omit = Capabilities.of(source.sample(), source.name).limit_answers is not None
        self._comparison = AnswerComparison(not self._may_omit, self._note_range)
        self._skipped_to = 0
        """The log index of the last entry before `since`; later entries are compared."""
        self._compared = bytearray()
        """One byte for each log entry from `since` on. It says which kind of answer was compared
        for that entry: `_VALUE`, `_REJECTION` or `_NOTHING`.

        A counter would not do, because several hosts may have reported the same entry.
        """

    def run(self, scratch: Path, report: Callable[[int], object]) -> Replayed:
        outcome = self._found
        starts = self._history.starts()
        if (start := self._first_start(starts)) is None:
            return outcome

        snapshot = self._snapshot_at(start)
        self._skipped_to = start.index
        self._versions.begin(self._format_at(start))
        sessions = SessionTable(sessions_in(snapshot.directory) if snapshot else b"")
        with (
            asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner,
            _started(self._source, scratch / "state") as machine,
        ):
            if snapshot is not None:
                runner.run(_load(machine, self._source.name, snapshot, scratch / "snapshot"))

            # The log is read outside the event loop, because a shared log runs its own.
            parts = chain.from_iterable(map(split_by_version, self._blocks(start)))
            for block, unescaped, change in parts:
                self._versions.admit(unescaped, change)
                entries, _ = sessions.admit(block, unescaped)
                try:
                    self._compare(entries, runner.run(machine.apply_chunk(entries)))
                except BaseException as exc:
                    if not is_error(exc):
                        raise
                    summary = FailedCommand.of(self._source.name, machine, entries, exc).summary
                    outcome.failure = f"{summary}: {one_line(exc)}"
                    break

                report(sum(map(len, block.payloads)))

        outcome.compared = len(self._compared) - self._compared.count(_NOTHING)
        outcome.has_compared_value = _VALUE in self._compared
        if (difference := outcome.difference) is not None:
            outcome.next_snapshot = next(
                (log_id.index for log_id in starts if log_id.index >= difference.last), 0
            )
        return outcome

    def _first_start(self, starts: list[LogId]) -> LogId | None:
        """Return the log id of the snapshot at which the replay begins, or `ZERO` for none.

        The result is None if even the newest snapshot was written by a version of the machine whose
        commands the tested code cannot replay. That version is then noted in `other_version`.
        """
        if not starts:
            raise StorageError(NO_START)

        if not self._has_own_commands(starts[-1]):
            newest = as_declared(self._format_at(starts[-1]))
            own_format = self._versions.own
            has_same_name = without_version(newest) == without_version(own_format)
            if not (has_same_name or newest in self._versions.readable):
                raise ConfigError(other_machine("the data", newest, self._source.name, own_format))
            self._found.other_version = newest
            return None

        if (time_ms := self._since.time_ms) is None:
            count = bisect_right(starts, self._since.index or 0, key=lambda start: start.index)
        else:
            count = bisect_right(starts, time_ms, key=self._history.time_at)

        # Versions only rise, so the snapshots that the code can replay from are the newest ones,
        # and a binary search finds the first. That saves downloads, because a shared log has to
        # download a snapshot to tell its format.
        return starts[bisect_left(starts, True, max(0, count - 1), key=self._has_own_commands)]

    def _format_at(self, start: LogId) -> str:
        snapshot = self._snapshot_at(start)
        return snapshot.metadata.format if snapshot else self._first_format()

    def _has_own_commands(self, start: LogId) -> bool:
        return as_declared(self._format_at(start)) in self._versions.alike

    def _blocks(self, start: LogId) -> Iterator[EntryBlock]:
        if isinstance(self._history, OnServers):
            return self._history.blocks(start, self._comparison.hear)
        return self._history.blocks(start)

    def _compare(self, entries: EntryBlock, results: Sequence[ApplyResult]) -> None:
        outcome = self._found
        since = self._since
        answers = checksums_of(results)
        indexes = range(entries.first_index, entries.last_id.index + 1)
        is_own_format = entries.format == self._versions.own

        for index, times, command, answer in zip(
            indexes, entries.times, entries.payloads, answers, strict=True
        ):
            if index < (since.index or 0) or times[0] < (since.time_ms or 0):
                self._skipped_to = index
                continue

            self._compared.append(_NOTHING)
            if not command:
                continue

            outcome.replayed += 1
            if answer == NO_VALUE or (self._may_omit and self._notes is None):
                outcome.without_value += 1

            recorded_answer = (
                self._notes.answer_to(index, times, command)
                if self._notes and is_own_format
                else None
            )
            if recorded_answer is not None:
                self._compared[-1] = min(_kind_of(answer), _kind_of(recorded_answer))
                if not is_same_answer(answer, recorded_answer, self._may_omit):
                    outcome.difference = outcome.difference or Told(
                        index, index, recorded_answer, True, ""
                    )

        if is_own_format and self._notes is None:
            self._comparison.add(entries.first_index, entries.payloads, answers)

    def _note_range(self, told: Told, is_equal: bool) -> None:
        if told.first <= self._skipped_to:
            return
        answers = self._comparison.checksums(told.first, told.last)
        for offset, answer in enumerate(answers, told.first - self._skipped_to - 1):
            self._compared[offset] = _kind_of(answer)
        if not is_equal:
            self._found.difference = min(self._found.difference or told, told)


def _kind_of(checksum: int) -> int:
    """Return `_VALUE` or `_REJECTION`, whichever the answer with this checksum was.

    The result is `_NOTHING` for an entry without a command, or an answer without a value.
    """
    return {NO_COMMAND: _NOTHING, NO_VALUE: _NOTHING, REJECTED: _REJECTION}.get(checksum, _VALUE)


@contextmanager
def _started(source: MachineSource, directory: Path) -> Iterator[StateMachine]:
    make_directory(directory)
    source.claim(directory)
    machine = source.for_node(directory)
    machine.start()
    try:
        yield machine
    finally:
        with suppress(Exception):  # the machine's directory is deleted next
            machine.stop()


async def _load(machine: StateMachine, name: str, snapshot: PublishedSnapshot, copy: Path) -> None:
    """Install a copy of a snapshot, because a machine may add or change files, as SQLite does."""
    make_directory(copy)
    snapshot.copy_to(copy)
    try:
        await install_into(machine, snapshot.metadata, copy)
    except Exception as exc:
        # The scratch path is cut from the message. A word in that path could be mistaken for the
        # name of a secret, and the masking of secrets would then hide the text after it.
        cause = f"{one_line(exc, without=f'{copy.parent}/')}{raised_at(exc.__cause__ or exc)}"
        last = snapshot.metadata.last_included
        raise SnapshotError(f"{name!r} cannot install the snapshot at {last}: {cause}") from exc
