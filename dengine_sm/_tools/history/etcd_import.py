"""Writes key-value snapshots for `restore`: from a snapshot of etcd, or with a higher revision.

A snapshot of etcd needs the checksum that `etcdctl` appends, so a copy of `member/snap/db` is
refused. Keys keep their revisions, their versions, and the history since the last compaction.
Leases keep their ids and keys. Each lease gets its full TTL again, or what was left of it at etcd's
last lease checkpoint. A negative lease id is refused. Users, roles and whether authentication is
enabled are kept. Passwords are dropped, because etcd stores only bcrypt hashes of them. Members and
alarms are dropped too.
"""

from __future__ import annotations

import heapq
import mmap
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from dengine_sm._base.codec import encode
from dengine_sm._base.format_names import KEY_VALUE_FORMAT
from dengine_sm._tools.history.bolt import Database, Message
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import SnapshotError
from dengine_sm.kv._history import HistoryRow, Record
from dengine_sm.kv._revision_rise import NO_KEY, raise_revision
from dengine_sm.kv._state import (
    ATTACHED,
    DEADLINES,
    HEADER,
    HISTORY,
    LEASE,
    USERS,
    State,
    lease_bytes,
    stored_key,
)
from dengine_sm.kv._users import UNUSABLE_PASSWORD, Permission, User, Users
from dengine_sm.log._revision_entry import Rise
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._snapshot_file import read_rows, write_rows


def _write(directory: Path, state: State, rows: Iterable[tuple[bytes, bytes]]) -> SnapshotMetadata:
    """Write a key-value snapshot of the row `STATE` and the other `rows`, given in key order."""
    checksum = write_rows(directory, heapq.merge([(STATE, state.pack())], rows))
    return SnapshotMetadata(state.last_applied, checksum, KEY_VALUE_FORMAT)


def _history(records: Iterable[Record]) -> Iterator[tuple[bytes, bytes]]:
    history = HistoryRow()
    latest = 0
    number = 0
    for revision, row_key, before in records:
        number = number + 1 if revision == latest else 0
        latest = revision
        if history.add(revision, number, row_key, before):
            yield history.take_row()
    if history.revisions:
        yield history.take_row()


def _empty_history(revision: int) -> list[Record]:
    return [(revision, NO_KEY, None)] if revision > 1 else []


def _rows_in(snapshot_dir: Path) -> Iterator[tuple[bytes, bytes]]:
    for keys, values in read_rows(snapshot_dir):
        yield from zip(keys, values, strict=True)


def state_in(snapshot_dir: Path) -> State:
    """Return the bookkeeping of a key-value snapshot."""
    return State.unpack(next((row for key, row in _rows_in(snapshot_dir) if key == STATE), None))


def copy_with_rise(source: Path, rise: Rise, target: Path) -> SnapshotMetadata:
    """Write the state that a key-value snapshot has after one more entry, which is `rise`.

    The rows are copied as a stream, so that the state need not fit in memory.
    """
    state = state_in(source)
    state.index += 1
    raise_revision(state, rise)

    rows = _rows_in(source)
    kept_rows = (row for row in rows if row[0] != STATE and not row[0].startswith(HISTORY))
    return _write(target, state, heapq.merge(_history(_empty_history(state.revision)), kept_rows))


def from_etcd(file: Path, target: Path) -> tuple[SnapshotMetadata, list[str]]:
    """Convert a snapshot file of etcd into a key-value snapshot in the directory `target`.

    The result is the new snapshot's metadata, and a message for each thing that could not be
    imported, such as passwords.

    Raises:
        SnapshotError: the file is damaged, or has data that a node cannot store.
    """
    with (
        open(file, "rb") as etcd_file,
        mmap.mmap(etcd_file.fileno(), 0, prot=mmap.PROT_READ) as data,
    ):
        try:
            state, rows, losses = _read(Database(data))
        except (ValueError, IndexError, struct.error, RecursionError) as exc:
            raise SnapshotError(f"cannot read this snapshot of etcd: {exc}") from exc
    return _write(target, state, ((key, rows[key]) for key in sorted(rows))), losses


