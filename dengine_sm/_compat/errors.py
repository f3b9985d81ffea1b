"""Exceptions of the first 0.1 preview that only adapters and users' own code still raise."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dengine_sm.errors import CommitLogError, DEngineError, PluginError, SnapshotError


class ConcurrentApplyError(DEngineError):
    """`apply_chunk` was called during another call."""


class StateMachinePoisonedError(DEngineError):
    """A write failed; the machine must be restarted."""


class LogGapError(DEngineError):
    """An entry does not follow the last applied one."""

    def __init__(
        self, message: str, *, expected_index: int | None = None, observed_index: int | None = None
    ) -> None:
        super().__init__(message)
        self.expected_index = expected_index
        self.observed_index = observed_index


class LogOrderError(DEngineError):
    """A term or an applied id would decrease."""

    def __init__(self, message: str, *, last_applied: Any = None, observed: Any = None) -> None:
        super().__init__(message)
        self.last_applied = last_applied
        self.observed = observed


class SnapshotLabelError(SnapshotError):
    """A snapshot was requested with a `last_included` that is not the last applied entry."""


class StaleSnapshotError(SnapshotError):
    """A snapshot is older than the state."""


class CertificateError(PluginError):
    """A conformance certificate is required."""

    def __init__(
        self,
        message: str,
        *,
        name: str,
        path: Path | None = None,
        problems: Sequence[str] = (),
        command: str | None = None,
    ) -> None:
        super().__init__(message, name=name)
        self.path = path
        self.problems = tuple(problems)
        self.command = command


class SessionBusyError(CommitLogError):
    """A command was proposed in a session whose previous command had no known outcome yet.

    This is no longer raised, because a session now queues its commands.
    """
