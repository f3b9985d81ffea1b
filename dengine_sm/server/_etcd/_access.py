"""The rights that a user needs for each of etcd's calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from dengine_sm.kv._commands import changes_a_key_twice
from dengine_sm.kv._results import DUPLICATE_KEY
from dengine_sm.kv._state import end_of_prefix
from dengine_sm.kv._users import ROOT, Right, rights_for
from dengine_sm.server._etcd._errors import rejection
from dengine_sm.server._etcd._kv import delete_of, put_of, transaction_of
from dengine_sm.server._key_value.requests import no_rights


def _range(request: Any) -> Iterable[Right]:
    # A request without a key needs no right, so that the handler reports the missing key.
    return [Right("read", request.key, request.range_end)] if request.key else []


def _transaction(request: Any) -> Iterable[Right]:
    transaction = transaction_of(request)
    if changes_a_key_twice(transaction):  # etcd reports this before a missing right
        raise rejection(DUPLICATE_KEY)
    return rights_for(transaction)


def _watch(request: Any) -> Iterable[Right]:
    create = request.create_request
    is_new = request.HasField("create_request")
    return [Right("read", create.key or b"\0", create.range_end)] if is_new else []


def _lease(kind: str, request: Any) -> Iterable[Right]:
    return [Right(kind, lease=request.ID)] if request.ID > 0 else []


def _queue(request: Any) -> Iterable[Right]:
    prefix: bytes = request.name + b"/"
    of_keys = [Right(kind, prefix, end_of_prefix(prefix)) for kind in ("write", "read")]
    return [*of_keys, *_attaching_to(request.lease)]


def _attaching_to(lease: int) -> Iterable[Right]:
    """Return the right to attach a key to a lease, as `rights_for` asks it of a put."""
    return [Right("write", lease=lease)] if lease > 0 else []


def _leader(request: Any) -> Iterable[Right]:
    return [Right("write", request.leader.key)]


def _proclaim(request: Any) -> Iterable[Right]:
    return [*_leader(request), *_attaching_to(request.leader.lease)]


def _observe(request: Any) -> Iterable[Right]:
    prefix: bytes = request.name + b"/"
    return [Right("read", prefix, end_of_prefix(prefix))]


NEEDED: Mapping[str, Callable[[Any], Iterable[Right]]] = {
    "/etcdserverpb.KV/Range": _range,
    "/etcdserverpb.KV/RangeStream": _range,
    "/etcdserverpb.KV/Put": lambda request: rights_for(put_of(request)),
    "/etcdserverpb.KV/DeleteRange": lambda request: rights_for(delete_of(request)),
    "/etcdserverpb.KV/Txn": _transaction,
    "/etcdserverpb.Watch/Watch": _watch,
    "/etcdserverpb.Lease/LeaseGrant": no_rights,
    "/etcdserverpb.Lease/LeaseRevoke": lambda request: _lease("write", request),
    "/etcdserverpb.Lease/LeaseKeepAlive": lambda request: _lease("write", request),
    "/etcdserverpb.Lease/LeaseTimeToLive": lambda request: (
        _lease("read", request) if request.keys else []
    ),
    "/etcdserverpb.Lease/LeaseLeases": no_rights,
    "/v3lockpb.Lock/Lock": _queue,
    "/v3lockpb.Lock/Unlock": lambda request: [Right("write", request.key)],
    "/v3electionpb.Election/Campaign": _queue,
    "/v3electionpb.Election/Proclaim": _proclaim,
    "/v3electionpb.Election/Resign": _leader,
    "/v3electionpb.Election/Leader": _observe,
    "/v3electionpb.Election/Observe": _observe,
    "/etcdserverpb.Cluster/MemberList": no_rights,
    "/etcdserverpb.Maintenance/Alarm": lambda request: [Right(ROOT)] if request.action else [],
    "/etcdserverpb.Maintenance/Status": no_rights,
    "/etcdserverpb.Auth/UserGet": lambda request: [Right("user", request.name.encode())],
    "/etcdserverpb.Auth/RoleGet": lambda request: [Right("role", request.role.encode())],
}
"""For each method's path, a function that returns the rights that a request needs.

Methods that are not listed need the role `root`.
"""
