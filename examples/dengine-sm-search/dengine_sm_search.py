"""The backend `search`: a full-text index on SQLite's FTS5, as a `BaseStateMachine`.

The commands are `put ID TEXT` and `delete ID`, where ID is a number and TEXT is UTF-8. `get` takes
an id. A query is an FTS5 expression, and its answer is a JSON list of ids, best match first.

SQLite has no checksums, and a flipped bit in an index can drop a match without any error. So the
database has every table twice: each write goes to both copies, and each read compares them.
That doubles the space and the time. Damage to SQLite's write-ahead log can undo a part of a commit
in both copies, so `start` also reads the whole database, and compares it with a digest.

Ties in the ranking are broken by id, so that the order does not depend on a replica's history.
Run all replicas with the same build of SQLite, which computes the ranking in floating point.
"""

import errno
import hashlib
import json
import os
import re
import sqlite3
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import lru_cache
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dengine_sm import (
    ApplyResult,
    Backend,
    BaseStateMachine,
    CorruptionError,
    Entry,
    LogId,
    NotRunningError,
    Outcome,
    QueryError,
    SnapshotError,
    SnapshotMetadata,
    StorageError,
    Survives,
    hookimpl,
    in_thread,
)
from dengine_sm.files import make_directory, storage_errors, sync_path
from dengine_sm.snapshots import checksum_of

if TYPE_CHECKING:
    from dengine_sm.conformance import Workload

ID = re.compile(rb"0|[1-9][0-9]{0,17}")
MAX_QUERY_BYTES = 1000
SNAPSHOT_FILE = "documents.jsonl"
COPIES = ("original", "mirror")
DISK_ERRORS = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN", "SQLITE_BUSY")
FULL_DISK_ERRORS = ("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE")
# On free-threaded Python, a statement that an idle thread has cached keeps a closed database open.
CACHED_STATEMENTS = 0 if "t" in sys.abiflags else 128

# In SQL, {0} stands for the name of a copy.
CREATE_INDEX = "CREATE VIRTUAL TABLE IF NOT EXISTS {0} USING fts5(text)"
CREATE_STATE = "CREATE TABLE IF NOT EXISTS {0}_state AS SELECT 0 term, 0 position, 0 digest"
DOCUMENTS = "SELECT rowid, text FROM {0} ORDER BY rowid"
# The id breaks ties, so that the order does not depend on the layout of the index.
SEARCH = "SELECT rowid FROM {0} WHERE {0} MATCH ? ORDER BY rank, rowid LIMIT 100"


def connect(path: Path) -> sqlite3.Connection:
    """Open a connection. With a write-ahead log, readers and the writer do not block each other."""
    db = sqlite3.connect(
        path, isolation_level=None, check_same_thread=False, cached_statements=CACHED_STATEMENTS
    )
    try:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA journal_size_limit = 4194304")
        db.execute("PRAGMA synchronous = NORMAL")
    except BaseException:
        db.close()
        raise
    return db


def translated(error: Exception, path: Path) -> StorageError:
    """Return the contract's error for an error of SQLite (CRASH-4, READ-4)."""
    name = getattr(error, "sqlite_errorname", "")
    if name in FULL_DISK_ERRORS:
        # A node waits for room if an error has the system's message, which SQLite's does not.
        return StorageError(f"{path}: {os.strerror(errno.ENOSPC)}", path=path)

    kind = StorageError if name.startswith(DISK_ERRORS) else CorruptionError
    return kind(f"{path}: {error}", path=path)


def write(db: sqlite3.Connection, sql: str, *args: object) -> None:
    """Run a statement on both copies."""
    for copy in COPIES:
        db.execute(sql.format(copy), args)


def read(db: sqlite3.Connection, sql: str, *args: object) -> Iterator[Any]:
    """Yield the rows of a statement, and raise if the copies disagree (READ-4)."""
    for row, twin in zip_longest(*(db.execute(sql.format(copy), args) for copy in COPIES)):
        if row != twin:
            raise sqlite3.DatabaseError("the two copies of the index differ")
        yield row


def digest_of(number: int, text: str) -> int:
    """Hash a document. The digest of the state is the XOR of the hashes of its documents."""
    return int.from_bytes(hashlib.sha256(f"{number} {text}".encode()).digest()[:7])


