"""The errors of a server, which `connect` also gives for a node in its own process.

This module imports neither protobuf nor the server, so that a script can do without them.
"""

from __future__ import annotations

import logging

from dengine_sm._base.system.os_errors import note_need
from dengine_sm._rpc._messages import RpcError, Status
from dengine_sm._rpc._unix import path_in
from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    QueryError,
    ServerError,
    UnsupportedError,
)
from dengine_sm.log.store import RecordTooLargeError
from dengine_sm.node import CutOffError
from dengine_sm.node._snapshots.refusal import SnapshotRefusedError
from dengine_sm.node._versions.switch_refusal import NotDeployedError, SwitchRefusedError

logger = logging.getLogger("dengine_sm.server")


class InvalidRequestError(DEngineError):
    """The request is malformed or asks for what is not allowed; nothing was done."""


def status_for(call: str, error: Exception) -> Status:
    """Return the gRPC status for an exception of a call, and log an unexpected exception.

    INVALID_ARGUMENT and FAILED_PRECONDITION tell the client that nothing was committed. d-engine's
    client shows an error's text only for those two statuses and for UNAVAILABLE.
    """
    match error:
        case RpcError():
            return error.status
        case InvalidRequestError() | RecordTooLargeError():
            return Status.INVALID_ARGUMENT
        case SwitchRefusedError():
            # After FAILED_PRECONDITION, a client would ask its next server, and an outage of that
            # server would hide the refusal.
            return Status.INVALID_ARGUMENT
        case NotRunningError() | CommitLogError() | SnapshotRefusedError() | NotDeployedError():
            return Status.FAILED_PRECONDITION
        case UnsupportedError():
            return Status.UNIMPLEMENTED
        case CutOffError() | ProposalOutcomeUnknown():
            return Status.UNAVAILABLE
        case CorruptionError():
            return Status.DATA_LOSS
        case DEngineError():
            return Status.INTERNAL
        case _:
            logger.error("%s failed", call, exc_info=error)
            return Status.INTERNAL


def brief_text(error: QueryError) -> str:
    """Return a query error's message, cut to 4,000 characters and made valid as UTF-8.

    The message may quote the query, which can be long and can have any bytes.
    """
    return str(error)[:4000].encode(errors="backslashreplace").decode()


def cannot_listen(address: str, error: Exception) -> ServerError:
    """Return the error of a server that has failed to listen on an address."""
    advice = "; expected HOST:PORT with an address of this machine and a free port"
    if isinstance(error, OSError) and path_in(address):
        advice = ""
        note_need(error, "Unix sockets and file modes", may_be_denied=True)
    return ServerError(f"cannot listen on {address!r}: {error}{advice}", address=address)
