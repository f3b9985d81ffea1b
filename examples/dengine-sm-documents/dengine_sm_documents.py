"""The backend `documents`: a JSON document store that implements `StateMachine` directly.

All documents are in memory. `flush` and `stop` rewrite them as one checkpoint file, which also has
the id of the last entry. After a crash the store loads it, and the node replays the later entries.

A command is a JSON object, and a document's version is the index of the entry that last wrote it:

    {"op": "put", "id": "ann", "document": {...}}      creates or replaces the document
    {"op": "merge", "id": "ann", "document": {...}}    sets top-level fields, or creates it
    {"op": "delete", "id": "ann"}                      deletes it, if it exists

With `"if_version": 7`, a command is rejected unless that is the version; an absent document has
version 0. The retry of a successful `put` or `merge` is then rejected as a conflict, so it cannot
overwrite another client's later write. `get` takes an id.
"""

import hashlib
import json
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dengine_sm import (
    ApplyResult,
    Backend,
    CorruptionError,
    Entry,
    LogId,
    NotRunningError,
    Outcome,
    Rejected,
    SnapshotError,
    SnapshotMetadata,
    StorageError,
    Survives,
    hookimpl,
    in_thread,
    reject_deep_json,
)
from dengine_sm.snapshots import checksum_of

if TYPE_CHECKING:
    from dengine_sm.conformance import Workload

FILE_NAME = "documents.db"
MAX_DEPTH = 32
MAX_DIGITS = 20


@dataclass
class State:
    """The replicated state: each document's record, as `get` returns it, by id."""

    last_applied: LogId = LogId.ZERO
    records: dict[bytes, bytes] = field(default_factory=dict)


class RejectedError(Exception):
    """A command is malformed, or its precondition failed."""


