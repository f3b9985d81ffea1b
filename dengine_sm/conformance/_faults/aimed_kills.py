"""Aims kills at the calls of a long history that rename, shrink or delete a file.

A compaction happens in one call among thousands, so a random kill seldom meets it. A first run
notes how each call changes the files. Then the history is repeated up to a chosen call, and the
process dies after the first change within that call, the next time after the second, and so on.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from time import process_time
from typing import Any

from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

Call = tuple[Any, ...]
"""The name of a method of a `Driver` or of a `ModelledEngine`, followed by its arguments."""
_Opener = Callable[[Subject, Path], Any]
_Files = dict[str, tuple[int, int, int]]
"""The inode, the size and the time of each file."""
_Effect = frozenset[tuple[str, str]]
"""What has happened to which files. Their names lack the numbers, so that effects recur."""

_NUMBER = re.compile(r"[0-9a-f-]*[0-9][0-9a-f-]*")
_LOSSES = {"deleted", "replaced", "shortened"}
_PURE = {"builtins", "_struct", "_json", "_bisect", "_heapq", "zlib", "binascii", "re", "_thread"}
"""The modules of native functions that change no file, and that are called too often to look."""
_MOST_FILES, _MOST_REPEATS = 300, 3


def aimed_kills(
    trial: Trial, opener: _Opener, calls: Sequence[Call]
) -> Iterator[tuple[Path, int, str]]:
    """Kill processes that make the calls on what `opener` returns.

    Yields:
        The directory that a kill has left, the position of the interrupted call, and a description.
    """
    # A slow plugin gets a shorter history and fewer kills, by the processor time of its calls.
    kills, budget_s = trial.effort(12, 80, 1000), float(trial.effort(5, 40, 1000))
    (aims,) = trial.spawn(_survey, trial.directory(), opener, calls, budget_s / 5)
    for at, cost_s in aims:
        for changes in range(1, 1 + trial.effort(8, 20, 100)):
            if (kills := kills - 1) < 0 or (budget_s := budget_s - cost_s) < 0:
                return
            directory, has_returned = trial.directory(), False
            process = trial.spawn(_die, directory, opener, calls[: at + 1], changes)
            with suppress(ProcessDiedError):
                (has_returned,) = process
            process.wait()
            when = "as it returns" if has_returned else f"after change {changes} of its files"
            yield directory, at, f"  in that call, the process is killed {when}"
            trial.retire_copy(directory)
            if has_returned:
                break


def _make(owner: Any, directory: Path, name: str, *arguments: Any) -> None:
    if name == "snapshot":
        arguments = (Path(tempfile.mkdtemp(dir=directory.parent), name),)
    getattr(owner, name)(*arguments)


def _files(directory: Path | str) -> _Files:
    files: _Files = {}
    with suppress(OSError):  # another thread has removed a file
        for one in [*os.scandir(directory)]:
            stat = one.stat()
            own = {one.path: (stat.st_ino, stat.st_size, stat.st_mtime_ns)}
            files |= _files(one.path) if one.is_dir(follow_symlinks=False) else own
    return files


def _effect(before: _Files, after: _Files) -> _Effect:
    def change(path: str) -> str:
        if not ((old := before.get(path)) and (new := after.get(path))):
            return "deleted" if old else "created"
        return "replaced" if old[0] != new[0] else "shortened" if new[1] < old[1] else "written"

    paths = {path for path, _ in before.items() ^ after.items()}
    return frozenset((change(path), _NUMBER.sub("", Path(path).name)) for path in paths)


def _survey(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], most_s: float
) -> Iterator[list[tuple[int, float]]]:
    """Make the calls, and yield those to aim at, each with the processor time up to its end.

    These are the first, the third and the last call with each effect. Rare effects that destroy
    something come first.
    """
    owner, files, spent_s = opener(subject, directory), _files(directory), 0.0
    by_effect: dict[_Effect, list[tuple[int, float]]] = defaultdict(list)
    for at, call in enumerate(calls):
        began_s = process_time()
        _make(owner, directory, *call)
        spent_s += process_time() - began_s
        if effect := _effect(files, files := _files(directory)):
            by_effect[effect].append((at, spent_s))
        if spent_s > most_s or len(files) > _MOST_FILES:
            break
    ranked = [
        ((turn + _LOSSES.isdisjoint(dict(effect)), len(same)), aim)
        for effect, same in by_effect.items()
        for turn, aim in enumerate([same[0], same[:3][-1], same[-1]])
    ]
    yield [*dict.fromkeys(aim for _, aim in sorted(ranked))]


def _die(
    subject: Subject, directory: Path, opener: _Opener, calls: Sequence[Call], changes: int
) -> Iterator[bool]:
    """Make the calls, and exit without any cleanup at a change of the files in the last call."""
    files: _Files | None = None
    effects: Counter[_Effect] = Counter()

    def watch(_frame: object, event: str, function: Any) -> None:
        nonlocal files
        if files is None or event != "c_call":
            return
        is_pure = (function.__module__ or type(function.__self__).__module__) in _PURE
        if not is_pure and (effect := _effect(files, files := _files(directory))):
            # The many writes that fill one file count as a few changes.
            effects[effect] = min(effects[effect] + 1, _MOST_REPEATS)
            if effects.total() >= changes:
                os._exit(0)

    threading.setprofile(watch)
    owner = opener(subject, directory)
    for call in calls[:-1]:
        _make(owner, directory, *call)
    files = _files(directory)
    sys.setprofile(watch)
    _make(owner, directory, *calls[-1])
    files = None
    yield True
