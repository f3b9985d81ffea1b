"""Exports the store as an etcd snapshot, which `etcdutl snapshot restore` turns into a member."""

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
    for entry in sorted(entries, key=lambda entry: entry.mod_revision):
        number = number + 1 if entry.mod_revision == latest else 0
        latest = entry.mod_revision
        value = key_value(entry).SerializeToString()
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
                    lease.lease.to_bytes(8, "big"),
                    pb.StoredLease(ID=lease.lease, TTL=lease.ttl_ms // 1000).SerializeToString(),
                )
                for lease in sorted(leases, key=lambda lease: lease.lease)
            ],
            b"meta": meta.items(),
        }
    )
