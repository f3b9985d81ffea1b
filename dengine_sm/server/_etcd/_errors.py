"""Builds errors with exactly the codes and texts of etcd, because its clients compare both."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from dengine_sm._rpc import RpcError, Status
from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    RevisionError,
    UnsupportedError,
)
from dengine_sm.kv import _results
from dengine_sm.kv._commands import TOO_DEEP
from dengine_sm.kv._users import NOT_LOGGED_IN
from dengine_sm.log.store import RecordTooLargeError
from dengine_sm.node import CutOffError
from dengine_sm.node._replaced import ReplacedError
from dengine_sm.server._key_value.quota import NO_SPACE_TEXT, is_disk_full

_REASONS = {
    _results.TOO_LARGE: (Status.INVALID_ARGUMENT, "request is too large"),
    _results.KEY_NOT_FOUND: (Status.INVALID_ARGUMENT, "key not found"),
    _results.LEASE_NOT_FOUND: (Status.NOT_FOUND, "requested lease not found"),
    _results.LEASE_EXISTS: (Status.FAILED_PRECONDITION, "lease already exists"),
    _results.DUPLICATE_KEY: (Status.INVALID_ARGUMENT, "duplicate key given in txn request"),
    _results.COMPACTED: (Status.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    _results.FUTURE_REVISION: (Status.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
}


def error(status: Status, text: str) -> RpcError:
    """Return an error in etcd's form, whose message is "etcdserver: " followed by `text`."""
    return RpcError(status, f"etcdserver: {text}")


def rejection(reason: bytes | None) -> RpcError:
    """Return the error for a command that the key-value machine rejected."""
    return error(*_REASONS.get(reason or b"", (Status.INVALID_ARGUMENT, f"rejected: {reason!r}")))


def refusal(problem: Exception) -> RpcError | None:
    """Convert an exception to the error that etcd would give; None if the exception is a bug."""
    match problem:
        case RpcError(message=message) if message == NOT_LOGGED_IN:
            return error(Status.INVALID_ARGUMENT, "user name is empty")
        case RpcError(status=Status.UNAUTHENTICATED):
            return error(Status.UNAUTHENTICATED, "invalid auth token")
        case RpcError(status=Status.PERMISSION_DENIED):
            return error(Status.PERMISSION_DENIED, "permission denied")
        case RpcError():
            return problem
        case DecodeError() if "MaxDepth" in str(problem):  # only a transaction can nest
            return error(Status.INVALID_ARGUMENT, TOO_DEEP)
        case RevisionError():
            is_compacted = str(problem).startswith(_results.COMPACTED.decode())
            return rejection(_results.COMPACTED if is_compacted else _results.FUTURE_REVISION)
        case NotRunningError():
            return error(Status.UNAVAILABLE, "server stopped")
        case RecordTooLargeError():
            return rejection(_results.TOO_LARGE)
        case CommitLogError() if is_disk_full(problem):
            return RpcError(Status.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)
        case CommitLogError(is_lasting=True) if not isinstance(problem, ReplacedError):
            return RpcError(Status.FAILED_PRECONDITION, str(problem), is_lasting=True)
        case CommitLogError() | CutOffError():
            return error(Status.UNAVAILABLE, "no leader")
        case ProposalOutcomeUnknown():
            return error(Status.UNAVAILABLE, "request timed out")
        case CorruptionError():
            return error(Status.DATA_LOSS, "corrupt cluster")
        case UnsupportedError():
            return RpcError(Status.UNIMPLEMENTED, str(problem))
        case DEngineError():
            return RpcError(Status.INTERNAL, str(problem))

    return None
