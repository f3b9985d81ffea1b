"""Tests the declaration `has_forkable_state` (SNAP-1).

It promises that the whole state is in the process's own memory, and that `save` changes nothing.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from dengine_sm._adapters.simple.forkable import file_findings, is_forkable
from dengine_sm._base.system.platform import IS_LINUX
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.objects import changed, objects_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, Entry, SnapshotMetadata
from dengine_sm.node._snapshots.child import Child, ChildFailedError
from dengine_sm.node._snapshots.thread_locals import ThreadLocals
from dengine_sm.snapshots import checksum_of

_DECLARED = "with has_forkable_state"
_MOST_ITEMS = 2000
"""How many items of one container are compared before and after `save`."""


def check_declaration(trial: Trial) -> None:
    """Test a machine that declares `has_forkable_state`: when it is new, and after a `load`."""
    if not is_forkable(trial.unstarted):
        return
    if not IS_LINUX:
        trial.partly_tested("a save in a forked child", "run the kit on Linux")

    examples = at_once(trial.given_examples) if trial.given_examples else []
    histories = [(trial.sample(5), examples)] if examples else []
    for size in (2, 10, 50, 200):
        histories.append((trial.sample(size), trial.sample(size)))

    for before, meanwhile in histories:
        for is_loaded in (False, True):
            if not trial.findings:
                trial.attempt(partial(_test, is_loaded=is_loaded), before, meanwhile)


def _test(case: Case, *, is_loaded: bool) -> None:
    driver = case.open(applied=case.chunks[: case.half])
    if is_loaded:
        snapshot = case.snapshot(driver)
        driver = case.open(name="a loaded machine")
        driver.install(*snapshot)

    if IS_LINUX:
        _expect_pinned_by_fork(case, driver, case.chunks[case.half :])
    else:
        driver.apply_all(case.chunks[case.half :])

    for finding in file_findings(driver.machine):
        case.add(f"the files of a machine {_DECLARED}", "none", finding)
    if not case.findings:
        _expect_save_to_change_nothing(case, driver)


def _expect_pinned_by_fork(case: Case, driver: Driver, chunks: Sequence[Sequence[Entry]]) -> None:
    before = driver.state()
    last = driver.last_applied()
    directory = case.trial.directory()
    try:
        results = _save_in_child(driver, directory, chunks)
    except ChildFailedError as exc:
        case.add(f"save in a forked child, {_DECLARED}", "a snapshot", str(exc))
        return

    other = case.open(name="another machine")
    metadata = SnapshotMetadata(last, checksum_of(directory), driver.machine.snapshot_format)
    other.install(metadata, directory)

    what = f"the snapshot of a forked child, which must share no memory or file {_DECLARED}"
    case.expect_same(what, before, other.state(), sides=None)
    if not case.findings:
        # The results may show a part of the state that no read shows.
        case.expect(f"the results after {what}", results, other.apply_all(chunks))


def _save_in_child(
    driver: Driver, directory: Path, chunks: Sequence[Sequence[Entry]]
) -> list[ApplyResult]:
    """Fork as a node does, apply chunks, and only then let the child save; return their results."""
    runner = driver.machine.runner
    child = Child()
    with mmap.mmap(-1, 1) as may_save:

        def save() -> str:
            while not may_save[0]:
                time.sleep(0.001)
            runner.save(directory / "state")
            return ""

        try:
            driver.note("the node forks a child")
            runner.thread.call(partial(child.fork, save, ThreadLocals()))
            results = driver.apply_all(chunks)

            driver.note("save(path) in that child")
            may_save[0] = 1
            driver.run(child.result())
        finally:
            driver.run(child.end())
    return results


def _expect_save_to_change_nothing(case: Case, driver: Driver) -> None:
    # The reads come first, because they may fill a cache that `save` would fill too.
    answers = driver.state()
    before = objects_of(driver.machine, _MOST_ITEMS)
    case.snapshot(driver)
    after = objects_of(driver.machine, _MOST_ITEMS)

    what = f"the state after save, which must change nothing {_DECLARED}"
    for path in changed(before, after)[:1]:
        expected = f"{path} is {before.get(path, 'absent')}"
        case.add(what, expected, f"{path} is {after.get(path, 'absent')}")
    case.expect_same(what, answers, driver.state(), sides=None)