def _read(database: Database) -> tuple[State, dict[bytes, bytes], list[str]]:
    if not database.has(b"key") or not database.has(b"meta"):
        raise ValueError("it lacks the buckets 'key' and 'meta'")

    meta = {name: int.from_bytes(value[:8], "big") for name, value in database.bucket(b"meta")}
    state = State(term=meta.get(b"term") or 1, index=meta.get(b"consistent_index") or 1)
    compacted = max(meta.get(b"finishedCompactRev", 0), meta.get(b"scheduledCompactRev", 0))
    state.compacted = compacted or -1
    state.revision = max(compacted, 1)

    rows, records = _read_keys(database, state)
    state.keys = len(rows)
    state.middle = state.revision
    losses = _add_leases(database, state, rows)
    rows.update(_history(records))

    users, passwords = _read_users(database)
    if users != Users():
        rows[USERS] = users.to_command()

    if passwords:
        losses.append(
            f"etcd's password hashes cannot be used, so {', '.join(map(repr, passwords))} cannot "
            "log in yet; start the node with a [server] root_token, and set their passwords with "
            "'dengine-sm user add NAME --password'"
        )

    return state, rows, losses


def _read_keys(database: Database, state: State) -> tuple[dict[bytes, bytes], list[Record]]:
    """Read the keys of an etcd database; return each key's present row, and the list of changes.

    This also sets `state.revision` and `state.compacted` from the revisions that it finds.
    """
    rows: dict[bytes, bytes] = {}
    records = _empty_history(state.compacted)
    for revision_key, value in database.bucket(b"key"):
        revision = int.from_bytes(revision_key[:8], "big")
        entry = Message(value)
        key = entry.data(1)
        # `etcdutl snapshot restore --bump-revision` writes a row that has only a revision.
        row_key = stored_key(key) if key else NO_KEY

        if revision > state.revision + 1:  # a history with a gap cannot be replayed
            state.compacted = revision
            records = []
        if revision >= max(state.compacted, 2):
            records.append((revision, row_key, rows.get(row_key)))

        state.revision = max(state.revision, revision)
        if row_key == NO_KEY or revision_key[17:] == b"t":  # 't' marks a tombstone
            rows.pop(row_key, None)
        else:
            header = revision, revision - entry.number(2), entry.number(4), entry.number(6)
            rows[row_key] = HEADER.pack(*header) + entry.data(5)

    return rows, records


def _add_leases(database: Database, state: State, rows: dict[bytes, bytes]) -> list[str]:
    """Add rows for the leases of an etcd database to `rows`, and attach each lease's keys to it.

    As in etcd, the TTLs start again at the restore. The result has a message for the user if some
    keys name a lease that is missing.
    """
    leased_keys: list[tuple[bytes, int]] = []
    for key, row in rows.items():
        if lease := HEADER.unpack_from(row)[3]:
            leased_keys.append((key, lease))

    for _, value in database.bucket(b"lease"):
        message = Message(value)
        if (lease_id := message.number(1)) <= 0:
            raise ValueError(f"a lease has the id {lease_id}, expected a positive one; revoke it")
        ttl_ms = message.number(2) * 1000
        # etcd stores the remaining TTL only at its lease checkpoints.
        deadline_ms = message.number(3) * 1000 or ttl_ms
        rows[LEASE + lease_bytes(lease_id)] = encode([ttl_ms, deadline_ms])
        rows[DEADLINES.key(deadline_ms, lease_bytes(lease_id))] = b""
        state.leases += 1

    detached_count = 0
    for key, lease in leased_keys:
        if LEASE + lease_bytes(lease) in rows:
            rows[ATTACHED + lease_bytes(lease) + key] = b""
        else:
            rows[key] = (
                HEADER.pack(*HEADER.unpack_from(rows[key])[:3], 0) + rows[key][HEADER.size :]
            )
            detached_count += 1

    return (
        [f"{detached_count} keys name a missing lease, and will not expire"]
        if detached_count
        else []
    )


def _read_users(database: Database) -> tuple[Users, list[str]]:
    """Return users and roles, and the names of the users that had a password."""
    users = Users(is_enabled=dict(database.bucket(b"auth")).get(b"authEnabled") == b"\1")
    passwords = []
    for name, value in database.bucket(b"authRoles"):
        messages = map(Message, Message(value).repeated(2))
        permissions = [
            Permission(permission.number(1), permission.data(2), permission.data(3))
            for permission in messages
        ]
        users = users.with_role(name.decode(), permissions)

    for name, value in database.bucket(b"authUsers"):
        message = Message(value)
        roles = sorted(role.decode() for role in message.repeated(3))
        # A user who had a password gets one that never matches. Leaving it empty would not do,
        # because etcd's API changes the password only of a user who has one.
        password = UNUSABLE_PASSWORD if message.data(2) else ""
        users = users.with_user(User(name.decode(), tuple(roles), password))
        if password:
            passwords.append(name.decode())

    return users, passwords
