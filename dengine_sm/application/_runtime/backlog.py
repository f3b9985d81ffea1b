"""Counts the stored tasks of each function, and keeps the keys of the tasks that run next.

The tables of tasks are not sorted by function. So a cursor reads all tasks once, in steps, and from
then on each write tells the backlog what has changed. The backlog is kept only in memory.

A *line* is what the backlog knows of one lane: the number of its tasks, and the keys of the first
ones. A line is *short* if at least half of its room for keys is free and the lane may have later
tasks; a *refill* then reads their keys from the rows. A task is *taken* once `Backlog.take` has
removed its key from its line.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from itertools import count, islice
from operator import attrgetter
from typing import Any, NamedTuple

import attrs

from dengine_sm.application._model.task_records import FAILED, StoredTask, due_ms
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._runtime.brief_lock import BriefLock

_KEPT_KEYS = 512
"""How many keys of one lane are kept in memory."""
_STEP_ROWS = 500


class Lane(NamedTuple):
    """The tasks that wait in one line: the first attempts of a function, or its retries."""

    module: str
    name: str
    is_retry: bool


def lane_of(key: Any, stored: StoredTask) -> Lane:
    """Return the lane of a stored task."""
    return Lane(stored.module, stored.name, type(key) is not int)


@attrs.define
class _Line:
    """What is kept in memory about one lane: the number of its tasks, and the first keys."""

    count: int = 0
    """How many tasks are stored, including those that were taken."""
    keys: list[Any] = attrs.Factory(list)
    """The sorted keys of the first tasks that were not taken."""
    rest: tuple[Any, Any] | None = None
    """The least and the greatest key that the tasks after `keys` can have; None without any."""
    refilled: int = 0
    """The number of the line's last refill, so that short lines take turns."""

    def add(self, key: Any) -> None:
        if self.rest is None or key < self.rest[0]:
            position = bisect_left(self.keys, key)
            if self.keys[position : position + 1] != [key]:
                self.keys.insert(position, key)
            if len(self.keys) <= _KEPT_KEYS:
                return
            key = self.keys.pop()
        first, last = self.rest or (key, key)
        self.rest = min(first, key), max(last, key)

    def discard(self, key: Any) -> None:
        position = bisect_left(self.keys, key)
        if self.keys[position : position + 1] == [key]:
            del self.keys[position]

    def is_short(self) -> bool:
        return self.rest is not None and len(self.keys) <= _KEPT_KEYS // 2


