"""Checks of what a custom state machine may offer: reproducible snapshots, and optional reads."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.observers import observe
from dengine_sm.conformance._subject.shapes import read
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.conformance._subject.unequal_snapshots import Snapshot, differences
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import QueryError

_MOST_KEYS = 50


def reproducible_snapshots(trial: Trial) -> None:
    """Compare the snapshots of replicas that have reached one state in different ways."""

    def run(case: Case) -> None:
        def expect_checksum(how: str, driver: Driver) -> None:
            _expect_identical(case, how, expected, case.snapshot(driver))

        first = case.open(applied=case.chunks)
        half = len(case.chunks) // 2
        expected = case.snapshot(first)
        expect_checksum("that is repeated", first)

        home = trial.directory()
        other = case.open(home, name="another machine")
        other.apply_all([entry] for chunk in case.chunks[:half] for entry in chunk)
        middle = case.snapshot(other)
        if trial.subject.is_durable:
            other.stop()
            other = case.open(home, name="another machine")

        other.apply_all(case.chunks[half:])
        expect_checksum("after other chunks, an earlier snapshot and any restart", other)

        installed = case.open(name="a third machine")
        installed.install(*middle)
        installed.apply_all(case.chunks[half:])
        expect_checksum("after an install", installed)

    trial.explore(run)
    chunks = trial.sample(trial.effort(400, 2000, 20_000))
    trial.attempt(run, chunks)
    if trial.findings:
        return

    with trial.case(chunks) as case:
        first = case.open(applied=case.chunks)
        expected = case.snapshot(first)

        # Wait for the next second, because gzip and tar store the time in whole seconds.
        time.sleep(1 - time.time() % 1)
        (observed,) = trial.spawn(_snapshot, trial.directory(), case.chunks)
        _expect_identical(case, "in another process, a second later", expected, observed)


def _expect_identical(case: Case, how: str, own: Snapshot, other: Snapshot) -> None:
    expected, observed = (metadata.checksum.hex() for metadata, _ in (own, other))
    if expected != observed:
        case.history += differences(own, other)
        sides = Sides("the first snapshot", f"the snapshot {how}")
        case.expect_agreement(f"checksum of a snapshot {how}", expected, observed, sides)


def _snapshot(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock]
) -> Iterator[Snapshot]:
    driver = subject.open(directory)
    driver.apply_all(chunks)

    beside = directory.with_name(f"{directory.name}-snapshot")
    yield driver.snapshot(beside), beside


class _Asked:
    """A proxy for a machine, which notes the keys that are passed to `get` and `get_many`."""

    def __init__(self, machine: Any) -> None:
        self._machine = machine
        self.keys: dict[bytes, None] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def get(self, key: bytes) -> Any:
        self.keys[key] = None
        return self._machine.get(key)

    def get_many(self, keys: Sequence[bytes]) -> Any:
        return [*map(self.get, keys)]


def keys_of(driver: Driver) -> list[bytes]:
    """Return some keys of a machine: those that its workload's reads get, and those in a scan."""
    asked = _Asked(driver.machine)
    for ask in driver.reads.values():
        with suppress(Exception):  # the read may need the real machine, and fail on the proxy
            ask(asked)
    if driver.has_scan:
        rows = read(driver.machine, "scan_prefix", b"").entries
        asked.keys.update((key, None) for key, _ in rows)
    return [*asked.keys][:_MOST_KEYS]


def expect_bytes(trial: Trial, method: str) -> None:
    """Check the type of each answer of `method`, both in an empty state and in a filled state.

    `method` is "get" or "handle_query". `read` raises if an answer has the wrong type.
    """
    with trial.case(trial.sample(60)) as case:
        driver = case.open()
        for chunks in (), case.chunks:
            driver.apply_all(chunks)
            for argument in keys_of(driver) if method == "get" else trial.workload.queries:
                driver.note(f"{method}({argument!r})")
                with suppress(QueryError):
                    read(driver.machine, method, argument)


def several_keys(trial: Trial) -> None:
    """Compare `get_many` with `get` after each chunk, and from threads while chunks are applied."""
    with trial.case(trial.sample(trial.effort(200, 1000, 10_000))) as case:
        driver = case.open(applied=case.chunks)
        known_keys = keys_of(driver)
        keys = [*reversed(known_keys), b"no such key", *known_keys]
        case.expect("get_many([])", [], [*read(driver.machine, "get_many", [])])

        driver = case.open()
        states: list[list[Any]] = []
        for chunk in ((), *case.chunks):
            if chunk:
                driver.apply(chunk)
            states.append([*map(driver.machine.get, keys)])
            values = [*read(driver.machine, "get_many", keys)]
            sides = Sides("get()", "get_many()")
            case.expect_agreement("get_many(), compared with get()", states[-1], values, sides)

        for observation in observe(case, {"get_many()": lambda machine: [*machine.get_many(keys)]}):
            if observation.error or observation.value not in states:
                expected = "the values at the end of one chunk"
                case.expect(
                    "get_many() in another thread", expected, observation.error or observation.value
                )
