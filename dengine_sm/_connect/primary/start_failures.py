"""Decides whether a process tries again after its node has failed to start.

After a custom machine has raised in `apply`, each worker tries to start the node once. If that
fails, the worker's calls raise the cause, and trigger another start at most every 10 s. The outcome
of a command that was under way is unknown.
"""

from __future__ import annotations

import os

from dengine_sm._adapters.rejected import Rejected
from dengine_sm._base.concurrency.call_errors import is_lasting
from dengine_sm._base.format_names import is_older
from dengine_sm._base.system.shortage import is_shortage
from dengine_sm._connect.calls.self_calls import SelfCallError
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm.errors import (
    ClientError,
    ConfigError,
    DEngineError,
    PluginError,
    QueryError,
    SnapshotError,
    StateDivergenceError,
    StorageError,
    StorageFormatError,
    UpgradeRequiredError,
)
from dengine_sm.files import is_full_disk
from dengine_sm.node._state.failed_command import failed_command
from dengine_sm.node._versions.refusals import OutvotedError
from dengine_sm.plugins._locations.log_urls import is_cache

_AFTER_LASTING_MS = 10_000
"""After a start has failed in a way that a retry would repeat, the next start waits this long.

Even then, only a call causes that start.
"""
_CACHE_FAULTS = 3
"""This many starts in a row may fail on a cache directory's files before calls raise the error."""


class StartFailures:
    """Classifies the failed starts of one process's node, and decides when to try again.

    A failure is called lasting if each further start would fail in the same way.
    """

    def __init__(self, worker: WorkerState) -> None:
        self._worker = worker
        self.gave_up_ms: int | None = None
        """When a start failed in a way that a retry would repeat, as a time since boot.

        No start is tried while this is set. A later call resets it to None.
        """
        self.cache_faults = 0

    def excuse(self, error: Exception) -> bool:
        """Tell whether to retry a failed start of the node without reporting its error.

        The data directory of a shared log's URL is only a cache, and may be deleted during a start.
        A failure that this could explain is retried, but only a few times in a row. After False,
        the connection's calls raise the error.
        """
        is_excused = self.cache_faults < _CACHE_FAULTS and self._may_be_wiped(error)
        if is_excused:
            self.cache_faults += 1
        return is_excused

    def _may_be_wiped(self, error: Exception) -> bool:
        directory = self._worker.directory
        if not is_cache(directory.config) or isinstance(error, StorageFormatError):
            return False
        if is_lasting(error):
            return False
        is_file_error = isinstance(error, StorageError | SnapshotError | OSError)
        return is_file_error or not os.path.exists(directory.path / "LOCK")

    def is_lasting(self, error: Exception) -> bool:
        """Tell whether each further start of a custom machine's node would fail in the same way.

        That is assumed if the machine's own code has raised, a command has failed, the plugin
        cannot be loaded, or the state has the wrong format or has diverged. A command that has met
        a full disk does not count, nor does a lack of resources outside a command. For a `Machine`,
        the result is always False.
        """
        if _is_passing(error):
            return False
        return self._worker.machine.deploys_at_start and (
            isinstance(error, PluginError | StorageFormatError | StateDivergenceError)
            or is_machines_own(error)
            or (failed_command(error) is not None and not is_full_disk(error))
        )

    def explain_lasting_failure(self, is_known: bool) -> None:
        """Raise a `ClientError` for a call, if a failed start's own error would mislead.

        This applies only to a lasting failure, which each further start would repeat. For example,
        an exception from the machine's `load` would seem to come from the call itself.

        Someone may remove the failure's cause, so this method also allows another start from time
        to time. `is_known` says that the call has certainly not run.
        """
        worker = self._worker
        if (error := worker.own.failure) is None or not self.is_lasting(error):
            return
        if isinstance(error, DEngineError) and not is_machines_own(error):
            error.is_lasting = True

        since_ms = self.gave_up_ms
        is_due = since_ms is not None and worker.clock.boot_ms() >= since_ms + _AFTER_LASTING_MS
        if is_due and not isinstance(error, UpgradeRequiredError | OutvotedError):
            self.gave_up_ms = None

        # This code is too old for the data, but a live process with a higher version can take over.
        # So the call gets a temporary error, and waits for that process.
        if isinstance(error, StorageFormatError) and worker.membership.has_higher_version():
            raise ClientError(str(error), code="UNAVAILABLE")

        if is_machines_own(error):  # unwrapped, it would seem to come from this call
            raise ClientError(
                f"the node cannot start, because {worker.machine.cls.__name__} has raised "
                f"{type(error).__name__}: {error}; start a worker with corrected code",
                code="INTERNAL",
                is_lasting=True,
            ) from error

        if not is_known:
            text = f"{type(error).__name__}: {error}"
            raise ClientError(text, code="UNAVAILABLE", is_lasting=True)


def is_machines_own(error: Exception) -> bool:
    """Tell whether the error of a failed start was raised by the state machine's own code."""
    if isinstance(error, ClientError) and failed_command(error):  # `apply` has made a failing call
        return True
    if isinstance(error, Rejected | QueryError | SelfCallError):
        return True
    return not (isinstance(error, DEngineError) or _is_passing(error))


def _is_passing(error: Exception) -> bool:
    """Tell whether a start has failed for lack of a resource, such as memory, and may work later.

    A shortage in a command does not count, because the command may have caused it.
    """
    return is_shortage(error) and not failed_command(error)


def not_deployed(own: str, deployed: str) -> ConfigError:
    """Return the error for a client whose custom machine has a version that is not deployed.

    `own` is the client's `snapshot_format`, and `deployed` is the one that the service runs.
    """
    return ConfigError(
        f"the service runs {deployed!r}, and could misread a command of {own!r}; deploy that "
        "version first: only a process that calls serve() does that, and a client deploys nothing"
    )


def other_version(own: str, deployed: str) -> DEngineError:
    """Return the error for a process whose commands a custom machine has refused.

    The process has the version `own`, and the service runs `deployed`. The error says which of the
    two has to be upgraded.
    """
    if is_older(own, deployed):
        return UpgradeRequiredError(
            f"the service runs {deployed!r}, and takes no command of {own!r}: this process needs "
            f"the upgrade. The command has not run; start the process with {deployed!r}",
            expected=own,
            observed=deployed,
        )
    return not_deployed(own, deployed)
