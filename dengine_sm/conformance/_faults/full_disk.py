"""Simulates a full disk in a forked process, by a limit on the size of its files."""

from __future__ import annotations

import resource
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import CorruptionError, StorageError

SIZES = (0, 1.01)
"""The limits on file size to try, as multiples of the machine's largest file. With 0 nothing can be
written, and with 1.01 that file can grow by only a part of a record.
"""

OWN_TEST = "make a write fail in a test of your own"
"""The advice for the author of a plugin whose writes do not fail under the limit on file size,
because it buffers them or stores them on a server.
"""

_NO_CORRUPTION = (
    "StorageError, but not CorruptionError, after which a node rebuilds the state instead of "
    "waiting for room"
)
_REMEDY = "raise it from an OSError with errno.ENOSPC if the disk is full"
_REMEDY_OF_ENGINES = (
    "raise OSError, with errno.ENOSPC if the disk is full and errno.EIO for another I/O error, "
    "because the other errors of an engine count as corruption"
)

Look = tuple[LogId | None, Mapping[str, Any]]
"""A machine's `last_applied()` and the answers of its reads, without those that raise
`StorageError`; see `Driver.look`.
"""


@attrs.frozen
class FullDiskOutcome:
    """What happened when a machine applied and flushed chunks while its disk was full."""

    durable: LogId
    """The machine's `last_applied()` at the latest `flush` that returned."""
    call: str
    """The call that failed; empty if none did."""
    error: str
    is_storage_error: bool
    before: Look
    after: Look
    is_corruption: bool = False

    def expected_error(self, has_engine: bool) -> str:
        """Return the error that the failed call should have raised, as text for a finding.

        For a `CorruptionError`, the text also has the remedy. It is empty if no call failed, or if
        the call raised the right error.
        """
        if self.is_corruption:
            return f"{_NO_CORRUPTION}; {_REMEDY_OF_ENGINES if has_engine else _REMEDY}"
        return "" if self.is_storage_error else "StorageError"


def fill_disk(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], size: float
) -> Iterator[Any]:
    """Apply half of the log, go on while no file can grow beyond a limit, and then recover.

    Args:
        subject: the state machine.
        directory: an empty directory.
        chunks: the log.
        size: the limit, as a multiple of the size of the machine's largest file.

    Yields:
        First the `FullDiskOutcome`, after which the limit is lifted. Then a `Look` after a restart,
        and another `Look` after the rest of the log and a second restart. Between these, a string
        names each step before it is made, so that the caller can blame an error on the right call.
    """
    driver = subject.open(directory)
    half = (len(chunks) + 1) // 2  # the log may begin with an extra chunk of settings
    driver.apply_all(chunks[:half])
    driver.machine.flush()

    largest = max((path.stat().st_size for path in directory.rglob("*")), default=0)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(largest * size), hard_limit))
    yield _fail(driver, chunks[half:])
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard_limit, hard_limit))

    yield "stop()"
    driver.stop()
    yield "start()"
    driver = subject.open(directory)
    yield driver.look()

    yield "apply_chunk(the rest of the log)"
    for chunk in chunks:
        if chunk.first_index > driver.last_applied().index:
            driver.apply(chunk)

    # Restart once more. If the full disk has left a torn record, the records that were appended
    # after it may be unreadable at the next start.
    yield "stop()"
    driver.stop()
    yield "start()"
    driver.start()
    yield driver.look()


def _fail(driver: Driver, chunks: Sequence[EntryBlock]) -> FullDiskOutcome:
    before = driver.look()
    durable = driver.last_applied()
    for chunk in chunks:
        for call in ("apply_chunk", "flush"):
            try:
                if call == "apply_chunk":
                    driver.apply(chunk)
                else:
                    driver.machine.flush()
            except Exception as exc:
                return FullDiskOutcome(
                    durable,
                    call,
                    describe_error(exc),
                    is_storage_error=isinstance(exc, StorageError),
                    is_corruption=isinstance(exc, CorruptionError),
                    before=before,
                    after=driver.look(),
                )

            before = driver.look()

        durable = driver.last_applied()

    return FullDiskOutcome(durable, "", "", True, before, before)
