"""The store as a snapshot of etcd, which `etcdutl snapshot restore` turns into a member."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct

from dengine_sm._history.bolt import Pair, database
from dengine_sm.etcd._kv import key_value
from dengine_sm.etcd.messages import pb
from dengine_sm.kv import KeyValue, Lease

_REVISION = Struct(">QcQ")


def snapshot(
    entries: Iterable[KeyValue], leases: Iterable[Lease], revision: int, index: int, term: int
) -> bytes:
    """Return a database with the keys as they are at a revision, without their history."""
    keys: list[Pair] = []
    number = 0
    latest = 0
    for one in sorted(entries, key=lambda one: one.mod_revision):
        number = number + 1 if one.mod_revision == latest else 0
        latest = one.mod_revision
        value = key_value(one).SerializeToString()
        keys.append((_REVISION.pack(latest, b"_", number), value))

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
            b"lease": [
                (
                    one.lease.to_bytes(8, "big"),
                    pb.StoredLease(ID=one.lease, TTL=one.ttl_ms // 1000).SerializeToString(),
                )
                for one in sorted(leases, key=lambda one: one.lease)
            ],
            b"meta": meta.items(),
        }
    )
