"""Errors with the codes and texts of etcd, which its clients compare."""

from __future__ import annotations

from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    RevisionError,
)
from dengine_sm.etcd._space import NO_SPACE_TEXT, is_disk_full
from dengine_sm.kv import _results
from dengine_sm.node import CutOffError
from dengine_sm.rpc import RpcError, Status
from dengine_sm.users import NOT_LOGGED_IN

_TEXTS = {
    "etcdserver: key is not provided": Status.INVALID_ARGUMENT,
    "etcdserver: key not found": Status.INVALID_ARGUMENT,
    "etcdserver: value is provided": Status.INVALID_ARGUMENT,
    "etcdserver: invalid sort option": Status.INVALID_ARGUMENT,
    "etcdserver: invalid comparison": Status.INVALID_ARGUMENT,
    "etcdserver: lease is provided": Status.INVALID_ARGUMENT,
    "etcdserver: too many operations in txn request": Status.INVALID_ARGUMENT,
    "etcdserver: duplicate key given in txn request": Status.INVALID_ARGUMENT,
    "etcdserver: request is too large": Status.INVALID_ARGUMENT,
    "etcdserver: mvcc: required revision has been compacted": Status.OUT_OF_RANGE,
    "etcdserver: mvcc: required revision is a future revision": Status.OUT_OF_RANGE,
    "etcdserver: requested lease not found": Status.NOT_FOUND,
    "etcdserver: lease already exists": Status.FAILED_PRECONDITION,
    "etcdserver: too large lease TTL": Status.OUT_OF_RANGE,
    "etcdserver: authentication is not enabled": Status.FAILED_PRECONDITION,
    "etcdserver: root user does not exist": Status.FAILED_PRECONDITION,
    "etcdserver: root user does not have root role": Status.FAILED_PRECONDITION,
    "etcdserver: user name is empty": Status.INVALID_ARGUMENT,
    "etcdserver: user name already exists": Status.FAILED_PRECONDITION,
    "etcdserver: user name not found": Status.FAILED_PRECONDITION,
    "etcdserver: role name is empty": Status.INVALID_ARGUMENT,
    "etcdserver: role name already exists": Status.FAILED_PRECONDITION,
    "etcdserver: role name not found": Status.FAILED_PRECONDITION,
    "etcdserver: role is not granted to the user": Status.FAILED_PRECONDITION,
    "etcdserver: permission not given": Status.INVALID_ARGUMENT,
    "etcdserver: permission is not granted to the role": Status.FAILED_PRECONDITION,
    "etcdserver: invalid auth management": Status.INVALID_ARGUMENT,
    "etcdserver: authentication failed, invalid user ID or password": Status.INVALID_ARGUMENT,
    "etcdserver: invalid auth token": Status.UNAUTHENTICATED,
    "etcdserver: permission denied": Status.PERMISSION_DENIED,
    "etcdserver: server stopped": Status.UNAVAILABLE,
    "etcdserver: no leader": Status.UNAVAILABLE,
    "etcdserver: request timed out": Status.UNAVAILABLE,
    "etcdserver: corrupt cluster": Status.DATA_LOSS,
}
_REASONS = {
    _results.TOO_LARGE: "etcdserver: request is too large",
    _results.KEY_NOT_FOUND: "etcdserver: key not found",
    _results.LEASE_NOT_FOUND: "etcdserver: requested lease not found",
    _results.LEASE_EXISTS: "etcdserver: lease already exists",
    _results.DUPLICATE_KEY: "etcdserver: duplicate key given in txn request",
    _results.COMPACTED: "etcdserver: mvcc: required revision has been compacted",
    _results.FUTURE_REVISION: "etcdserver: mvcc: required revision is a future revision",
}


def error(text: str) -> RpcError:
    """Return one of etcd's errors; those of its recipes have no code of their own."""
    return RpcError(_TEXTS.get(text, Status.UNKNOWN), text)


def rejection(reason: bytes | None) -> RpcError:
    """Return the error for a command that the key-value machine rejected."""
    return error(_REASONS.get(reason or b"", f"etcdserver: rejected: {reason!r}"))


def refusal(problem: Exception) -> RpcError | None:
    """Return the error for a problem of the node; None for a bug."""
    match problem:
        case RpcError(message=message) if message == NOT_LOGGED_IN:
            return error("etcdserver: user name is empty")
        case RpcError(status=Status.UNAUTHENTICATED):
            return error("etcdserver: invalid auth token")
        case RpcError(status=Status.PERMISSION_DENIED):
            return error("etcdserver: permission denied")
        case RpcError():
            return problem
        case RevisionError():
            is_compacted = str(problem).startswith(_results.COMPACTED.decode())
            return rejection(_results.COMPACTED if is_compacted else _results.FUTURE_REVISION)
        case NotRunningError():
            return error("etcdserver: server stopped")
        case CommitLogError() if is_disk_full(problem):
            return RpcError(Status.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)
        case CommitLogError() | CutOffError():
            return error("etcdserver: no leader")
        case ProposalOutcomeUnknown():
            return error("etcdserver: request timed out")
        case CorruptionError():
            return error("etcdserver: corrupt cluster")
        case DEngineError():
            return RpcError(Status.INTERNAL, str(problem))
    return None
