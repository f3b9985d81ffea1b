"""Checks that the state of one machine neither shows nor changes the state of another.

States exist side by side during a rebuild, and on a database server that they share.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import destroy_method
from dengine_sm.errors import StorageError
from dengine_sm.files import IDENTITY_FILE
from dengine_sm.storage._model import ModelledEngine

_ROWS = 1300
"""The number of rows in the engine that the check destroys. It is more than an engine is likely to
delete in one batch.
"""


def _directories(trial: Trial) -> list[Path]:
    """Return five new directories, with names that a faulty plugin could confuse.

    The first, `a/state-1`, is for the machine under test. The next two, `a/state-10` and
    `b/state-1`, are for other machines that keep running. The last two, `a/state-11` and
    `c/state-1`, are for stopped machines.
    """
    here = trial.directory()
    directories = [here / "state-1"]
    for longer in "state-10", "state-11":
        directories += [here / longer, trial.directory() / "state-1"]
    for directory in directories:
        trial.state_directory(directory).mkdir()
    return directories


def machines(trial: Trial) -> None:
    """Check that filling, resetting, rebuilding and destroying a machine leaves others intact.

    There are four other machines. If the state is durable, two of them are stopped meanwhile.
    """
    with trial.case(trial.sample(40)) as case:
        _beside_machines(case, *_directories(trial))


def _beside_machines(case: Case, directory: Path, *others: Path) -> None:
    """Check that the machines in `others` keep their states while the one in `directory` changes.

    Each neighbour is compared only with its own earlier state, because other checks test whether
    that state is right.
    """
    trial = case.trial
    empty: dict[str, Any] = {}
    before: dict[Driver, dict[str, Any]] = {}

    def expect(what: str, expected: dict[str, Any], driver: Driver) -> None:
        case.history.append(f"reading {what}")
        state = _look(driver)
        if not case.findings:
            sides = Sides("before", "after the calls of the other machines")
            case.expect_same(what, expected, state, sides)

    for number, other in enumerate(others, 1):
        driver = case.open(other, name=f"neighbour {number}")
        empty = empty or _look(driver)
        expect("a new state beside another", empty, driver)
        driver.apply_all(case.chunks[: case.half])
        case.restart_if_durable(driver)
        before[driver] = _look(driver)

    running = [*before]
    while trial.subject.is_durable and len(running) > 2:
        running.pop().stop()

    driver = case.open(directory)
    expect("a new state beside another", empty, driver)
    for event in _live_and_die(case, driver, directory):
        for neighbour in running:
            expect(f"a state after another {event}", before[neighbour], neighbour)

    for neighbour in running:
        neighbour.flush()

    for driver, state in before.items():
        case.restart_if_durable(driver)
        expect("a restarted state after another was reset and destroyed", state, driver)


def _look(driver: Driver) -> dict[str, Any]:
    return {"last_applied()": driver.last_applied(), **driver.state()}


def _live_and_die(case: Case, driver: Driver, directory: Path) -> Iterator[str]:
    """Fill, reset, rebuild and destroy a machine's state; yield a description after each step."""
    with suppress(Exception):  # other checks report the errors of these calls
        driver.apply_all(case.chunks)
        yield "was filled"
        snapshot = case.snapshot(driver)
        driver.reset()
        yield "was reset"
        driver.install(*snapshot)
        yield "was rebuilt from a snapshot"

    driver.stop()
    # Destroy this state, and then that of a new directory on which no machine has ever started.
    for state_directory in directory, case.trial.state_directory():
        if destroy := destroy_method(case.trial.subject.create(state_directory)):
            case.history.append("destroy_state()")
            destroy()

    yield "was stopped and destroyed"


def engines(trial: Trial) -> None:
    """Fill and destroy one storage engine beside running and stopped engines, and compare rows.

    The engines are called directly, so that no machine's cache hides a change. The destroyed engine
    must have no rows left.
    """
    with trial.case() as case:

        def opened(directory: Path, name: str, count: int) -> ModelledEngine:
            engine = case.open_engine(directory, name)
            engine.compare(keys[:3])
            engine.write(dict.fromkeys(keys[:count], name.encode()))
            engine.compare(keys[:3])
            return engine

        keys = [b"row %d" % number for number in range(_ROWS)]
        directory, *others = _directories(trial)
        running = [
            opened(other, f"neighbour {number}", 20) for number, other in enumerate(others[:2], 1)
        ]
        # With more than 16 states, two must share a database on a server that has only 16 numbered
        # databases.
        others += [trial.state_directory() for _ in range(trial.effort(0, 15, 300))]
        stopped = []
        for number, place in enumerate(others[2:] if trial.subject.is_durable else ()):
            stopped.append(opened(place, f"stopped neighbour {number}", 5))
            stopped[-1].close()

        view = running[0].view()
        engine = opened(directory, "another engine", _ROWS)
        _destroy(engine, directory, keys)
        view.scan()
        for neighbour in stopped:
            neighbour.reopen()
            neighbour.compare(keys[:3])
            neighbour.close()

        for neighbour in running:
            neighbour.compare(keys[:3])
            neighbour.write({keys[0]: b"later"})
            if trial.subject.is_durable:
                neighbour.reopen()
            neighbour.compare(keys[:3])


def _destroy(engine: ModelledEngine, directory: Path, keys: list[bytes]) -> None:
    """Destroy an engine's state and reopen the same instance, as `reset` does; expect no rows."""
    engine.close()
    if destroy := destroy_method(engine.engine):
        engine.note("Engine.destroy_state()")
        destroy()

    identity = directory / IDENTITY_FILE
    known = identity.read_bytes() if identity.exists() else None
    shutil.rmtree(directory)
    directory.mkdir()
    # Put the identity file back. With its old identity, an engine on a database server shows any
    # rows that `destroy_state` has left there.
    if destroy and known:
        identity.write_bytes(known)

    engine.rows = {}
    with suppress(StorageError):  # a server may refuse to use the old identity again
        engine.open()
        engine.compare(keys[:3])

    engine.close()
