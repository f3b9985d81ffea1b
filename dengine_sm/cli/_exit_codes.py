"""Exit codes of `dengine-sm`, the only place that defines them."""

from __future__ import annotations

from dengine_sm.errors import (
    ClientError,
    CommitLogError,
    ConfigError,
    DEngineError,
    PluginError,
    ProposalOutcomeUnknown,
    QueryError,
    RevisionError,
    ServerError,
    UnsupportedError,
)

OK = 0
NEGATIVE = 1
USAGE = 2
CONFIG = 3
STORAGE = 4
REQUEST = 5
UNKNOWN = 6
NOT_COMPARED = 7
NOT_RUN = 127
INTERRUPTED = 130

MEANINGS = {
    OK: "done; also a node that SIGTERM or Ctrl-C told to stop",
    NEGATIVE: "done, and the answer is no: key absent, swap not matched, lock taken, "
    "lines refused, clauses not passed, deploy would fail, replay differs or is refused",
    USAGE: "the command line is wrong",
    CONFIG: "a location, the configuration, a plugin or an extra is wrong or missing",
    STORAGE: "storage refused or is damaged, or a node stopped itself",
    REQUEST: "server, log or backup unreachable, or request refused; nothing was written",
    UNKNOWN: "the request failed after it was sent; a write may or may not have happened. "
    "Also a lock that was lost",
    NOT_COMPARED: "`verify --replay` has found no recorded answer to compare",
    NOT_RUN: "the command of `lock` could not be started",
    INTERRUPTED: "interrupted by Ctrl-C",
}


def for_error(error: DEngineError) -> int:
    """Return the exit code that belongs to an error."""
    from dengine_sm.backup import TargetUnavailableError
    from dengine_sm.log.store import MissingLogError, StoreUnavailableError

    match error:
        case ProposalOutcomeUnknown():
            return UNKNOWN
        case ClientError():
            return REQUEST if error.outcome_known else UNKNOWN
        case RevisionError() | QueryError() | UnsupportedError():
            return REQUEST
        case ConfigError() | PluginError() | ServerError() | MissingLogError():
            return CONFIG
        case TargetUnavailableError() | StoreUnavailableError():
            return REQUEST
        case CommitLogError() if isinstance(error.__cause__, StoreUnavailableError | TimeoutError):
            return REQUEST
    return STORAGE
