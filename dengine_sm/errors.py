"""The exceptions of the package. All derive from `DEngineError` and carry their values.

DEngineError
├── NotRunningError              the machine or node is stopped
├── StorageError                 the disk refused: full, failing, no permission
│   ├── CorruptionError          stored bytes are damaged or missing
│   ├── StorageLockedError       another process uses the directory
│   ├── StorageFormatError       the data has an unknown, newer or foreign format
│   │   └── UpgradeRequiredError the log has a later version of the state machine
│   └── DataLossError            starting would lose committed data; `dengine-sm recover`
├── SnapshotError                a snapshot is damaged or of an unknown format
│   └── SnapshotCorruptionError, SnapshotFormatError
├── StateDivergenceError         this node's state differs from that of the others
├── PluginError                  a plugin is missing, does not load or breaks the contract
│   └── BackendNotFoundError, BackendConflictError, BackendLoadError, ContractViolationError
├── ConfigError                  the configuration is wrong; carries every problem
├── CommitLogError               the log refused; nothing was committed
├── ProposalOutcomeUnknown       the command may or may not be committed
├── SessionExpiredError          the state does not know a session any more
├── ResultLostError              a command was applied once, and its result is gone
├── QueryError                   a custom state machine cannot answer this query
├── UnsupportedError             the state machine does not have what a call needs
├── RevisionError                a revision of the key-value store is too old, or in the future
├── ServerError                  a server could not begin to listen
└── ClientError                  a server answered with an error, or not at all
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any


class DEngineError(Exception):
    """Base of all errors that dengine_sm raises on purpose."""

    is_lasting = False
    """True if waiting is known not to help, as with a wrong password. No retry follows then."""

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Let `pickle` and `copy` rebuild the error from its attributes, without `__init__`.

        By default they would call the class with `self.args`. That would fail for this package's
        errors whose constructors need further arguments.
        """
        cls = type(self)
        if not getattr(cls.__init__, "__module__", "").startswith("dengine_sm."):
            # A user's constructor may set state that is not in `vars(self)`, so it has to run.
            return super().__reduce__()
        return partial(cls.__new__, cls), self.args, vars(self)


class NotRunningError(DEngineError):
    """The machine or node is stopped; nothing was read or changed."""


class BatchError(DEngineError):
    """Commands of `execute_many` have failed, or its input was not read to the end.

    `outcomes` has an item for each command that was read, in order: what `execute` would have
    returned, or the exception that it would have raised. The command of a `ClientError` has not
    run if `outcome_known` is true; otherwise it may have run, or may still run. The error's
    `__cause__` is the exception of the input if that has raised one, and otherwise the first
    exception in `outcomes`.

    After an outage, send the input again from the first outcome that is neither a result nor a
    rejection by your own code. The commands must be safe to repeat. Ctrl-C or a cancellation gives
    you no outcomes, and the commands that were already sent may still run.
    """

    def __init__(self, message: str, outcomes: list[Any]) -> None:
        super().__init__(message)
        self.outcomes = outcomes


class ResultLostError(DEngineError):
    """A command was committed and applied once, but its result is lost or too large to send.

    Do not send the command again. Its session stays usable.
    """


class QueryError(DEngineError):
    """A query of a custom state machine is malformed. It is the caller's error; nothing changed."""


class UnsupportedError(DEngineError):
    """The state machine does not have the capability that a call needs; nothing was done.

    Of a custom state machine, `query_bytes` needs `SupportsQueries`, and `scan` needs
    `SupportsScan`. `dengine-sm user` needs `SupportsUsers`; without that, log in with the root
    token. Transactions, leases, locks and watches of keys need a key-value machine, and a node's
    `execute` and `query` need a `Machine`. Snapshots, backups, restores, the history and clusters
    work for every machine.

    A client raises `ClientError` instead, with the code `UNIMPLEMENTED`, or `NOT_FOUND` for the
    queries and jobs of a `Machine`.
    """


class StorageError(DEngineError):
    """The storage refused: disk full, I/O error, missing permission."""

    def __init__(self, message: str, *, path: Path | None = None) -> None:
        super().__init__(message)
        self.path = path


class CorruptionError(StorageError):
    """Stored bytes are damaged or missing; nothing was read as data.

    A node rebuilds a damaged state by itself. For the log and snapshots see `DataLossError`.
    `offset` is the first byte in doubt; 0 if that is not known.
    """

    def __init__(self, message: str, *, path: Path | None = None, offset: int = 0) -> None:
        super().__init__(message, path=path)
        self.offset = offset


class StorageLockedError(StorageError):
    """Another process uses the directory."""


class StorageFormatError(StorageError):
    """The data has an unknown, newer or foreign format, and was left untouched."""

    def __init__(
        self,
        message: str,
        *,
        path: Path | None = None,
        expected: str | None = None,
        observed: str | None = None,
    ) -> None:
        super().__init__(message, path=path)
        self.expected = expected
        self.observed = observed


class UpgradeRequiredError(StorageFormatError):
    """The data has a later version of the state machine (`observed`) than the code (`expected`).

    The node has applied nothing of that version, and its data stays usable.
    """