def encode(value: object) -> bytes:
    """Return canonical JSON on one line."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def parse_integer(text: str) -> int:
    """Parse an integer, within a limit that no interpreter setting changes."""
    if len(text) > MAX_DIGITS:
        raise ValueError("integer too long")
    return int(text)


def parse(data: bytes) -> dict[str, Any]:
    """Decode a command, or raise `RejectedError`."""
    # The text of a ValueError varies between Python versions, so it is no result.
    with suppress(ValueError, Rejected):
        reject_deep_json(data, max_depth=MAX_DEPTH)
        command = json.loads(data.decode(), parse_int=parse_integer)
        encode(command)  # refuses NaN and infinity
        if isinstance(command, dict) and isinstance(command.get("id"), str):
            return command | {"id": command["id"].encode()}
    raise RejectedError("malformed command")


def execute(command: dict[str, Any], record: bytes | None, index: int) -> bytes | None:
    """Return a document's next record, or None to delete it; may raise `RejectedError`."""
    old: dict[str, Any] = json.loads(record) if record else {"version": 0, "document": {}}
    if command.keys() - {"op", "id", "document", "if_version"}:
        raise RejectedError("unknown field")
    if command.get("if_version", old["version"]) != old["version"]:
        raise RejectedError(f"version conflict: the version is {old['version']}")
    match command:
        case {"op": "put", "document": dict(document)}:
            return encode({"version": index, "document": document})
        case {"op": "merge", "document": dict(fields)}:
            return encode({"version": index, "document": old["document"] | fields})
        case {"op": "delete"}:
            return None
    raise RejectedError("unknown command")


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Report a full or failing disk as `StorageError` (CRASH-4)."""
    try:
        yield
    except OSError as exc:
        raise StorageError(f"{path}: {exc.strerror}", path=path) from exc


def write_state(path: Path, state: State) -> None:
    """Replace a file atomically and durably. Equal states give identical bytes."""
    lines = [encode([state.last_applied.term, state.last_applied.index])]
    lines += [key.hex().encode() + b" " + state.records[key] for key in sorted(state.records)]
    content = b"\n".join(lines)
    temporary = path.with_suffix(".tmp")
    with disk_errors(path):
        with temporary.open("wb") as file:
            file.write(hashlib.sha256(content).digest())
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)  # makes the rename durable
        finally:
            os.close(directory)


def read_state(path: Path) -> State:
    """Load what `write_state` wrote; raise `CorruptionError` if it is damaged (READ-4)."""
    with disk_errors(path):
        data = path.read_bytes()
    checksum, content = data[:32], data[32:]
    if hashlib.sha256(content).digest() != checksum:
        raise CorruptionError(f"{path}: checksum mismatch", path=path)
    header, *lines = content.split(b"\n")
    rows = (line.split(b" ", 1) for line in lines)
    records = {bytes.fromhex(key.decode()): record for key, record in rows}
    return State(LogId(*json.loads(header)), records)


class DocumentStore:
    """JSON documents in memory, with a checkpoint file that `flush` and `stop` write."""

    survives = Survives.POWER_LOSS
    snapshot_format = "documents/1"
    has_reproducible_snapshots = True

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._state: State | None = None
        self._checkpointed = LogId.ZERO
        self._newest_snapshot: SnapshotMetadata | None = None
        self._state_lock = threading.Lock()
        self._file_lock = threading.RLock()  # always taken before the state lock

    @contextmanager
    def _locked(self) -> Iterator[State]:
        with self._state_lock:
            if self._state is None:
                raise NotRunningError("the document store is stopped")
            yield self._state

    def _copy(self) -> State:
        with self._locked() as state:
            return State(state.last_applied, state.records.copy())

    def start(self) -> None:
        """Load the checkpoint, if there is one."""
        with self._file_lock, self._state_lock, disk_errors(self._path):
            if self._state is None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                self._state = read_state(self._path) if self._path.exists() else State()
                self._checkpointed = self._state.last_applied
                self._newest_snapshot = None

    def stop(self) -> None:
        """Write a checkpoint, and stop even if that fails."""
        with self._file_lock:
            try:
                if self.is_running():
                    self.flush()
            finally:
                with self._state_lock:
                    self._state = None

    def is_running(self) -> bool:
        """Tell whether the store is started."""
        return self._state is not None

    async def reset(self) -> None:
        """Delete all documents, in memory and on disk."""
        with self._file_lock, self._locked():
            write_state(self._path, State())
            self._state, self._checkpointed, self._newest_snapshot = State(), LogId.ZERO, None

    async def apply_chunk(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Stage the changes of all entries, then publish them in one step."""
        self.last_applied()  # raises while stopped
        staged: dict[bytes, bytes | None] = {}
        results = [self._stage(entry, staged) for entry in chunk]
        last_applied = LogId(chunk[-1].term, chunk[-1].index)
        with self._locked() as state:
            for key, record in staged.items():
                if record is None:
                    state.records.pop(key, None)
                else:
                    state.records[key] = record
            state.last_applied = last_applied
        return results

    def _stage(self, entry: Entry, staged: dict[bytes, bytes | None]) -> ApplyResult:
        if entry.data:
            try:
                command = parse(entry.data)
                key = command["id"]
                record = staged[key] if key in staged else self.get(key)
                staged[key] = execute(command, record, entry.index)
            except RejectedError as exc:
                return ApplyResult(entry.index, Outcome.REJECTED, str(exc).encode())
        return ApplyResult(entry.index, Outcome.APPLIED)

    def get(self, key: bytes) -> bytes | None:
        """Return a document and its version as JSON, or None."""
        with self._locked() as state:
            return state.records.get(key)

    def len(self) -> int:
        """Return the number of documents."""
        with self._locked() as state:
            return len(state.records)

    def is_empty(self) -> bool:
        """Tell whether there are no documents."""
        return self.len() == 0

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied."""
        with self._locked() as state:
            return state.last_applied

    def entry_term(self, entry_id: int) -> int | None:
        """Return the term of the last entry applied, and None for others."""
        last = self.last_applied()
        return last.term if 0 < entry_id == last.index else None

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Copy the state before the first `await`, and write the copy in a thread."""
        state = self._copy()

        def write() -> bytes:
            write_state(new_snapshot_dir / FILE_NAME, state)
            return checksum_of(new_snapshot_dir)

        return await in_thread(write)

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Load the whole snapshot, then replace the state in one step."""
        self.last_applied()  # raises while stopped
        path = snapshot_path / FILE_NAME
        try:
            state = await in_thread(read_state, path)
        except StorageError as exc:
            raise SnapshotError(f"cannot load the snapshot: {exc}", path=path) from exc
        state.last_applied = metadata.last_included
        with self._locked():
            self._state = state

    def snapshot_metadata(self) -> SnapshotMetadata | None:
        """Return the newest snapshot that was recorded since the start."""
        with self._locked():
            return self._newest_snapshot

    def update_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record the newest snapshot; the node keeps the durable record."""
        with self._locked():
            self._newest_snapshot = snapshot_metadata

    def flush(self) -> None:
        """Write a checkpoint, unless the last one is current."""
        with self._file_lock:
            if self.last_applied() != self._checkpointed:
                state = self._copy()
                write_state(self._path, state)
                self._checkpointed = state.last_applied

    async def flush_async(self) -> None:
        """Flush in a thread."""
        await in_thread(self.flush)

    def save_hard_state(self) -> None:
        """Flush."""
        self.flush()

    def update_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id; raise `ValueError` for any other."""
        if last_applied != (expected := self.last_applied()):
            raise ValueError(f"last_applied is {expected}, not {last_applied}")

    def persist_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id, and flush."""
        self.update_last_applied(last_applied)
        self.flush()

    def persist_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record the newest snapshot, and flush."""
        self.update_last_snapshot_metadata(snapshot_metadata)
        self.flush()


def workload() -> "Workload":
    """Return commands and reads for the conformance kit."""
    # Imported here, so that a node runs without the extra `conformance`.
    from hypothesis import strategies as st

    from dengine_sm.conformance import Workload

    commands = st.fixed_dictionaries(
        {
            "op": st.sampled_from(["put", "merge", "delete"]),
            "id": st.sampled_from(["a", "b", "c"]),
            "document": st.dictionaries(st.sampled_from("xyz"), st.integers(0, 9) | st.text()),
        },
        optional={"if_version": st.integers(0, 3)},
    )
    malformed = st.sampled_from([b"", b"\xff", b"[]", b'{"id": "a"}', b"[" * 100])
    return Workload(
        name="documents",
        commands=st.integers(0, 9).flatmap(lambda n: commands.map(encode) if n < 9 else malformed),
        reads={
            "a": lambda store: store.get(b"a"),
            "b": lambda store: store.get(b"b"),
            "c": lambda store: store.get(b"c"),
            "len": lambda store: store.len(),
        },
    )


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the store under the name of its entry point."""
    backend = Backend(
        "documents",
        DocumentStore,
        survives=DocumentStore.survives,
        contract_version=2,
        summary="JSON documents with optimistic concurrency control",
        workload=workload,
    )
    return [backend]
