"""Aims kills at the calls of a long history that rename, shrink or delete a file.

A compaction happens in one call among thousands, so a random kill seldom hits it. A first run
notes how each call changes the files. Then the history is repeated up to a chosen call, and the
process dies after the first change within that call, the next time after the second, and so on.

A plugin's *upkeep* is a compaction, or a rollover to a new file. The files that an interrupted
upkeep leaves often do no harm until the next upkeep finds them. So after a kill within an upkeep,
the plugin can be given more calls until that upkeep recurs.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.conformance._faults.file_changes import (
    Effect,
    Files,
    effect_on,
    files_in,
    losses_in,
    shown_effect,
    upkeep_in,
)
from dengine_sm.conformance._faults.kills import METHODS, Call, make
from dengine_sm.conformance._harness.budgets import work_s
from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

_Opener = Callable[[Subject, Path], Any]
_CatchUp = Callable[[Any, Sequence[Call]], Call]

_RESTARTS = {"stop", "start", "reopen"}
_PURE = re.compile("builtins|zlib|binascii|re|time|select|_(struct|json|heapq|thread|asyncio)")
"""The modules whose native functions change no file. The files are not listed at calls of these
functions, because that would happen too often.
"""
_MOST_FILES = 300
_MOST_LOOKS = 500
_MOST_REPEATS = 3
_LONG = 100


@attrs.frozen
class _Aim:
    """A call of the history that changes files, so that a kill within it may do harm."""

    at: int
    cost_s: float
    """The seconds of work from the start of the history to the end of the call."""
    upkeep: Effect


@attrs.frozen
class Kill:
    """A kill within one call of a history."""

    directory: Path
    """The files that the kill has left."""
    calls: Sequence[Call]
    """The calls that had begun."""
    history: Sequence[str]
    upkeep: Effect
    """What the last call does to the files, if it is a compaction or a rollover."""


class AimedKills:
    """Kills processes while they make `calls` on the machine or engine that `opener` returns."""

    def __init__(self, trial: Trial, opener: _Opener, calls: Sequence[Call]) -> None:
        self._trial = trial
        self._opener = opener
        self._calls = calls

        # A slow plugin gets a shorter history and fewer kills.
        self._budget_s = trial.effort(6, 36, 1000)
        self._until_s = 0.0
        self._aims: list[_Aim]
        (self._aims,) = trial.spawn(_survey, trial.directory(), opener, calls, self._budget_s / 5)

    def in_any_call(self) -> Iterator[Kill]:
        """Yield kills within the calls that change files, beginning with calls that destroy data.

        The profile limits the number of kills, and the time that they take.
        """
        return self._kills(self._aims, self._trial.effort(12, 80, 1000))

    def in_upkeep(self) -> Iterator[Kill]:
        """Yield kills within each kind of compaction and rollover, to be passed to `go_on`."""
        firsts: dict[Effect, _Aim] = {}
        others = []
        for aim in self._aims:
            name = self._calls[aim.at][0]
            is_first_call = all(call[0] != name for call in self._calls[: aim.at])
            is_set_up = is_first_call and not losses_in(aim.upkeep)

            # Two kinds of call are left out. The first call of a method only sets up files if it
            # destroys none, and that never recurs. The upkeep of a restart recurs after every kill
            # anyway.
            if aim.upkeep and not is_set_up and name not in _RESTARTS:
                if aim.upkeep in firsts:
                    others.append(aim)
                firsts.setdefault(aim.upkeep, aim)

        aims = [*firsts.values(), *others[: self._trial.effort(0, 8, 100)]]
        return self._kills(aims, self._trial.effort(20, 80, 1000))

    def go_on(
        self, kill: Kill, catch_up: _CatchUp, later: Sequence[Call], history: list[str]
    ) -> Sequence[Call]:
        """Make calls in a new process until the interrupted upkeep recurs; flush, and kill it too.

        The calls also end when `later` or their time budget runs out. The process is killed right
        after the flush, because one more compaction, or the checkpoint of a clean stop, could
        repair the damage before it is seen.

        Args:
            kill: a result of `in_upkeep`.
            catch_up: given the plugin and the calls so far, returns one write that does the work of
                all calls that the plugin lacks. That write may already repeat the upkeep.
            later: the calls to make. The first is a write, which counts as one of the calls so far.
            history: the list to which the lines for a finding are appended.

        Returns:
            The calls of `later` that were made.
        """
        later = [call for call in later if call[0] not in _RESTARTS]
        process = self._trial.spawn(_go_on, self._opener, kill, catch_up, later, self._budget_s / 3)

        history += [*kill.history, "a start in a new process"]
        next(process)

        goal = f"until it again {shown_effect(kill.upkeep)}"
        history.append(f"{_method(kill.calls[-1])}(), with further changes, {goal}")
        count, cost_s = next(process)
        self._until_s -= cost_s

        history += [f"  (calls since the start: {count})", "flush()"]
        next(process)

        self._trial.kill(process)
        history.append("  the process is killed as that call returns")
        return later[:count]

    def _kills(self, aims: Iterable[_Aim], most: int) -> Iterator[Kill]:
        trial = self._trial
        # The budget also covers the time in which the caller checks the state after each kill.
        self._until_s = work_s() + self._budget_s

        for aim in aims:
            calls = self._calls[: aim.at + 1]
            for changes in range(1, 1 + trial.effort(8, 20, 100)):
                most -= 1
                self._until_s -= aim.cost_s
                if most < 0 or self._until_s < work_s():
                    return

                directory = trial.directory()
                process = trial.spawn(_die, directory, self._opener, calls, changes)
                has_returned = False
                with suppress(ProcessDiedError):
                    (has_returned,) = process
                trial.kill(process)

                history = [*_lines(calls, aim.upkeep, None if has_returned else changes)]
                yield Kill(directory, calls, history, aim.upkeep)

                trial.retire_copy(directory)
                if has_returned:
                    break


def _lines(calls: Sequence[Call], upkeep: Effect, changes: int | None) -> Iterator[str]:
    """Yield the lines that describe a kill in a finding: the last flush, and the killed call.

    `changes` is the number of changes to files that the call had made, or None if it had returned.
    """
    flushes = [position for position, call in enumerate(calls[:-1]) if call[0] in Driver.FLUSHES]
    for position in *flushes[-1:], len(calls) - 1:
        yield f"{_method(calls[position])}(), as call number {position + 1}"

    if upkeep:
        yield f"  which {shown_effect(upkeep)}"

    when = f"after change {changes} of its files" if changes else "as that call returns"
    yield f"  the process is killed {when}"


def _method(call: Call) -> str:
    name: str = call[0]
    return METHODS.get(name, name)


def _survey(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], most_s: float
) -> Iterator[list[_Aim]]:
    """Make the calls without a kill, and yield one list of the calls in which to kill later runs.

    These are the first, the third and the last call with each effect on the files. Effects that
    destroy data come first, except those of a restart, whose many steps would use up the kills. No
    more calls are made after `most_s` seconds of work, or once there are over `_MOST_FILES` files.
    """
    owner = opener(subject, directory)
    files = files_in(directory)
    spent_s = 0.0
    by_effect: dict[Effect, list[_Aim]] = defaultdict(list)

    for position, call in enumerate(calls):
        began_s = work_s()
        make(owner, directory, *call)
        spent_s += work_s() - began_s

        files_before = files
        files = files_in(directory)
        if effect := effect_on(files_before, files):
            by_effect[effect].append(_Aim(position, spent_s, upkeep_in(effect)))
        if spent_s > most_s or len(files) > _MOST_FILES:
            break

    ranked: list[tuple[int, int, _Aim]] = []
    for effect, aims in by_effect.items():
        for turn, aim in enumerate([aims[0], aims[:3][-1], aims[-1]]):
            rank = turn
            if not losses_in(effect):
                rank += 1
            if calls[aim.at][0] in _RESTARTS:
                rank += 2
            ranked.append((rank, aim.at, aim))

    yield [*dict.fromkeys(aim for *_, aim in sorted(ranked))]


def _die(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], changes: int
) -> Iterator[bool]:
    """Make the calls, and exit as if killed once the last call has made `changes` changes to files.

    If the last call returns before that, yield True instead.
    """
    files: Files | None = None
    effects: Counter[Effect] = Counter()
    looks: Counter[str] = Counter()
    lock = threading.Lock()

    def watch(_frame: object, event: str, function: Any) -> None:
        nonlocal files
        module = event == "c_call" and (function.__module__ or type(function.__self__).__module__)
        if files is not None and module and (function is print or not _PURE.fullmatch(module)):
            looks[function.__name__] += 1
            # Stop listing the files for a function that is called very often, such as once for each
            # row, since that would take minutes.
            if looks[function.__name__] > _MOST_LOOKS:
                return
            with lock:  # no other thread may begin its next change before the exit
                files_before = files
                files = files_in(directory)
                # The many writes that fill one file count as a few changes.
                if effect := effect_on(files_before, files):
                    effects[effect] = min(effects[effect] + 1, _MOST_REPEATS)
                if effects.total() >= changes:
                    # Exit with an error status. This may be a child process of the plugin, which
                    # must not seem to have finished its work.
                    os._exit(1)

    def watch_its_thread(event: str, _arguments: object) -> None:
        if event.startswith(("open", "os.")) and not sys.getprofile():
            sys.setprofile(watch)

    # A thread with a profile function is several times slower. So in a long history, the plugin's
    # threads get that function only when they open a file or call `os` during the last call.
    threading.setprofile(watch if len(calls) < _LONG else None)
    owner = opener(subject, directory)
    for call in calls[:-1]:
        make(owner, directory, *call)

    sys.addaudithook(watch_its_thread)
    files = files_in(directory)  # from here on, this thread is watched
    make(owner, directory, *calls[-1])
    sys.setprofile(None)
    yield True


def _go_on(
    subject: Subject,
    opener: _Opener,
    kill: Kill,
    catch_up: _CatchUp,
    later: Sequence[Call],
    most_s: float,
) -> Iterator[tuple[int, float] | None]:
    """Do the work of `AimedKills.go_on` in the new process, and report its three stages.

    Yields:
        None, when the plugin has started on the files that the kill has left. Then the number of
        calls made and their seconds of work, when the upkeep has recurred or the calls or `most_s`
        have run out. Then None again, when the plugin has been flushed.
    """
    owner = opener(subject, kill.directory)
    first = catch_up(owner, [*kill.calls, later[0]])
    yield None

    files = files_in(kill.directory)
    awaited_changes = kill.upkeep
    began_s = work_s()
    count = 0
    for call in first, *later[1:]:
        make(owner, kill.directory, *call)
        count += 1

        files_before = files
        files = files_in(kill.directory)
        effect = effect_on(files_before, files)
        # If the killed call has already created a file, the repeated upkeep replaces that file. So
        # a replacement also counts as the awaited creation.
        awaited_changes -= effect | {
            ("creates", name) for change, name in effect if change == "replaces"
        }
        if not awaited_changes or work_s() - began_s > most_s:
            break
    yield count, work_s() - began_s

    if call[0] not in Driver.FLUSHES:
        owner.flush()
    yield None