def store(db: sqlite3.Connection, number: int, text: str | None) -> int:
    """Replace a document, or delete it if `text` is None; return the change of the digest."""
    change = 0
    for [old] in list(read(db, "SELECT text FROM {0} WHERE rowid = ?", number)):
        write(db, "DELETE FROM {0} WHERE rowid = ?", number)
        change ^= digest_of(number, old)
    if text is not None:
        write(db, "INSERT INTO {0} (rowid, text) VALUES (?, ?)", number, text)
        change ^= digest_of(number, text)
    return change


def state_of(db: sqlite3.Connection) -> tuple[LogId, int]:
    """Return the id of the last entry applied, and the digest."""
    [(term, index, digest)] = read(db, "SELECT * FROM {0}_state")
    return LogId(term, index), digest


def advance(db: sqlite3.Connection, last: LogId, change: int) -> None:
    """Record the last entry applied, in the transaction that holds its changes (APPLY-2)."""
    _, digest = state_of(db)
    sql = "UPDATE {0}_state SET term = ?, position = ?, digest = ?"
    write(db, sql, last.term, last.index, digest ^ change)


def parse(command: bytes) -> tuple[int, str | None]:
    """Return the id and the new text of a command, or raise `ValueError`."""
    match command.split(b" ", 2):
        case [b"put", number, text] if ID.fullmatch(number):
            return int(number), text.decode()
        case [b"delete", number] if ID.fullmatch(number):
            return int(number), None
    raise ValueError("malformed command")


@lru_cache(maxsize=1000)
def parse_query(query: bytes) -> str:
    """Return a valid FTS5 expression, or raise `QueryError`."""
    # FTS5 stops reading at a NUL, and answers a leading * with statistics of this replica.
    if len(query) > MAX_QUERY_BYTES or b"\0" in query or query.startswith(b"*"):
        raise QueryError(f"expected at most {MAX_QUERY_BYTES} bytes, no NUL and no leading *")
    # An empty index in memory cannot be damaged, so an error here is the caller's.
    with closing(sqlite3.connect(":memory:")) as empty:
        empty.execute(CREATE_INDEX.format("documents"))
        try:
            empty.execute(SEARCH.format("documents"), [query.decode()])
        except (sqlite3.Error, UnicodeDecodeError) as exc:
            raise QueryError(f"malformed search: {exc}") from exc
    return query.decode()


