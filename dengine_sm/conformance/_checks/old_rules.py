"""Tests that new code can serve beside a version that `same_commands_as` lists (SNAP-2).

Until the *switch*, `Entry.format` names the old version, and the new code must give the old code's
results. A new host gets its state by one of three *routes*: it replays the log, loads an old
snapshot, or opens the old state on disk. Hosts take these routes at different log indexes, so all
routes must give one state, before and after the switch.

A query may change with the code, so a state is never judged by the old code's reads alone. A load
shows the old code's state through the new reads, and a replay shows the new code's state.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

import attrs

from dengine_sm._adapters.simple.adapter import alarm_of
from dengine_sm.conformance._checks.conversions import (
    OldSnapshot,
    Stage,
    first_difference,
    load_elsewhere,
    name_of_load,
    observe,
    shown_result,
    without_reasons,
)
from dengine_sm.conformance._commands.times import DAY_MS, shown_duration
from dengine_sm.conformance._harness.findings import Finding, differ, shown_apart
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.earlier_code import EarlierCode, under_format
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.source import source_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import QueryError, StorageError

_REPLAY = "a replay"
_LOAD = "a load"
_ON_DISK = "a start on the old state"
_WAIT_MS = 366 * DAY_MS


@attrs.frozen
class _OldRun:
    """What the earlier version has answered and stored in one history."""

    results: Sequence[ApplyResult]
    """The results of the entries before the snapshot."""
    snapshot: OldSnapshot
    home: Path
    """The machine's directory, as it was at the snapshot."""
    stages: Sequence[Stage]
    """The answers from the snapshot on."""


@attrs.frozen
class _NewRun:
    """What the new code has answered from the old snapshot's log index on, after one route."""

    stages: Sequence[Stage]
    checksum: bytes | None
    """The checksum of a snapshot at the end, if the machine's snapshots are reproducible."""


def commands_that_stop(trial: Trial, earlier: EarlierCode) -> set[bytes]:
    """Return the kinds of command at which the old code raises, and warn of them.

    A history with such a command has no old answers to compare with.
    """
    stopping: set[bytes] = set()
    for kind in trial.kinds:
        with Case(trial, at_once(kind[:1])) as case, closing(earlier.open(trial)) as old:
            old.apply(under_format(earlier.format, case.log))

        if case.findings:
            stopping.update(kind)
            trial.warn(
                f"{earlier.format!r} raises at {trial.describe(kind[0])}, which stops its hosts",
                "send no such command until `dengine-sm status` shows the new version for the log",
            )
    return stopping


def _after_deadlines(last: Entry, log: Sequence[Entry]) -> list[Entry]:
    """Return an empty entry long after `last`, and the commands of `log` again at that time.

    Their answers show whether both versions have done the same at their deadlines.
    """
    time_ms = last.time_ms + _WAIT_MS
    elapsed_ms = last.elapsed_ms + _WAIT_MS
    commands = [b"", *(entry.data for entry in log)]
    return [
        Entry(index, last.term, time_ms, elapsed_ms, command)
        for index, command in enumerate(commands, last.index + 1)
    ]


