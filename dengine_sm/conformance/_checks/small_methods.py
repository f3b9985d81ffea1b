"""Checks of the bookkeeping methods, such as `entry_term`, and of `reset`.

`BaseStateMachine` supplies defaults for these methods.
"""

from __future__ import annotations

from contextlib import suppress

from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.trial import Case
from dengine_sm.contract import LogId, SnapshotMetadata


def expect_bookkeeping(case: Case) -> None:
    """Expect the bookkeeping methods to agree with the log, and to leave the state unchanged.

    These are methods such as `is_empty`, `entry_term`, `update_last_applied` and the flushes.
    """
    driver = case.open()
    machine = driver.machine
    _expect_summary(case, driver)
    for chunk in case.chunks:
        driver.apply(chunk)
        _expect_summary(case, driver)
        last = chunk.last_id
        for name in ("update_last_applied", "persist_last_applied"):
            driver.note(f"{name}({last})")
            getattr(machine, name)(last)
            for other in (LogId(last.term, last.index + 1), LogId.ZERO):
                driver.note(f"{name}({other})")
                with suppress(Exception):  # the machine may refuse the id, or ignore it
                    getattr(machine, name)(other)
                case.expect(f"last_applied() after {name}()", last, driver.last_applied())

    for name in driver.FLUSHES:
        driver.flush(name)
        case.expect_state(f"the state after {name}()", driver, case.last_id)


def _expect_summary(case: Case, driver: Driver) -> None:
    machine = driver.machine
    last = driver.last_applied().index
    case.expect("is_running() after start()", True, machine.is_running())
    case.expect("is_empty(), compared with len()", machine.len() == 0, machine.is_empty())
    for index in {1, last // 2, last - 1, last, last + 1} - {0, -1}:
        driver.note(f"entry_term({index})")
        if (term := machine.entry_term(index)) is not None:
            expected = case.log[index - 1].term if index <= last else None
            case.expect("entry_term()", expected, term)


def expect_snapshot_metadata(case: Case) -> None:
    """Expect `snapshot_metadata` to return the metadata that was last updated or persisted."""
    driver = case.open()
    machine = driver.machine
    case.expect("snapshot_metadata() of a new machine", None, machine.snapshot_metadata())
    names = ("update_last_snapshot_metadata", "persist_last_snapshot_metadata") * 2
    for name, chunk in zip(names, case.chunks, strict=False):
        driver.apply(chunk)
        metadata, _ = case.snapshot(driver)
        driver.note(f"{name}(at {metadata.last_included})")
        getattr(machine, name)(metadata)
        observed: SnapshotMetadata | None = machine.snapshot_metadata()
        case.expect(f"snapshot_metadata() after {name}()", metadata, observed)


def expect_reset(case: Case) -> None:
    """Expect `reset` to empty a machine, also across a restart.

    The empty machine must accept a snapshot, or the log from its first entry.
    """
    driver = case.open()
    first, *rest = case.chunks
    driver.apply(first)
    snapshot = case.snapshot(driver)
    metadata, _ = snapshot
    driver.note(f"update_last_snapshot_metadata(at {metadata.last_included})")
    driver.machine.update_last_snapshot_metadata(metadata)
    driver.apply_all(rest)
    driver.flush()
    driver.reset()
    case.expect_state("the state after reset()", driver, LogId.ZERO)
    _warn_of_kept_metadata(case, driver)
    driver.install(*snapshot)
    case.apply(driver, *rest)
    case.expect_state("the refilled state", driver, case.last_id)
    driver.reset()
    case.restart_if_durable(driver)
    case.expect_state("the state after reset() and a restart", driver, LogId.ZERO)
    case.apply(driver, first)


def _warn_of_kept_metadata(case: Case, driver: Driver) -> None:
    """Warn if a machine that was reset still names a snapshot.

    Nothing here fails the check, not even an exception, because a node never calls
    `snapshot_metadata`.
    """
    with suppress(Exception):
        if driver.machine.snapshot_metadata() is not None:
            case.trial.warn(
                "after reset(), snapshot_metadata() still returns a snapshot of the earlier state",
                "clear it in reset(), so that it is None, as in a new machine",
            )
