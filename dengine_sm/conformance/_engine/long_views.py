"""Tests views of an engine that stay open for seconds, as during a snapshot of a large state.

Another process holds the views while the other checks run, from the second check on. So READ-2,
which reports the result, seldom has to wait.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from dengine_sm.conformance._harness.base_trial import clause_of
from dengine_sm.conformance._harness.fork_server import Process, ProcessFailedError
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import LOAD_REMEDY, Trial
from dengine_sm.kv import MemoryEngine
from dengine_sm.storage._model import ModelledEngine

_ROWS = 2500
_TICK_S = 0.25
_GRACE_S = 5
"""The most seconds for which the test keeps its views open beyond the planned time, so that a slow
engine can finish the planned number of writes.
"""
_started: WeakKeyDictionary[Trial, Process | None] = WeakKeyDictionary()
"""For each trial, the process that holds views of its engine in the background; None if that
process could not be started.
"""


def hold(engine: ModelledEngine, seconds: float, writes: int) -> Iterator[None]:
    """Keep two views open for `seconds` and over many writes, and then check their rows.

    The generator yields about four times a second.
    """
    rng = Random(0)  # noqa: S311 - no secret
    keys = [b"row %04d" % number for number in range(_ROWS)]
    engine.write({key: rng.randbytes(8) for key in keys})
    unread_view = engine.view()
    scanned_view = engine.view()
    compare_next = scanned_view.begin_scan()
    compare_next(10)

    changed_keys = [*keys[:: _ROWS // 20], keys[-1], b"new"]
    writes_made = 0
    end_s = time.monotonic() + seconds
    while True:
        now_s = time.monotonic()
        may_catch_up = writes_made < writes and now_s < end_s + _GRACE_S
        if now_s >= end_s and not may_catch_up:
            break

        # A slow engine gets fewer writes in all. Each tick makes at least one write, which lets the
        # engine expire old versions of rows.
        while True:
            key = changed_keys[writes_made % len(changed_keys)]
            value = rng.randbytes(8) if writes_made % 5 else None
            engine.write({key: value})
            writes_made += 1
            if writes_made >= writes or time.monotonic() > now_s + _TICK_S:
                break
        time.sleep(max(now_s + _TICK_S - time.monotonic(), 0))
        yield

    engine.flush()
    engine.compare(changed_keys)
    engine.note(f"View.scan(continued after {seconds:g} s and {writes_made} writes)")
    compare_next(None)
    for view in unread_view, scanned_view:
        view.get(changed_keys)
        view.scan()


def _effort(trial: Trial) -> tuple[float, int]:
    """Return for how many seconds, and across how many writes, the test keeps views open.

    The durations for `quick`, `standard` and `deep` just exceed timeouts that databases commonly
    have: 5 s, 30 s and 5 minutes.
    """
    return trial.effort(6, 32, 310), trial.effort(2100, 11_000, 110_000)


def _hold_elsewhere(subject: Subject, directory: Path, *effort: Any) -> Iterator[None]:
    with closing(subject.open_engine(directory)) as engine:
        # Skip `MemoryEngine`, whose views cannot time out. Its other checks are so fast that they
        # would end long before this test does.
        if type(engine.engine) is not MemoryEngine:
            yield from hold(engine, *effort)


def held_views(trial: Trial, engine: ModelledEngine) -> None:
    """Wait for the result of the test that keeps an engine's views open for seconds.

    That test runs in a background process, beside the other checks. If it has failed there, it is
    repeated here on `engine`, so that a finding names the cause.
    """
    if trial not in _started:
        return
    if (process := _started[trial]) is None:
        trial.partly_tested("views that are held for seconds", LOAD_REMEDY)
        return
    try:
        # The process may have been awaited already: after another check has failed,
        # `operations.in_engine_terms` runs this test too.
        list(() if process.connection.closed else process)
    except ProcessFailedError:
        # Repeat the test here, since the process may have failed only because a fixture has
        # restarted the database server.
        list(hold(engine, *_effort(trial)))


class HoldingFixtures:
    """Pytest fixtures that run a slow test of the engine in a background process.

    That test keeps views of the engine open for seconds, and the check READ-2 reports its result.
    The process ends with the test class.
    """

    @pytest.fixture(scope="class")
    @staticmethod
    def _holder(conformance_server: Any) -> Iterator[Callable[[Hashable, Trial], Process | None]]:
        processes: dict[Hashable, Process | None] = {}

        def start(key: Hashable, of: Trial) -> Process | None:
            if key not in processes:
                process = None
                root = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="dengine-sm-"))
                trial = Trial(of.subject, of.profile, Path(root), server=conformance_server)
                cleanup.callback(trial.close)
                with suppress(ProcessFailedError):  # the other checks report a failed process
                    if of.subject.load and trial.has_engine:
                        directory = trial.directory()
                        process = trial.spawn(_hold_elsewhere, directory, *_effort(trial))
                # This line is not reached if the kit could not start its process in time and raised
                # `StartError`. The next test then tries again.
                processes[key] = process
            return processes[key]

        with ExitStack() as cleanup:
            yield start

    @pytest.fixture(autouse=True)
    def _hold_views(self, request: pytest.FixtureRequest, _holder: Any) -> None:
        # Do not begin during START-1, the first check, because the fork server is still loading.
        if clause_of(request.node) in ("", "START-1"):
            return
        siblings = (item for item in request.session.items if item.parent is request.node.parent)
        if "READ-2" in map(clause_of, siblings):
            trial = request.getfixturevalue("trial")
            variant = request.node.name.partition("[")[2]  # the ids of the fixtures' parameters
            _started[trial] = _holder(variant, trial)
