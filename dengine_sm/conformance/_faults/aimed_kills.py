"""Aims kills at the calls of a long history that rename, shrink or delete a file.

A compaction happens in one call among thousands, so a random kill seldom meets it. A first run
notes how each call changes the files. Then the history is repeated up to a chosen call, and the
process dies after the first change within that call, the next time after the second, and so on.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic, process_time
from typing import Any

from dengine_sm.conformance._faults.kills import METHODS, Call, make
from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

_Opener = Callable[[Subject, Path], Any]
_Files = dict[str, tuple[int, int, int]]
"""The inode, the size and the time of each file."""
_Effect = frozenset[tuple[str, str]]
"""What has happened to which files. Their names lack the numbers, so that effects recur."""

_NUMBER = re.compile(r"[0-9a-f-]*[0-9][0-9a-f-]*")
_LOSSES = {"deleted", "replaced", "shortened"}
_RESTARTS = {"stop", "start", "reopen"}
_PURE = re.compile("builtins|zlib|binascii|re|time|select|_(struct|json|heapq|thread|asyncio)")
"""The modules of native functions that change no file, and that are called too often to look."""
_MOST_FILES, _MOST_LOOKS, _MOST_REPEATS, _LONG = 300, 500, 3, 100


def aimed_kills(
    trial: Trial, opener: _Opener, calls: Sequence[Call]
) -> Iterator[tuple[Path, Sequence[Call], list[str]]]:
    """Kill processes that make the calls on what `opener` returns.

    Yields:
        The directory that a kill has left, the calls that had begun, and lines for a history.
    """
    # A slow plugin gets a shorter history and fewer kills.
    kills, budget_s = trial.effort(12, 80, 1000), trial.effort(6, 36, 1000)
    until_s = _work_s() + budget_s  # the comparisons in this process count too
    (aims,) = trial.spawn(_survey, trial.directory(), opener, calls, budget_s / 5)
    for at, cost_s in aims:
        for changes in range(1, 1 + trial.effort(8, 20, 100)):
            if (kills := kills - 1) < 0 or (until_s := until_s - cost_s) < _work_s():
                return
            directory, has_returned = trial.directory(), False
            process = trial.spawn(_die, directory, opener, calls[: at + 1], changes)
            with suppress(ProcessDiedError):
                (has_returned,) = process
            trial.kill(process)
            when = (
                "as that call returns" if has_returned else f"after change {changes} of its files"
            )
            call = f"{METHODS.get(calls[at][0], calls[at][0])}(), as call number {at + 1}"
            yield directory, calls[: at + 1], [call, f"  the process is killed {when}"]
            trial.retire_copy(directory)
            if has_returned:
                break


def _work_s() -> float:
    """Return a clock for the budget. Waiting counts little, since the host may only be busy."""
    return process_time() + monotonic() / 6


def files_in(directory: Path | str) -> _Files:
    """Return the present state of the files below a directory."""
    files: _Files = {}
    with suppress(OSError):  # another thread has removed a file
        for one in [*os.scandir(directory)]:
            stat = one.stat(follow_symlinks=False)
            own = {one.path: (stat.st_ino, stat.st_size, stat.st_mtime_ns)}
            files |= files_in(one.path) if one.is_dir(follow_symlinks=False) else own
    return files


def effect_on(before: _Files, after: _Files) -> _Effect:
    """Return what has happened between two results of `files_in`."""

    def change(path: str) -> str:
        if not ((old := before.get(path)) and (new := after.get(path))):
            return "deleted" if old else "created"
        return "replaced" if old[0] != new[0] else "shortened" if new[1] < old[1] else "written"

    paths = {path for path, _ in before.items() ^ after.items()}
    return frozenset((change(path), _NUMBER.sub("", Path(path).name)) for path in paths)


def _survey(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], most_s: float
) -> Iterator[list[tuple[int, float]]]:
    """Make the calls, and yield those to aim at, each with the work up to its end.

    These are the first, the third and the last call with each effect. Effects that destroy
    something come first, except those of a restart, whose many steps would use up the kills.
    """
    owner, files, spent_s = opener(subject, directory), files_in(directory), 0.0
    by_effect: dict[_Effect, list[tuple[int, float]]] = defaultdict(list)
    for at, call in enumerate(calls):
        began_s = _work_s()
        make(owner, directory, *call)
        spent_s += _work_s() - began_s
        if effect := effect_on(files, files := files_in(directory)):
            by_effect[effect].append((at, spent_s))
        if spent_s > most_s or len(files) > _MOST_FILES:
            break
    ranked = [
        (turn + _LOSSES.isdisjoint(dict(effect)) + 2 * (calls[aim[0]][0] in _RESTARTS), aim)
        for effect, same in by_effect.items()
        for turn, aim in enumerate([same[0], same[:3][-1], same[-1]])
    ]
    yield [*dict.fromkeys(aim for _, aim in sorted(ranked))]


def _die(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], changes: int
) -> Iterator[bool]:
    """Make the calls, and exit without any cleanup at a change of the files in the last call."""
    files: _Files | None = None
    effects, looks, lock = Counter[_Effect](), Counter[str](), threading.Lock()

    def watch(_frame: object, event: str, function: Any) -> None:
        nonlocal files
        module = event == "c_call" and (function.__module__ or type(function.__self__).__module__)
        if files is not None and module and (function is print or not _PURE.fullmatch(module)):
            looks[function.__name__] += 1
            if looks[function.__name__] > _MOST_LOOKS:  # a look after each row would take minutes
                return
            with lock:  # no other thread may begin its next change before the exit
                # The many writes that fill one file count as a few changes.
                if effect := effect_on(files, files := files_in(directory)):
                    effects[effect] = min(effects[effect] + 1, _MOST_REPEATS)
                if effects.total() >= changes:
                    os._exit(1)  # a child of the plugin must not seem to have finished

    def watch_its_thread(event: str, _arguments: object) -> None:
        if event.startswith(("open", "os.")) and not sys.getprofile():
            sys.setprofile(watch)

    # A watched thread is several times slower. So after a long history, a running thread of the
    # plugin is watched only from its first use of a path.
    threading.setprofile(watch if len(calls) < _LONG else None)
    owner = opener(subject, directory)
    for call in calls[:-1]:
        make(owner, directory, *call)
    sys.addaudithook(watch_its_thread)
    files = files_in(directory)  # from here on, this thread is watched
    make(owner, directory, *calls[-1])
    sys.setprofile(None)
    yield True
