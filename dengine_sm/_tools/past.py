"""Asks a custom machine about its past, for `query --at` and `history --replay`.

Only entries of the code's own version, or of one in its `same_commands_as`, are replayed. Each
answer since the snapshot is compared with the one that its caller got; see `history/testimony.py`.
Do not replace this by a restore and a temporary node: a restore drops a shared log's checksum that
spans its last entry.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import attrs

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.format_names import as_declared, is_older, other_machine, without_version
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import (
    OLDEST,
    LogPosition,
    LogRange,
    Source,
    despite_damage,
    first_format,
    range_of,
)
from dengine_sm._tools.history.testimony import Testimony
from dengine_sm._tools.past_steps import Answer, Backlog, Step, Stepper
from dengine_sm._tools.recover import scratch_for
from dengine_sm._tools.replay_loop import Applied, Beginning, OtherRules, Replay, replay_from
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, QueryError
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._version_entries import change_in
from dengine_sm.node._reads.reads import answer_of
from dengine_sm.node._state.noted_options import require_options_to_replay
from dengine_sm.node._versions.versions import Versions
from dengine_sm.plugins._loader.source import MachineSource

Report = Callable[[int], object]
"""A progress callback, which gets the size of the commands that were replayed."""

_STEPS_AT_ONCE = 128
"""How many entries are applied between two looks at their steps, at most."""
_LATER_ENTRIES = 10_000
"""How far beyond the wanted entries a replay looks for a value that tests their state."""
_NEXT_ENTRIES = 100
"""How far it goes in any case, because a value that agrees may be a constant."""
_CHECKSUM_MS = 3000
"""How far beyond them a shared log is replayed, because a checksum may span both."""
_VOTE_MS = 60_000
"""How far beyond them a shared log is read for their checksums, and for the votes of hosts."""


@attrs.frozen
class Findings:
    """How far the recorded answers bear out a replay; the counts end at its last wanted entry."""

    replayed: int
    compared: int
    """The number of replayed commands whose value or rejection was compared."""
    last_value: int
    """The log index of the last compared value, or else that of the snapshot."""
    may_have_deadlines: bool
    """Whether a machine with deadlines has applied any entry."""
    difference: Told | None
    """The first answers that differ. They follow the wanted entries if no value lies in between."""
    later_difference: Told | None
    """Answers that differ only after a value has agreed with the last wanted state."""
    objection: Testimony | None
    """A differing checksum that may not be what callers have got, or that has lost a vote."""
    next_snapshot: int
    """The log index of the first snapshot after `difference`, if the code can use it; else 0."""
    failure: str
    """A description of the exception that the code has raised at a wanted entry, if any."""
    other_rules: OtherRules | None
    """The wanted entry at which the replay has ended, because the code lacks its rules."""


class OtherRulesError(ConfigError):
    """The code lacks the rules of the entries that lead to a wanted state."""

    def __init__(self, entry: OtherRules, own: str, alternative: str = "") -> None:
        text = (
            f"the entry at log index {entry.log_index} was written under {entry.version!r}, whose "
            f"rules {own!r} does not have; use the code of that version"
        )
        super().__init__(f"{text}, or {alternative}" if alternative else text)


class Past:
    """The retained history of a custom machine, and code with which to replay it.

    No method may be called in a running event loop.
    """

    def __init__(self, history: Source, source: MachineSource) -> None:
        self._history = history
        self._source = source
        self._versions = Versions(source.sample(), None)
        self.own_version = self._versions.own

    # Choosing the entries

    def range_at(self, moment: Moment) -> LogRange:
        """Return the entries that lead to the state at a moment, from the last snapshot before it.

        Raises:
            ConfigError: the history lacks that moment, or the code lacks the rules of its entries.
        """
        log_range = range_of(self._history, None, moment)
        self._require_rules(log_range, self._later_moment)
        return log_range

    def range_between(self, since: Moment | None, until: Moment | None) -> LogRange:
        """Return the entries after `since` up to `until`, and raise as `range_at` does.

        Without `since`, they begin at the first snapshot that the code can use. In any case, they
        begin at a converted snapshot instead of converting its predecessor again.
        """
        log_range = range_of(self._history, since or OLDEST, until)
        if since is None and self._other_rules(log_range) is not None:
            usable = self._first_usable()
            if usable is not None and usable.index < log_range.last.index:
                log_range = range_of(self._history, Moment(usable.index), until)

        self._require_rules(log_range, self._later_beginning)

        if log_range.snapshot and as_declared(log_range.format) not in self._versions.alike:
            converted = self._first_start_from(log_range.snapshot_index + 1)
            if converted is not None and converted.index <= log_range.last.index:
                log_range = range_of(self._history, Moment(converted.index), until)
                self._require_rules(log_range, self._later_beginning)
        return log_range

    def _later_moment(self, usable: LogId, log_range: LogRange) -> str:
        # The snapshot of an earlier version is usable only from the version entry on.
        is_alike = self._version_at(usable) in self._versions.alike
        return f"a moment from log index {usable.index + (0 if is_alike else 1)} on"

    def _later_beginning(self, usable: LogId, log_range: LogRange) -> str:
        return f"--since {usable.index + 1}" if usable.index < log_range.last.index else ""

    def _require_rules(self, log_range: LogRange, advise: Callable[[LogId, LogRange], str]) -> None:
        """Refuse a range before its snapshot is loaded; `advise` gets a later, usable snapshot."""
        entry = self._other_rules(log_range)
        if entry is None:
            return

        own = self._versions.own
        has_same_name = without_version(entry.version) == without_version(own)
        if not (has_same_name or entry.version in self._versions.listed):
            raise ConfigError(other_machine("the data", entry.version, self._source.name, own))

        usable = self._first_usable()
        is_later = usable is not None and usable.index > log_range.snapshot_index
        advice = advise(usable, log_range) if usable and is_later else ""
        raise OtherRulesError(entry, own, advice)

    def _other_rules(self, log_range: LogRange) -> OtherRules | None:
        """Return the first entry of a range, if the code cannot begin there."""
        start = _start_of(log_range)
        version = as_declared(log_range.format)
        if start.index == log_range.last.index:
            entry = OtherRules(start.index, version)
        else:
            entry = OtherRules(start.index + 1, self._version_after(start, version))
        return None if entry.version in self._versions.alike else entry

    def _version_after(self, start: LogId, version: str) -> str:
        """Return the version of the entry after a snapshot, or else the snapshot's own version.

        The latter is the result if the code cannot load the snapshot.
        """
        if start.index and version not in self._versions.listed:
            return version

        block = next(self._history.blocks(start), None)
        change = None if block is None else change_in(block.payloads[0])
        return change.new if change is not None and change.leaves(version) else version

    def _version_at(self, start: LogId) -> str:
        snapshot = self._history.snapshot(start)
        return as_declared(snapshot.metadata.format if snapshot else first_format(self._history))

    def _first_start_from(self, index: int) -> LogId | None:
        return next((start for start in self._history.starts() if start.index >= index), None)

    def _first_usable(self) -> LogId | None:
        """Return the oldest snapshot after which the code has the rules of the next entry."""
        versions = self._versions
        found: dict[LogId, str] = {}

        def is_late_enough(start: LogId) -> bool:
            found[start] = self._version_after(start, self._version_at(start))
            return found[start] in versions.alike or is_older(versions.own, found[start])

        # Versions only rise, so a binary search finds it. That saves a shared log's downloads.
        starts = self._history.starts()
        position = bisect_left(starts, True, key=is_late_enough)
        is_found = position < len(starts) and found[starts[position]] in versions.alike
        return starts[position] if is_found else None

    # Replaying them

    @contextmanager
    def _replay(self, log_range: LogRange) -> Iterator[tuple[Replay, _Entries, Path]]:
        """Yield a replay at the snapshot of a range, its entries, and a temporary directory."""
        source = self._source
        require_options_to_replay(source, log_range.read_options())

        version = as_declared(log_range.format)
        beginning = Beginning(self._history, _start_of(log_range), log_range.snapshot, version)
        with (
            scratch_for(source) as scratch,
            replay_from(beginning, source, Moment(0), scratch / "replay") as replay,
        ):
            replay.needs_rules = True
            replay.answers.rely_on(self._testimonies(beginning, log_range.last))
            entries = _Entries(replay, beginning, partial(self._reloads, beginning), scratch)
            yield replay, entries, scratch

    def _reloads(self, beginning: Beginning) -> list[LogId]:
        """Return the last snapshot of each earlier version, and the first of its successor."""
        starts = [start for start in self._history.starts() if start > beginning.log_id]
        version = beginning.version
        reloads: list[LogId] = []

        def has_left(version: str, start: LogId) -> bool:
            return self._version_at(start) != version

        with despite_damage():  # without a snapshot, the answers still test the carried state
            while starts and version != self._versions.own:
                count = bisect_left(starts, True, key=partial(has_left, version))
                reloads += starts[:count][-1:]
                if count == len(starts):
                    break

                first, *starts = starts[count:]
                if (version := self._version_at(first)) not in self._versions.alike:
                    break
                reloads.append(first)
        return reloads

    def _testimonies(self, beginning: Beginning, last: LogPosition) -> list[Testimony]:
        if not isinstance(self._history, OnServers) or last.index == beginning.log_id.index:
            return []
        end = LogPosition(last.index + _LATER_ENTRIES, last.time_ms + _VOTE_MS)
        return self._history.testimonies(beginning.log_id, end)

    def ask(
        self, log_range: LogRange, query: bytes, report: Report
    ) -> tuple[bytes | None, Findings]:
        """Return a query's answer at the end of a range; None if the findings stand against it.

        Raises:
            QueryError: the machine refuses the query, although nothing stands against its state.
        """
        with self._replay(log_range) as (replay, entries, _):
            for applied in replay.run(entries.until(log_range.last.index)):
                report(_size_of(applied))

            answer = None
            refusal = None
            if not replay.has_ended:
                try:
                    answer = answer_of(query, Capabilities.of(replay.machine, replay.name))
                except QueryError as exc:
                    refusal = exc
            findings = self._conclude(replay, entries, log_range)

        if findings.difference is not None:
            return None, findings
        if refusal is not None:
            raise refusal
        return answer, findings

    def trace(
        self,
        log_range: LogRange,
        query: bytes | None,
        on_step: Callable[[Step, bool], None],
        report: Report,
    ) -> tuple[Answer, Findings]:
        """Pass on the steps of a range; return the query's answer after them, and the findings.

        `on_step` also gets whether the recorded answers confirm the outcome and the value of the
        step's command. It gets no step from the first difference on. With a `query`, it gets only
        the steps that change its answer.
        """
        with self._replay(log_range) as (replay, entries, scratch):
            answers = replay.answers

            def pass_on(steps: Iterable[Step]) -> None:
                for step in steps:
                    if answers.precedes_difference(step.log_index):
                        on_step(step, answers.confirms(step.log_index))

            for applied in replay.run(entries.until(log_range.first.index)):
                report(_size_of(applied))
            if replay.has_ended:
                return b"", self._conclude(replay, entries, log_range)

            stepper = Stepper(Capabilities.of(replay.machine, replay.name), query)
            backlog = Backlog(scratch / "backlog")
            blocks = _in_pieces(entries.until(log_range.last.index, stepper.ask_again))
            for applied in replay.run(blocks, stepper.apply):
                report(_size_of(applied))
                if answers.has_ranges:  # any later record may still dispute these answers
                    backlog.add([*stepper.steps_of(applied)])
                else:
                    pass_on(stepper.steps_of(applied))
                if answers.difference is not None:
                    break

            findings = self._conclude(replay, entries, log_range)
            pass_on(backlog)
            return stepper.answer, findings

    def _conclude(self, replay: Replay, entries: _Entries, log_range: LogRange) -> Findings:
        """Compare what follows the wanted entries and bears on them, and return the findings."""
        answers = replay.answers
        last = log_range.last.index
        has_entries = last > log_range.snapshot_index

        # These are read first, because it is no fault if a later entry cannot be applied.
        replayed = answers.replayed
        failure = replay.failure
        other_rules = replay.other_rules
        if has_entries and answers.difference is None:
            with despite_damage():
                _look_ahead(replay, entries, log_range)

        difference = answers.difference
        later_difference = None
        if difference and difference.first > last and answers.confirms_value_since(last):
            difference, later_difference = None, difference

        has_deadlines = Capabilities.of(replay.machine, replay.name).next_deadline is not None
        return Findings(
            replayed=replayed,
            compared=answers.count_compared(last),
            last_value=answers.last_value(last),
            may_have_deadlines=has_deadlines and has_entries,
            difference=difference,
            later_difference=later_difference,
            objection=answers.objection(),
            next_snapshot=0 if difference is None else self._usable_from(difference.last),
            failure=failure,
            other_rules=other_rules,
        )

    def _usable_from(self, index: int) -> int:
        """Return the index of the first snapshot from `index` on, if the code can go on there."""
        alike = self._versions.alike
        with despite_damage():
            if (start := self._first_start_from(index)) is not None:
                version = self._version_at(start)
                if version in alike and self._version_after(start, version) in alike:
                    return start.index
        return 0


class _Entries:
    """The entries of a replay, which loads the snapshots around a change of version as hosts do.

    A host rebuilds its state from the last snapshot of the old version, and then adopts the common
    state. Both may differ from a state that the same code has carried through all earlier entries.

    Args:
        replay: is at `beginning`.
        beginning: the history, and the first state.
        find_reloads: returns these snapshots. It may download some, so it is called late.
        scratch: a directory for their copies.
    """

    def __init__(
        self,
        replay: Replay,
        beginning: Beginning,
        find_reloads: Callable[[], list[LogId]],
        scratch: Path,
    ) -> None:
        self._replay = replay
        self._history = beginning.history
        self._find_reloads = find_reloads
        self._scratch = scratch
        self._reloads: list[LogId] | None = None

        later = (start.index for start in self._history.starts() if start > beginning.log_id)
        self._next_snapshot = next(later, sys.maxsize)

    def until(
        self, last: int, on_reload: Callable[[], object] = lambda: None
    ) -> Iterator[EntryBlock]:
        """Yield the unread entries up to a log index; apply each block before the next."""
        for block in self._replay.blocks_until(last):
            rest = block
            while (count := self._count_before_reload(rest)) < len(rest):
                if count:
                    yield EntryBlock.of(rest[:count])
                    rest = EntryBlock.of(rest[count:])
                self._reload()
                on_reload()
            yield rest

    def until_reload(self) -> Iterator[EntryBlock]:
        """Yield the unread entries that can still test the present state."""
        for block in self._replay.blocks_until(sys.maxsize):
            if (count := self._count_before_reload(block)) < len(block):
                if count:
                    yield EntryBlock.of(block[:count])
                return
            yield block

    def _count_before_reload(self, block: EntryBlock) -> int:
        if self._reloads is None and block.last_id.index > self._next_snapshot:
            self._reloads = self._find_reloads()
        return self._reloads[0].index + 1 - block.first_index if self._reloads else len(block)

    def _reload(self) -> None:
        assert self._reloads
        start = self._reloads.pop(0)
        snapshot = self._history.snapshot(start)
        assert snapshot is not None
        self._replay.install(snapshot, self._scratch / f"snapshot-{start.index}")


def _look_ahead(replay: Replay, entries: _Entries, log_range: LogRange) -> None:
    """Go on after a range, until a value has tested its last state, and its checksums are whole.

    Only such a value can reveal an edited `on_deadline`, or a command without an answer.
    """
    answers = replay.answers
    last = log_range.last

    def wants_value(index: int) -> bool:
        is_open = not (replay.has_ended or answers.confirms_value_since(last.index))
        return is_open and index <= last.index + _LATER_ENTRIES

    for block in entries.until_reload():
        later_ms = block.times[0][0] - last.time_ms
        may_share_checksum = answers.has_ranges and later_ms <= _CHECKSUM_MS
        is_next = block.first_index <= last.index + _NEXT_ENTRIES
        is_wanted = is_next or may_share_checksum or wants_value(block.first_index)
        if answers.difference or not is_wanted:
            return

        for _ in replay.run([block]):
            pass


def _start_of(log_range: LogRange) -> LogId:
    snapshot = log_range.snapshot
    return LogId.ZERO if snapshot is None else snapshot.metadata.last_included


def _size_of(applied: Applied) -> int:
    return sum(map(len, applied.stored.payloads))


def _in_pieces(blocks: Iterable[EntryBlock]) -> Iterator[EntryBlock]:
    for block in blocks:
        for start in range(0, len(block), _STEPS_AT_ONCE):
            yield EntryBlock.of(block[start : start + _STEPS_AT_ONCE])