class Upgrade:
    """Runs one history on the old code, and on the new code by each route.

    The first half of the case's log precedes the old snapshot. The second half follows it twice:
    under the old format, and again after the switch.
    """

    def __init__(self, case: Case, earlier: EarlierCode) -> None:
        self._case = case
        self._trial = case.trial
        self._earlier = earlier
        self._format = earlier.format
        self._while_old = f"while entry.format is {earlier.format!r}"

        count = case.ends[max(case.half, 1)]
        self._before = under_format(self._format, case.log[:count])
        # The empty entry keeps the chunk from being empty, if shrinking has removed its commands.
        empty = attrs.evolve(case.log[-1], index=len(case.log) + 1, data=b"")
        later = [*case.log[count:], empty]
        self._waits_until = 0
        """The log index of the entry that lets all deadlines come under the old format, if any."""
        if alarm_of(self._trial.unstarted) is not None:
            self._waits_until = empty.index + 1
            later += _after_deadlines(empty, case.log)
        self._after = under_format(self._format, later)

        last = self._after[-1]
        times = [(last.time_ms, last.elapsed_ms)] * len(later)
        commands = [entry.data for entry in later]
        self._switched = EntryBlock(last.index + 1, last.term, times, commands)
        self._switched.format = self._trial.unstarted.snapshot_format
        self._later = self._after, self._switched

    def compare(self, *, loads_elsewhere: bool) -> OldSnapshot | None:
        """Note the first mistake as a finding of the case, and return the old snapshot.

        Return None if the old code is no reference for this history. Other processes load the
        snapshot only with `loads_elsewhere`, or to find the cause of a difference.
        """
        old = self._run_old()
        if old is None:
            return None

        if finding := self._first_mistake(old, loads_elsewhere):
            if self._loses_its_own_state(old):
                return None
            self._case.findings.append(attrs.evolve(finding, history=self._history()))
        return old.snapshot

    def _run_old(self) -> _OldRun | None:
        """Run the old code; return None if it raises."""
        trial = self._trial
        home = trial.directory()
        files = trial.directory() / "snapshot"
        try:
            with closing(self._earlier.open(trial, home)) as old:
                results = without_reasons(old.apply(self._before))
                snapshot = OldSnapshot(old.snapshot(files), files)
            with closing(self._earlier.open(trial)) as old:
                old.install(snapshot.metadata, files)
                stages = observe(old, [self._after])
        except Exception:  # no fault of the new version
            return None

        return _OldRun(results, snapshot, home, stages)

    def _loses_its_own_state(self, old: _OldRun) -> bool:
        """Tell whether the old code's snapshot lacks a part of its state."""
        with closing(self._earlier.open(self._trial)) as replayer:
            replayer.apply(self._before)
            stages = observe(replayer, [self._after])
        return first_difference(self._trial, [self._after], old.stages, stages) is not None

    def _first_mistake(self, old: _OldRun, loads_elsewhere: bool) -> Finding | None:
        replayer = self._open(_REPLAY)
        results = without_reasons(replayer.apply(self._before))
        if finding := self._changed_result(self._before, old.results, results):
            return finding

        replayed = self._go_on(replayer)
        old_results = old.stages[1].results
        if finding := self._changed_result(self._after, old_results, replayed.stages[1].results):
            return finding

        loader = self._open(_LOAD)
        loader.install(old.snapshot.metadata, old.snapshot.directory)
        last_id = self._before.last_id
        self._case.expect("last_applied() after an upgrade", last_id, loader.last_applied())
        loaded = self._go_on(loader)

        load = name_of_load(loader)
        finding = self._other_state(old, replayed, loaded, _LOAD, load)
        if finding or loads_elsewhere:
            cause = load_elsewhere(self._case, old.snapshot, self._later, loaded.stages, load)
            finding = cause or finding

        if not finding and (opened := self._start_on(old.home)):
            finding = self._other_state(old, replayed, opened, _ON_DISK, "start")
        if not finding:
            self._warn_of_changed_reads(old, replayed)
        return finding

    def _open(self, route: str, directory: Path | None = None) -> Driver:
        self._case.history = [f"the new code takes over from {self._format!r} by {route}"]
        return self._case.open(directory)

    def _start_on(self, home: Path) -> _NewRun | None:
        """Start the new code on the old directory; return None if a node would not reuse it."""
        if not self._trial.subject.is_durable:
            return None

        with suppress(StorageError):  # the node rebuilds a state that does not open
            driver = self._open(_ON_DISK, home)
            if driver.last_applied() == self._before.last_id:
                return self._go_on(driver)
        return None

    def _go_on(self, driver: Driver) -> _NewRun:
        stages = observe(driver, self._later)
        if not getattr(driver.machine, "has_reproducible_snapshots", False):
            return _NewRun(stages, None)

        metadata, _ = self._case.snapshot(driver)
        return _NewRun(stages, metadata.checksum)

    def _changed_result(
        self, chunk: EntryBlock, old: Sequence[ApplyResult], new: Sequence[ApplyResult]
    ) -> Finding | None:
        """Return a finding for the first entry that the new code has answered otherwise."""
        for entry, expected, observed in zip(chunk, old, new, strict=True):
            if expected == observed:
                continue

            if observed.succeeded and not expected.succeeded:
                cause = f"the new code accepts a command that {self._format!r} rejects"
                edit = f"reject a new command, and keep each old rule, {self._while_old}"
            elif expected.succeeded and not observed.succeeded:
                cause = f"the new code rejects a command that {self._format!r} accepts"
                edit = f"keep each old rule {self._while_old}"
            else:
                cause = f"the new code gives another answer than {self._format!r}"
                edit = f"keep each old rule and answer {self._while_old}"

            texts = (shown_result(self._trial, entry.data, one) for one in (expected, observed))
            what = f"{cause}, although same_commands_as lists that version; {edit}"
            return self._in_apply(Finding(what, *shown_apart(*texts)))
        return None

    def _other_state(
        self, old: _OldRun, replayed: _NewRun, taken_over: _NewRun, route: str, method: str
    ) -> Finding | None:
        """Return a finding if a route has given another state than the replay.

        `method` is the author's method that has converted the old state on that route.
        """
        difference = first_difference(self._trial, self._later, replayed.stages, taken_over.stages)
        if difference is None and replayed.checksum != taken_over.checksum:
            difference = "the next snapshot has one checksum", "it has another checksum"
        if difference is None:
            return None

        texts = f"after {_REPLAY}, {difference[0]}", f"after {route}, {difference[1]}"
        edit_apply = f"keep each old rule, and record nothing new, {self._while_old}"
        edit_load = f"let {method} change only the representation"

        # A read that has not changed with the code shows which of the two states is wrong.
        due, by_replay, by_route = (run.stages[0].state for run in (old, replayed, taken_over))
        names = [name for name in due if differ(by_replay[name], by_route[name])]
        is_replay_right = any(not differ(due[name], by_replay[name]) for name in names)
        is_route_right = any(not differ(due[name], by_route[name]) for name in names)
        if is_route_right and not is_replay_right:
            cause = f"a command changes the state otherwise than in {self._format!r}"
            edit = f"{edit_apply}. If only the representation is new, let {method} convert to it"
            return self._in_apply(Finding(f"{cause}; {edit}", texts[1], texts[0]))

        if is_replay_right and not is_route_right:
            return Finding(f"{method} changes the state of {self._format!r}; {edit_load}", *texts)

        cause = f"{route} and {_REPLAY} of {self._format!r} give different states"
        return Finding(f"{cause}; {edit_load}, and {edit_apply}", *texts)

    def _in_apply(self, finding: Finding) -> Finding:
        source = source_of(finding, "APPLY-1", self._trial.unstarted)
        return attrs.evolve(finding, source=source)

    def _warn_of_changed_reads(self, old: _OldRun, replayed: _NewRun) -> None:
        """Warn of a read that both routes answer otherwise than the old code.

        That is correct for a changed query. The kit cannot tell it from a state that `load` and
        `apply` both change in the same way.
        """
        for name, answer in old.stages[0].state.items():
            is_known = answer is not None and answer is not QueryError
            if is_known and differ(answer, replayed.stages[0].state[name]):
                self._trial.warn(
                    f"{name} answers otherwise than in {self._format!r}, even before the switch",
                    "if you have changed that query, let callers accept both answers. If not, "
                    "the state differs: keep the old rules, and convert only the representation",
                )

    def _history(self) -> list[str]:
        def lines(chunk: EntryBlock) -> list[str]:
            steps = []
            for entry in chunk:
                if entry.data:
                    steps.append(f"apply({self._case.describe(entry.data)})")
                elif entry.index == self._waits_until:
                    steps.append(f"{shown_duration(_WAIT_MS)} pass")
            return [f"{step}, with entry.format {chunk.format!r}" for step in steps]

        snapshot = f"the code of {self._format!r} saves a snapshot"
        return [*lines(self._before), snapshot, *lines(self._after), *lines(self._switched)]