class SearchIndex(BaseStateMachine):
    """Numbered texts and their full-text index, in one SQLite database."""

    survives = Survives.POWER_LOSS
    snapshot_format = "search/1"
    has_key_value_commands = False
    has_reproducible_snapshots = True

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._path = directory / "search.db"
        self._lock = threading.Lock()
        self._idle: list[sqlite3.Connection] | None = None
        """The connections that no thread is using; None while the index is stopped."""

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Lend a connection. Each caller has its own, so a slow search delays no other call."""
        with self._lock:
            if (idle := self._idle) is None:
                raise NotRunningError("the search index is stopped")
            db = idle.pop() if idle else None
        try:
            db = db or connect(self._path)
            with db:  # commits, or rolls back after an exception (APPLY-3)
                db.execute("BEGIN")
                yield db
        except (sqlite3.Error, UnicodeDecodeError) as exc:
            raise translated(exc, self._path) from exc
        finally:
            with self._lock:
                if db and self._idle is idle:
                    idle.append(db)
                elif db:  # the index was stopped meanwhile
                    db.close()

    def _close(self) -> None:
        with self._lock:
            idle, self._idle = self._idle, None
        for db in idle or ():
            db.close()

    def start(self) -> None:
        """Open the database, and verify all of it."""
        if self._idle is not None:
            return
        with storage_errors(self.directory, "create"):
            make_directory(self.directory)
        self._idle = []
        try:
            with self._transaction() as db:
                write(db, CREATE_INDEX)
                write(db, CREATE_STATE)
                # Damage to SQLite's write-ahead log can undo a part of a commit in both copies.
                write(db, "INSERT INTO {0} ({0}) VALUES ('integrity-check')")
                _, digest = state_of(db)
                for row in read(db, DOCUMENTS):
                    digest ^= digest_of(*row)
                if digest:
                    raise sqlite3.DatabaseError("the documents do not match their digest")
        except BaseException:
            self._close()
            raise

    def stop(self) -> None:
        """Flush, and close the connections. One that is in use closes when its call ends."""
        try:
            if self._idle is not None:
                self.flush()
        finally:
            self._close()

    def flush(self) -> None:
        """Sync the write-ahead log. Opening the other files would release SQLite's locks."""
        with self._transaction(), storage_errors(self._path, "sync"):
            sync_path(self.directory / "search.db-wal")

    async def apply_chunk(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Apply the entries in one transaction."""
        return await in_thread(self._apply, chunk)

    def _apply(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        results, change = [], 0
        with self._transaction() as db:
            for entry in chunk:
                try:
                    command = parse(entry.data) if entry.data else None
                except ValueError:
                    reason = b"expected 'put ID TEXT' in UTF-8, or 'delete ID'"
                    results.append(ApplyResult(entry.index, Outcome.REJECTED, reason))
                    continue
                if command:
                    change ^= store(db, *command)
                results.append(ApplyResult(entry.index, Outcome.APPLIED))
            advance(db, chunk[-1].log_id, change)
        return results

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied."""
        with self._transaction() as db:
            return state_of(db)[0]

    def get(self, key: bytes) -> bytes | None:
        """Return the text of a document, or None."""
        number = int(key) if ID.fullmatch(key) else None
        with self._transaction() as db:
            rows = list(read(db, "SELECT text FROM {0} WHERE rowid = ?", number))
        return rows[0][0].encode() if rows else None

    def len(self) -> int:
        """Return the number of documents."""
        with self._transaction() as db:
            [[count]] = read(db, "SELECT count(*) FROM {0}")
        return int(count)

    def handle_query(self, query: bytes) -> bytes:
        """Return the ids of the 100 best matches of an FTS5 expression, as JSON."""
        with self._transaction() as db:
            ids = [number for [number] in read(db, SEARCH, parse_query(query))]
        return json.dumps(ids).encode()

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Write the documents in order. The index's own bytes differ between replicas (SNAP-3)."""

        def dump(db: sqlite3.Connection) -> bytes:
            path = new_snapshot_dir / SNAPSHOT_FILE
            with storage_errors(path, "write"), path.open("wb") as file:
                file.writelines(json.dumps(row).encode() + b"\n" for row in read(db, DOCUMENTS))
            return checksum_of(new_snapshot_dir)

        with self._transaction() as db:
            state_of(db)  # the first read pins the state, and must precede the await (SNAP-1)
            return await in_thread(dump, db)

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Index the documents of a snapshot, in one transaction."""

        def load() -> None:
            path, change = snapshot_path / SNAPSHOT_FILE, 0
            with self._transaction() as db:
                try:
                    with path.open("rb") as file:
                        for line in file:
                            change ^= store(db, *json.loads(line))
                except (OSError, ValueError, TypeError) as exc:
                    raise SnapshotError(f"{path}: cannot load: {exc}", path=path) from exc
                advance(db, metadata.last_included, change)

        await in_thread(load)


def workload() -> "Workload":
    """Return commands, reads and queries for the conformance kit."""
    # Imported here, so that a node runs without the extra `conformance`.
    from hypothesis import strategies as st

    from dengine_sm.conformance import Workload

    ids, words = st.integers(1, 4), st.sampled_from(["pay", "100", "900", "tea", "Zoë"])
    texts = st.lists(words | st.text(), max_size=5).map(" ".join)
    puts = st.builds("put {} {}".format, ids, texts).map(str.encode)
    others = st.sampled_from([b"delete 1", b"delete 2", b"delete 3", b"put x", b"put 1 \xff"])
    searches = [b'pay OR t* OR "zoe 100" NOT 900']
    return Workload(
        name="search",
        commands=puts | others,
        reads={
            "1": lambda index: index.get(b"1"),
            "2": lambda index: index.get(b"2"),
            "3": lambda index: index.get(b"3"),
            "4": lambda index: index.get(b"4"),
            "len": lambda index: index.len(),
        },
        queries=searches,
        grow=lambda number, text: f"put {number + 10} {text}".encode(),
    )


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the index under the name of its entry point."""
    backend = Backend(
        "search",
        SearchIndex,
        survives=SearchIndex.survives,
        contract_version=2,
        summary="a full-text index on SQLite's FTS5",
        workload=workload,
    )
    return [backend]
