"""Exports the store as an etcd snapshot, which `etcdutl snapshot restore` turns into a member."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence, Set
from itertools import count
from struct import Struct

from dengine_sm._rpc.etcd import pb
from dengine_sm._tools.history.bolt import Pair, database
from dengine_sm.kv import KeyValue, Lease
from dengine_sm.server._etcd._kv import key_value

_REVISION = Struct(">QcQ")
_FIRST_NEW_LEASE = 1 << 62
LONGEST_TTL_S = 9_000_000_000
"""etcd's limit. A longer TTL overflows there, and its lease ends at once."""


def snapshot(
    entries: Iterable[KeyValue], leases: Sequence[Lease], revision: int, index: int, term: int
) -> bytes:
    """Return a database with the keys as they are at a revision, without their history.

    `leases` includes the private leases of the keys that have a TTL of their own.
    """
    etcd_ids = _etcd_ids({lease.lease for lease in leases})

    keys: list[Pair] = []
    number = 0
    latest = 0
    for entry in sorted(entries, key=lambda entry: entry.mod_revision):
        number = number + 1 if entry.mod_revision == latest else 0
        latest = entry.mod_revision
        message = key_value(entry)
        message.lease = etcd_ids.get(entry.lease, entry.lease)
        keys.append((_REVISION.pack(latest, b"_", number), message.SerializeToString()))

    compacted = _REVISION.pack(revision, b"_", 0)
    meta = {
        b"consistent_index": index.to_bytes(8, "big"),
        b"finishedCompactRev": compacted,
        b"scheduledCompactRev": compacted,
        b"term": term.to_bytes(8, "big"),
    }
    return database(
        {
            b"key": keys,
            b"lease": sorted(_lease_row(etcd_ids[lease.lease], lease) for lease in leases),
            b"meta": meta.items(),
        }
    )


def _etcd_ids(lease_ids: Set[int]) -> dict[int, int]:
    """Return each lease's id in etcd. A private lease, whose id is negative, gets an unused one."""
    unused = (etcd_id for etcd_id in count(_FIRST_NEW_LEASE) if etcd_id not in lease_ids)
    return {own: own if own > 0 else next(unused) for own in sorted(lease_ids)}


def _lease_row(etcd_id: int, lease: Lease) -> Pair:
    # etcd begins each TTL anew. Nobody renews a key's own TTL, so that gets only what is left.
    ttl_ms = lease.ttl_ms if lease.lease > 0 else lease.remaining_ms
    ttl_s = min(max(1, math.ceil(ttl_ms / 1000)), LONGEST_TTL_S)
    stored = pb.StoredLease(ID=etcd_id, TTL=ttl_s)
    return etcd_id.to_bytes(8, "big"), stored.SerializeToString()
