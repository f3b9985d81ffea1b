"""Keys over LMDB's limit of 511 bytes, stored as a trie that preserves their order.

A long key is split into segments, and each segment gets one row. The key of such a row has one of
two forms, where 00 is a zero byte and `PREFIX` carries the version of this layout:

    PREFIX parent segment 00    a *branch*: a full segment that longer keys continue
    PREFIX parent segment       the last segment; this row has the value

`parent` is the SHA-256 of the key of the branch above, or zeros for the first segment. So the key
of the last row can be computed from the long key alone, and a point read needs one lookup.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import takewhile

import lmdb

LIMIT = 511
RESERVED = b"\0\0dengine-long/"
"""The prefix of the trie's rows in every version. No key-value machine's row starts with 00 00."""
AFTER_RESERVED = RESERVED[:-1] + b"0"
PREFIX = RESERVED + b"1/"
_ROOT = PREFIX + bytes(32)
_SEGMENT = LIMIT - len(_ROOT) - 1


def _below(branch: bytes) -> bytes:
    return PREFIX + sha256(branch).digest()


def _row(parent: bytes, key: bytes, offset: int) -> bytes:
    end = offset + _SEGMENT
    return parent + key[offset:end] + (b"\0" if len(key) > end else b"")


def path(key: bytes) -> list[bytes]:
    """Return the row keys of a long key's segments, in order. The last row has the value."""
    rows = [_row(_ROOT, key, 0)]
    for offset in range(_SEGMENT, len(key), _SEGMENT):
        rows.append(_row(_below(rows[-1]), key, offset))
    return rows


def row_of(key: bytes) -> bytes:
    """Return the LMDB key under which the value of a key of any length is stored."""
    return key if len(key) <= LIMIT else path(key)[-1]


def are_among(keys: Iterable[bytes]) -> bool:
    """Tell whether any of these keys is longer than LMDB's limit."""
    return max(map(len, keys), default=0) > LIMIT


def _children(transaction: lmdb.Transaction[bytes], first: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Return the trie's rows from the row key `first` on, as far as they have the same parent."""
    cursor = transaction.cursor()
    parent = first[: len(_ROOT)]
    return takewhile(
        lambda row: row[0].startswith(parent), cursor if cursor.set_range(first) else ()
    )


def exist(transaction: lmdb.Transaction[bytes]) -> bool:
    """Tell whether the database has any key that is longer than LMDB's limit."""
    return any(_children(transaction, _ROOT))


def other_version(transaction: lmdb.Transaction[bytes]) -> str | None:
    """Return the name of the layout, if the database has long keys in one other than `PREFIX`."""
    cursor = transaction.cursor()
    for start in (RESERVED, PREFIX[:-1] + b"0"):
        row = cursor.key() if cursor.set_range(start) else b""
        if row.startswith(RESERVED) and not row.startswith(PREFIX):
            return b"/".join(row[2:].split(b"/")[:2]).decode(errors="replace")
    return None


def write_among(
    transaction: lmdb.Transaction[bytes], rows: Mapping[bytes, bytes | None]
) -> Mapping[bytes, bytes | None]:
    """Write those rows that have long keys, and return the others."""
    if not are_among(rows):
        return rows

    for key in [key for key in rows if len(key) > LIMIT]:
        write(transaction, key, rows[key])
    return {key: value for key, value in rows.items() if len(key) <= LIMIT}


def write(transaction: lmdb.Transaction[bytes], key: bytes, value: bytes | None) -> None:
    """Set a long key; for None, delete it and the branches that become empty."""
    *branches, leaf = path(key)
    if value is not None:
        transaction.cursor().putmulti([*((branch, b"") for branch in branches), (leaf, value)])
        return
    transaction.delete(leaf)
    while branches and not any(_children(transaction, _below(branches[-1]))):
        transaction.delete(branches.pop())


def scan(
    transaction: lmdb.Transaction[bytes], start: bytes, stop: bytes | None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the long keys in `[start, stop)` with their values, in key order."""
    levels = [_children(transaction, _row(_ROOT, start, 0))]
    key = b""
    while levels:
        row, value = next(levels[-1], (b"", b""))
        if not row:
            levels.pop()
            continue

        key = key[: (len(levels) - 1) * _SEGMENT] + row[len(_ROOT) : LIMIT - 1]
        if stop is not None and key >= stop:
            return

        if len(row) < LIMIT:
            yield key, value
        else:
            first = _row(_below(row), start if start.startswith(key) else b"", len(key))
            levels.append(_children(transaction, first))
