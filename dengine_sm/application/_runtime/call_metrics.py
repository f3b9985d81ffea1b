"""Counts and times an application's commands, queries, timers and tasks, by name."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable
from time import perf_counter
from typing import Any, NamedTuple, TypeVar

from dengine_sm._adapters.rejected import is_deploy_pending
from dengine_sm._base.reporting.histogram import BOUNDS_S
from dengine_sm.application.failures import CommandFailed, Rejected

T = TypeVar("T")

OK = "ok"
REJECTED = "rejected"
FAILED = "failed"
OUTCOMES = (OK, REJECTED, FAILED)

_ANSWER = b"\x82"
"""The first byte of any encoded error, which `answer_of` encodes as a CBOR pair."""
_FAILURE = b"\x82\xf6"
"""The first bytes of an encoded crash. The pair's first item is null unless it is a rejection."""


class Series(NamedTuple):
    """The histogram of the durations of all calls with the same kind, name and outcome."""

    kind: str
    name: str
    outcome: str
    counts: list[int]
    """The number of calls in each bucket of `BOUNDS_S`; the last item counts all longer calls."""
    sum_s: float


class CallMetrics:
    """Counts and times calls by kind, name and outcome; any thread may use it.

    A *series* is the histogram of one kind, name and outcome. Callers add only names that the
    application's code defines, which bounds the number of series.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may run a query
        self._rows: dict[tuple[str, str, str], list[Any]] = {}
        """A list for each kind, name and outcome. It has the number of calls in each bucket of the
        histogram, followed by the total duration in seconds.
        """
        self.on_new_series: Callable[[], object] | None = None
        """A callback for the first call of a series, which runs in the thread that counts the call.
        After a reset, every series is new again.
        """

    def add(self, kind: str, name: str, outcome: str, duration_s: float) -> None:
        """Count one call."""
        with self._lock:
            key = (kind, name, outcome)
            row = self._rows.get(key) or self._new_row(key)
            row[bisect_left(BOUNDS_S, duration_s)] += 1
            row[-1] += duration_s

    def _new_row(self, key: tuple[str, str, str]) -> list[Any]:
        if self.on_new_series is not None:
            self.on_new_series()
        return self._rows.setdefault(key, [0] * (len(BOUNDS_S) + 2))

    def add_answer(self, kind: str, name: str, answer: tuple[bool, Any], began_s: float) -> None:
        """Count a call under the outcome that its answer shows.

        An answer after which the caller sends the call again, such as `DeployPending`, is not
        counted.
        """
        succeeded, value = answer
        if succeeded:
            self.add(kind, name, OK, perf_counter() - began_s)
        # An error about the call's session is encoded differently, and is not counted either.
        elif value.startswith(_ANSWER) and not is_deploy_pending(value):
            outcome = FAILED if value.startswith(_FAILURE) else REJECTED
            self.add(kind, name, outcome, perf_counter() - began_s)

    def run_query(self, name: str, query: Callable[[Any], T], state: Any) -> T:
        """Return `query(state)`, and count that call as a run of the query called `name`."""
        began_s = perf_counter()
        try:
            result = query(state)
        except (Rejected, CommandFailed) as exc:
            outcome = FAILED if isinstance(exc, CommandFailed) else REJECTED
            self.add("query", name, outcome, perf_counter() - began_s)
            raise

        duration_s = perf_counter() - began_s
        with self._lock:  # This is `add`, inlined because every local query comes here.
            key = ("query", name, OK)
            row = self._rows.get(key) or self._new_row(key)
            row[bisect_left(BOUNDS_S, duration_s)] += 1
            row[-1] += duration_s

        return result

    def series(self, *, resets: bool = False) -> list[Series]:
        """Return the counts of each series; with `resets`, also begin again from zero."""
        with self._lock:
            rows = self._rows.copy()
            if resets:
                self._rows = {}
            return [Series(*key, row[:-1], row[-1]) for key, row in rows.items()]

    def merge(self, others: Iterable[Series]) -> None:
        """Add the counts of some series, such as those that another process has reported."""
        with self._lock:
            for kind, name, outcome, counts, sum_s in others:
                row = self._new_row((kind, name, outcome))
                row[:] = map(sum, zip(row, [*counts, sum_s], strict=True))