class DataLossError(StorageError):
    """Starting would lose committed data: the log or snapshots are missing or damaged.

    `dengine-sm recover` shows what is left, and goes on from it by an explicit choice.
    """


class SnapshotError(DEngineError):
    """A snapshot is damaged, unreadable or of an unknown format; the state is unchanged."""

    def __init__(
        self, message: str, *, path: Path | None = None, expected: Any = None, observed: Any = None
    ) -> None:
        super().__init__(message)
        self.path = path
        self.expected = expected
        self.observed = observed


class SnapshotCorruptionError(SnapshotError):
    """A snapshot is damaged."""


class SnapshotFormatError(SnapshotError):
    """A snapshot has a format that this machine does not read."""


class StateDivergenceError(DEngineError):
    """Nodes that applied the same entries hold different states; this one must not serve.

    `log_id` is the first id known to differ, `last_equal` the last one known to be equal.
    """

    def __init__(self, message: str, *, log_id: Any, last_equal: Any = None) -> None:
        super().__init__(message)
        self.log_id = log_id
        self.last_equal = last_equal


class PluginError(DEngineError):
    """A plugin is missing, does not load, or its backend breaks the contract.

    `name` is the plugin's; `findings` has a sentence for each thing that is wrong.
    """

    def __init__(self, message: str, *, name: str = "", findings: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.name = name
        self.findings = tuple(findings)


class BackendNotFoundError(PluginError):
    """No plugin registers this name; `installed` lists the registered ones."""

    def __init__(self, message: str, *, name: str, installed: Sequence[str] = ()) -> None:
        super().__init__(message, name=name)
        self.installed = tuple(installed)


class BackendConflictError(PluginError):
    """Several `distributions` register one name."""

    def __init__(self, message: str, *, name: str, distributions: Sequence[str]) -> None:
        super().__init__(message, name=name)
        self.distributions = tuple(distributions)


class BackendLoadError(PluginError):
    """A plugin cannot be imported, or misuses a hook."""

    def __init__(self, message: str, *, name: str, distribution: str | None = None) -> None:
        super().__init__(message, name=name)
        self.distribution = distribution


class ContractViolationError(PluginError):
    """A state machine breaks the contract."""


class ConfigError(DEngineError):
    """The configuration is wrong; `problems` has a sentence for each place."""

    def __init__(self, message: str, *, problems: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.problems = tuple(problems) or (message,)


class CommitLogError(DEngineError):
    """The commit log refused or failed; nothing of the call was committed."""

    def __init__(self, *args: object, is_lasting: bool = False) -> None:
        super().__init__(*args)
        self.is_lasting = is_lasting


class ProposalOutcomeUnknown(DEngineError):  # noqa: N818 - names an outcome, not a failure
    """The command may or may not be committed; it was not acknowledged.

    This is not a `CommitLogError`, after which a retry is safe. The command can still commit after
    a later read, so retry it only in a session, or with an idempotency key or a request id.
    """


class SessionExpiredError(DEngineError):
    """The state does not know a session any more, or another client uses it.

    `outcome_known` is True when the command was not executed and never will be; False when an
    earlier attempt of it may have been.
    """

    def __init__(self, message: str, *, session_id: int, outcome_known: bool) -> None:
        super().__init__(message)
        self.session_id = session_id
        self.outcome_known = outcome_known


class RevisionError(DEngineError):
    """A revision of the key-value store cannot be read: it is compacted, or in the future.

    `revision` is that of the store, `compacted` the oldest one that can be read.
    """

    def __init__(self, message: str, *, revision: int, compacted: int) -> None:
        super().__init__(message)
        self.revision = revision
        self.compacted = compacted


class ServerError(DEngineError):
    """A server could not begin to listen on `address`; the node is as before."""

    def __init__(self, message: str, *, address: str) -> None:
        super().__init__(message)
        self.address = address


class ClientError(DEngineError):
    """A server answered with an error, or did not answer in time.

    `code` is the name of the gRPC status or of d-engine's error code; `outcome_known` is False
    when a write may or may not have happened.

    The code `CLOSED` means that this process has ended the call, as by `close()`. It is not
    `is_lasting`, because a connection opens again at its next call; so end a retry loop at it.

    An overloaded service sheds calls with the code `RESOURCE_EXHAUSTED`; they never run. The node
    first finishes the commands that it has accepted, which can take several times `timeout_s`. A
    server sheds gRPC calls that have a deadline, except those of etcd's API.

    A task's calls, the rows of `execute_many`, resent commands that may have run, watches and
    blocking local queries are never shed, though they can time out at first. A task's own threads
    count only if they have its context, as with `asyncio.to_thread`.

    A `Machine`'s slow queries are no overload while they only wait, and the process that runs them
    is idle.
    """

    def __init__(
        self, message: str, *, code: str, outcome_known: bool = True, is_lasting: bool = False
    ) -> None:
        super().__init__(message)
        self.is_lasting = is_lasting
        self.code = code
        self.outcome_known = outcome_known