class Backlog:
    """The pending and failing tasks of one state, by lane; any thread may use it.

    It begins to track the tasks at the first `read`, and costs nothing until then.

    Args:
        reading: yields the tasks in a read view of the present rows.
    """

    def __init__(self, reading: Callable[[], AbstractContextManager[Tasks]]) -> None:
        self._reading = reading
        self._lines: dict[Lane, _Line] = {}
        self._refills = count(1)
        self._uncounted: dict[bool, tuple[Any, Any]] | None = None
        """The range of keys, `[start, stop)`, that the cursor has yet to read in each table.

        The dict's key is True for the table of retries, and False for that of first attempts. The
        attribute is None before the first `read`.
        """
        self._lock = BriefLock()
        """Guards the changes of `_lines`. It is never held during a call of the engine."""
        self._rows_lock = threading.Lock()
        """Held by `read` and by each write, so that no write happens while rows that were read are
        not yet in `_lines`.
        """

    def reset(self) -> None:
        """Forget everything, so that `read` begins again."""
        with self._rows_lock, self._lock:
            self._lines = {}
            self._uncounted = None

    @property
    def is_counted(self) -> bool:
        """Whether the cursor has read all rows."""
        return self._uncounted == {}

    def counts(self) -> Counter[str]:
        """Return the number of tasks that were counted so far, by the name of their function."""
        counts: Counter[str] = Counter()
        with self._lock:
            for (_, name, _), line in self._lines.items():
                counts[name] += line.count
        return counts

    def fronts(self) -> dict[Lane, Any]:
        """Return the key of the next task of each lane."""
        return {lane: key for lane, line in self._lines.copy().items() for key in line.keys[:1]}

    def next_keys(self, lane: Lane, most: int) -> list[Any]:
        """Return the keys of the next tasks of a lane."""
        line = self._lines.get(lane)
        return line.keys[:most] if line else []

    def has_retries(self) -> bool:
        """Tell whether any of the tasks that were counted so far has failed and awaits a retry."""
        return True in map(attrgetter("is_retry"), self._lines.copy())

    def take(self, lane: Lane, key: Any) -> None:
        """Remove a task's key from the next keys of its lane; the task still counts as stored.

        A later `read` may bring the key back for as long as the task is stored.
        """
        with self._lock:
            if line := self._lines.get(lane):
                line.discard(key)

    def put_back(self, lane: Lane, key: Any) -> None:
        """Undo `take`, unless the key is that of a task that failed for good or is quarantined."""
        with self._lock:
            if (line := self._lines.get(lane)) and due_ms(key) < FAILED:
                line.add(key)

    @contextmanager
    def writing(self, stored: Tasks, changes: Mapping[bytes, bytes | None]) -> Iterator[None]:
        """Update the backlog after the `with` block has written `changes` to the rows of tasks.

        `stored` has the tasks as they are before that write.
        """
        with self._rows_lock:
            task_changes = () if self._uncounted is None else stored.changed_by(changes)
            changed = [
                (lane_of(key, task), key, delta)
                for key, task, delta in task_changes
                if due_ms(key) < FAILED
            ]
            yield

            uncounted = self._uncounted or {}
            with self._lock:
                for lane, key, delta in changed:
                    if delta < 0 and (line := self._lines.get(lane)):
                        line.discard(key)
                    start, stop = uncounted.get(lane.is_retry, (key, key))
                    if not start <= key < stop:
                        self._count(lane, key, delta)

    def _count(self, lane: Lane, key: Any, by: int) -> None:
        line = self._lines.get(lane) or self._lines.setdefault(lane, _Line())
        line.count += by
        if by > 0:
            line.add(key)
        elif not line.count:
            del self._lines[lane]

    def is_behind(self) -> bool:
        """Tell whether `read` has work: tasks to count, or a lane that needs more of its keys."""
        return not self.is_counted or self._short_lane() is not None

    def _short_lane(self) -> Lane | None:
        short = [
            (line.refilled, lane) for lane, line in self._lines.copy().items() if line.is_short()
        ]
        return min(short)[1] if short else None

    def read(self) -> None:
        """Read a bounded number of rows, to count more tasks and to get more keys for one lane."""
        with self._rows_lock, self._reading() as tasks:
            if self._uncounted is None:
                self._uncounted = {True: ((0, 0), (FAILED, 0)), False: (0, tasks.last_number() + 1)}

            for is_retry, (start, stop) in [*self._uncounted.items()]:
                counted, rest = _counting_step(tasks, start, stop)
                with self._lock:
                    for lane, key in counted:
                        self._count(lane, key, 1)
                if rest is None:
                    del self._uncounted[is_retry]
                else:
                    self._uncounted[is_retry] = rest

            if short := self._short_lane():
                self._refill(tasks, short)

    def _refill(self, tasks: Tasks, short: Lane) -> None:
        with self._lock:
            line = self._lines[short]
            line.refilled = next(self._refills)
            assert line.rest is not None
            start = line.rest[0]
            room = _KEPT_KEYS - len(line.keys)

        scanned, resume = _step(tasks, start, None, room)
        with self._lock:
            # The scanned rows refill every line whose later tasks begin among them. Otherwise, if
            # the tasks of several functions alternate, the same rows would be read once for each.
            for lane, line in self._lines.items():
                if line.rest is None or lane.is_retry != short.is_retry:
                    continue
                first, last = line.rest
                if start <= first and (resume is None or first < resume):
                    line.rest = None if resume is None or last < resume else (resume, last)
                    for task_lane, key in scanned:
                        if task_lane == lane and first <= key <= last:
                            line.add(key)


def _counting_step(
    tasks: Tasks, start: Any, stop: Any
) -> tuple[list[tuple[Lane, Any]], tuple[Any, Any] | None]:
    """Read the next tasks to count from the range of keys `[start, stop)`.

    It returns the lane and key of each, and the range that is left, or None.

    First attempts are read from both ends of the range. A function whose tasks have not piled up
    has only recent tasks, which would otherwise wait until all other rows have been read.
    """
    newest: list[tuple[Lane, Any]] = []
    if type(start) is int:
        end = stop
        stop = max(start, stop - _STEP_ROWS // 2)
        newest = _step(tasks, stop, end, _STEP_ROWS)[0]
    oldest, resume = _step(tasks, start, stop, _STEP_ROWS - len(newest))
    return oldest + newest, None if resume is None else (resume, stop)


def _step(tasks: Tasks, start: Any, stop: Any, most: int) -> tuple[list[tuple[Lane, Any]], Any]:
    """Return the lanes and keys of the first tasks of a range, and the next key or None."""
    rows = islice(tasks.table_of(start).range(start, stop), most + 1)
    keyed_lanes = [(lane_of(key, stored), key) for key, stored in rows]
    return keyed_lanes, keyed_lanes.pop()[1] if len(keyed_lanes) > most else None
