"""The state machine contract, version 2. Read this first.

A replicated state machine applies committed log entries in order, answers reads, and writes and
installs snapshots. A class is one by having the twenty methods of `StateMachine`; it need not
inherit. `BaseStateMachine` supplies the twelve that most machines would write alike.

**Source of truth.** The node's commit log and its snapshots are durable and checksummed. What a
machine stores is derived from them: a missing, damaged or outdated state is rebuilt by the node. So
a machine may lose its state, but it must never present a wrong one.

**What the node does**, and a machine relies on:

- NODE-1: it locks its data directory. The machine's directory is private to it, and is empty or as
  the machine left it; with `SupportsDestroy`, it also holds the state's identity.
- NODE-2: it calls `apply_chunk` from one task, never twice at a time. The first entry follows
  `last_applied()`, and a chunk has no gap and no repetition.
- NODE-3: it replaces a state as a whole, by filling a new machine in an empty directory.
- NODE-4: it verifies a snapshot before a machine sees it.
- NODE-5: it rebuilds a state that does not open, is damaged, too old, or may not have survived.
- NODE-6: it refuses to start when something would be lost, and names the way out.
- NODE-7: it refuses an empty data directory where data is expected.
- NODE-8: it stops when a machine raises an undocumented error. No entry is skipped.
- NODE-9: it keeps the log back to the second-newest snapshot, at least. It uses a custom machine's
  snapshot only after installing it in a scratch directory, or says that it could not.
- NODE-10: settings that change results or state are in the log, equal for all replicas.
- NODE-11: a change of a custom machine's `snapshot_format` is an entry in the log, with a snapshot.
  Nodes with an older version stop there, and `Entry.format` names the version of each entry. Before
  that entry, a new node that lacks their state loads their snapshot; if that fails, they serve on.

**What a machine promises**

Starting and stopping:
    START-1: constructing a machine touches no file; `start` opens it.
    START-2: `start` and `stop` may be repeated and alternate without limit, and leak nothing. No
        call changes the state of another directory.
    START-3: while stopped, calls that read or change state raise `NotRunningError`.

Applying:
    APPLY-1: one result per entry, in order, with the entry's index.
    APPLY-2: state and `last_applied()` change together, for observers in every thread.
    APPLY-3: if `apply_chunk` raises, nothing has changed, or the machine refuses everything until
        it is started again.
    APPLY-4: where the log is cut into chunks changes neither results nor state; an entry sees the
        effects of earlier entries of its chunk. Only `SupportsAnswerLimit` may omit a value.
    APPLY-5: a malformed or unknown command is `REJECTED`, and the next entry is applied. An entry
        without data only advances `last_applied()` and the time. No command makes a later call
        raise, and a rejected one leaves nothing that a restart or a snapshot would lose.

After a crash, for machines that survive it (`Survives`):
    CRASH-1: killed at any instant and started again, the state is exactly that of its own
        `last_applied()`, which is the end of a chunk.
    CRASH-2: that id is at least what `last_applied()` was before the latest `flush` or `stop` that
        returned.
    CRASH-3: a machine that declares `POWER_LOSS` keeps both even if everything unsynced is lost.
    CRASH-4: a full or failing disk raises `StorageError`; with room again, a restart is right.

Snapshots:
    SNAP-1: a snapshot holds exactly the state at its label, whatever is applied meanwhile.
    SNAP-2: installed into an empty machine and followed by the rest of the log, it gives the same
        state and results as the whole log. One of `readable_formats` keeps what that version had.
    SNAP-3: equal states give identical bytes in the portable key-value format, and if a machine
        declares `has_reproducible_snapshots = True`. The nodes of a cluster compare these.
    SNAP-4: writing and installing take bounded memory, unless the state is in memory anyway.
    SNAP-5: a snapshot that fails or is cancelled changes no state and leaves no snapshot behind.

Reading:
    READ-1: any thread may read at any time, and sees whole chunks.
    READ-2: a read of several keys or a range is one point in time; a range returns its id.
    READ-3: an empty value is a value. Keys and values are any bytes within the limits; more is
        `REJECTED`, never cut.
    READ-4: a storage failure raises; it is never reported as "absent".
    READ-5: a query (`SupportsQueries`) sees one point in time and changes nothing. Equal states
        give equal answers. A bad query raises `QueryError`, and is never reported as damage.

Determinism:
    DET-1: equal logs give equal states and results, on every host, Python and hash seed, whatever
        reads, snapshots, restarts and restores have come between the entries.
    DET-2: applying looks at the entry and the state only: no clock, randomness, environment, files
        or network.
    DET-3: expiry follows the time of the log; every command and read agrees on what has expired.
"""

from __future__ import annotations

import asyncio
import enum
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, runtime_checkable

import attrs

from dengine_sm._base.defaults import keeps_defaults
from dengine_sm._base.deprecation import loaded
from dengine_sm._base.module_digests import note_definition
from dengine_sm._base.signatures import attribute, mismatches
from dengine_sm._base.threads import awaited
from dengine_sm._identity import is_copy
from dengine_sm.errors import CorruptionError, NotRunningError
from dengine_sm.files import storage_errors, sync_tree

_SyncOrAsync = Awaitable[None] | None
"""The result of a method that may be a `def` or an `async def`."""

CONTRACT_VERSION = 2
"""Rises when nodes need something new of every plugin; the changelog lists stricter checks."""
OLDEST_CONTRACT_VERSION = 2
"""The oldest version that nodes load, and that of every plugin which declares none.

It does not rise with `CONTRACT_VERSION`: such a plugin was not written for later clauses.
"""


@attrs.frozen(order=True)
class LogId:
    """Identity of a log entry, ordered by term, then index. Source: Raft paper §5.3."""

    ZERO: ClassVar[LogId]
    """Nothing applied."""

    term: int
    index: int
    """Position in the log, from 1."""

    def __str__(self) -> str:
        return f"{self.term}:{self.index}"


LogId.ZERO = LogId(0, 0)


@keeps_defaults
@attrs.frozen
class Entry:
    """A committed log entry. Its times are set once, by the node that appends it."""

    index: int
    term: int
    time_ms: int
    """Wall-clock time in milliseconds since 1970, for people and calendars; never goes back."""
    elapsed_ms: int
    """Milliseconds that nodes of this log have been running, for everything that expires."""
    data: bytes
    """The command; empty for an entry that only advances index and time."""
    format: str = attrs.field(default="", kw_only=True, eq=False, repr=False)
    """The `snapshot_format` of the custom machine that it was written for; empty if unknown."""

    @property
    def timestamp_ms(self) -> int:
        """The old name of `time_ms`. It does not warn: applying must not depend on a filter."""
        return self.time_ms

    @property
    def log_id(self) -> LogId:
        """Term and index."""
        return LogId(self.term, self.index)


class Outcome(enum.Enum):
    """What became of an entry."""

    APPLIED = "applied"
    REJECTED = "rejected"
    """Malformed, or a precondition failed: deterministic, and the state is unchanged."""


_APPLIED = Outcome.APPLIED  # looking up a member is slow before Python 3.12


@attrs.frozen
class ApplyResult:
    """The result of one entry."""

    index: int
    outcome: Outcome
    value: bytes | None = None
    """The machine's answer, in its own language."""

    @property
    def succeeded(self) -> bool:
        """Whether the outcome is `APPLIED`."""
        return self.outcome is _APPLIED


@attrs.frozen
class SnapshotMetadata:
    """What identifies a snapshot."""

    last_included: LogId
    """The entry that the snapshot ends with."""
    checksum: bytes
    """32 bytes: `dengine_sm.snapshots.checksum_of` the snapshot's directory."""
    format: str = ""
    """Names the layout of the directory, such as `kv/3`."""


@keeps_defaults
@attrs.frozen
class ScanResult:
    """A range, read at one point in time."""

    entries: tuple[tuple[bytes, bytes], ...]
    """`(key, value)` pairs in key order."""
    last_applied: LogId
    """Id of the state that was read."""
    is_cut: bool = False
    """More entries follow, which `max_bytes` has left out."""
    revision: int | None = attrs.field(default=None, eq=False)
    """Of the state that was read, if the machine counts revisions."""


class Survives(enum.Enum):
    """What a machine's stored state survives; declared when a backend registers."""

    NOTHING = "nothing"
    """The state is in memory: the node rebuilds it at every start."""
    KILL = "kill"
    """A killed process. After a reboot that was no clean stop, the node rebuilds the state."""
    POWER_LOSS = "power loss"
    """The loss of everything that was not synced, too."""


class ReadConsistency(enum.Enum):
    """What a read through a node may miss."""

    LINEARIZABLE = "linearizable"
    """Nothing that was acknowledged before the read began."""
    EVENTUAL = "eventual"
    """The newest entries: answered from the local state, without asking the log."""


@runtime_checkable
class StateMachine(Protocol):
    """A replicated state machine; the module's docstring has its promises.

    The node calls everything but the reads from one task, never two at a time; a snapshot being
    written goes on beside later applies. Any thread may read, and may call `flush`.

    `isinstance(x, StateMachine)` tests that the twenty names exist; the loader also checks their
    signatures.

    The node refuses a call that needs something which a custom machine does not have. `query_bytes`
    needs `SupportsQueries`, `scan` needs `SupportsScan`, and `dengine-sm user` needs
    `SupportsUsers`; without that, log in with the root token. Transactions, leases, locks and
    watches of keys need a key-value machine, and a node's `execute` and `query` need a `Machine`. A
    `Node` raises `UnsupportedError`. A client raises `ClientError` with the code `UNIMPLEMENTED`,
    or `NOT_FOUND` for the queries and jobs of a `Machine`. Snapshots, backups, restores, the
    history and clusters work for every machine.
    """

    def start(self) -> _SyncOrAsync:
        """Open the state and become running; does nothing while running.

        The node calls a `def` in a thread, and awaits an `async def` on its event loop.

        Raises:
            StorageError: the disk refused, or (`CorruptionError`) the state is damaged.
        """
        ...

    def stop(self) -> _SyncOrAsync:
        """Close everything; does nothing while stopped, and works after a failure. May be async.

        Release resources here, and not in `__del__` or with `atexit`.
        """
        ...

    def is_running(self) -> bool:
        """Tell whether the machine is started; always answers."""
        ...

    async def apply_chunk(self, chunk: Sequence[Entry]) -> Sequence[ApplyResult]:
        """Apply committed entries: at least one, the first following `last_applied()`.

        Returns:
            One result per entry, in order (APPLY-1).

        Raises:
            StorageError: the disk refused; see APPLY-3.
        """
        ...

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied, `LogId.ZERO` at first."""
        ...

    def get(self, key: bytes) -> bytes | None:
        """Read one value; None when the key is absent.

        The node calls it in a thread, so it may be slow. A machine whose `get` never waits can
        save that hand-off with the attribute `has_fast_get = True`.
        """
        ...

    def len(self) -> int:
        """Return the number of live entries in the state; may take time in proportion."""
        ...

    def is_empty(self) -> bool:
        """Tell whether `len()` is 0."""
        ...

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Write the present state into a directory, as regular files without subdirectories.

        The state is pinned before the first suspension; entries are applied meanwhile (SNAP-1).
        A cancelled call ends its work before it raises `CancelledError`.
        The files may have any names in UTF-8, except `SNAPSHOT` and `SNAPSHOT.tmp`.

        Args:
            new_snapshot_dir: exists and is empty; the node publishes or removes it.
            last_included: equals `last_applied()`.

        Returns:
            `dengine_sm.snapshots.checksum_of(new_snapshot_dir)`.
        """
        ...

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Fill this empty machine from a snapshot's directory, which the node has verified.

        After `SnapshotError`, the node tries an older snapshot, and then the log alone. While the
        log is whole, it does so after any exception on a snapshot of the same version, and logs a
        warning. Such an exception ends the start if the log is purged, has commands of another
        version, or is shared by replicas that compare their snapshots.

        Raises:
            SnapshotError: the directory is not in a format that this machine reads.
        """
        ...

    def entry_term(self, entry_id: int) -> int | None:
        """Return the term of an applied entry, or None when the machine does not know it."""
        ...

    def update_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id; it moves by `apply_chunk` only."""
        ...

    def persist_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id, and `flush`."""
        ...

    def snapshot_metadata(self) -> SnapshotMetadata | None:
        """Return what was last recorded as the newest snapshot, since the start."""
        ...

    def update_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record which snapshot is the newest; the node keeps the durable record."""
        ...

    def persist_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record which snapshot is the newest, and `flush`."""
        ...

    def save_hard_state(self) -> None:
        """Do what `flush` does."""
        ...

    def flush(self) -> None:
        """Make everything applied durable (CRASH-2)."""
        ...

    async def flush_async(self) -> None:
        """Do what `flush` does, without blocking the event loop."""
        ...

    async def reset(self) -> None:
        """Return to the empty state. The node calls it only to refill an instance it was given."""
        ...


@runtime_checkable
class PlainStateMachine(Protocol):
    """A state machine in four methods, which needs no base class.

    The node calls the class at each start, with keywords only. It passes `options` if the backend
    has options, and an empty `directory` if a parameter has that name and no default. Every other
    parameter needs a default. It then calls these four methods in one thread, and no others. Only
    with `local_queries=True` may `query` run in another thread, between the other calls.

    The class may also set `readable_formats`, `same_commands_as`, `needs_serve` and
    `has_reproducible_snapshots`; see `BaseStateMachine`. The rules of `SimpleStateMachine` with
    `strict=True` apply; that base class adds `entry`, `loaded_format`, `close` and reads by key.

    Each instance gets a copy of a list, dict or set in the class body, unless the name is in
    capitals. Where that is impossible, as with slots, the class is refused.
    """

    # The loader checks this attribute. It is hidden from type checkers, because no annotation lets
    # pyright accept it both with and without `ClassVar`.
    if not TYPE_CHECKING:
        snapshot_format: str
        """Its name and version, such as `wallet/1`, as a class attribute."""

    def apply(self, command: bytes, /) -> bytes | None:
        """Execute a command and return the answer, or raise `Rejected` before any change."""
        ...

    def query(self, query: bytes, /) -> bytes:
        """Answer a query, and change nothing."""
        ...

    def save(self, path: Path, /) -> None:
        """Write the whole state into the new file `path`."""
        ...

    def load(self, path: Path, /) -> None:
        """Fill the empty state from a saved file."""
        ...


@runtime_checkable
class SupportsGetMany(Protocol):
    """A machine that reads several keys at once. Without it, such a read may pause applying."""

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return what `get` returns for each key, in order, at one point in time (READ-2)."""
        ...


@runtime_checkable
class SupportsQueries(Protocol):
    """A machine that answers queries in its own language. Source: dragonboat's `Lookup`."""

    def handle_query(self, query: bytes) -> bytes:
        """Answer a query from the state at one point in time, and change nothing (READ-5).

        The node calls it in a thread, beside other queries and beside `apply_chunk`. It may be
        slow, so it should not hold a lock that `apply_chunk` needs.

        The node cannot interrupt a thread, so a query keeps running after its caller's timeout.
        `QueryError` becomes HTTP status 400, and exit code 5. Any exception that is not listed
        below reaches the caller as `QueryError`, with its name and message, and the node keeps
        running. A client gets a `StorageError` as `ClientError`.

        On a server, `max_request_bytes` and `max_answer_bytes` limit the query and its answer. The
        answer to a command has no limit, because the command is committed by then. A query can show
        any part of the state, so its user needs the right to read all keys.

        Raises:
            QueryError: the query is malformed. The caller gets the message.
            StorageError: the storage failed. After `CorruptionError`, the node rebuilds the state
                and asks again.
        """
        ...


@runtime_checkable
class SupportsScan(Protocol):
    """A machine that lists keys in order."""

    def scan_prefix(
        self,
        prefix: bytes,
        *,
        limit: int | None = None,
        start_after: bytes | None = None,
        max_bytes: int | None = None,
    ) -> ScanResult:
        """List entries by key, at one point in time (READ-2).

        Args:
            prefix: of the keys.
            limit: most entries to return.
            start_after: return only greater keys.
            max_bytes: end with the entry with which keys and values have as many bytes.
        """
        ...


@runtime_checkable
class SupportsPreparing(Protocol):
    """A machine that computes while the log is synced."""

    def prepare(self, chunk: Sequence[Entry]) -> None:
        """Get ready for entries; raise nothing, and change nothing that anybody can see.

        If they are committed, `apply_chunk` gets the same object next. They may never be.
        """
        ...


@runtime_checkable
class SupportsDeadlines(Protocol):
    """A machine in which something expires."""

    def next_deadline(self) -> int | None:
        """Return the elapsed time at which something is due next, in ms; None for never.

        The node appends an empty entry then, if nothing else was appended (DET-3).
        """
        ...

    def times(self) -> tuple[int, int]:
        """Return `time_ms` and `elapsed_ms` as they were after the last entry applied."""
        ...


@runtime_checkable
class SupportsSettings(Protocol):
    """A machine with settings that change results or state (NODE-10)."""

    def settings_command(self, node: str) -> bytes | None:
        """Return a command that the node has to commit; None for nothing.

        The node asks before it serves, and every minute. It asks a machine with a `kv/` snapshot
        format only before it serves: the limits of the node that started last stay in force.

        Args:
            node: name of this node among those of its log; empty if there are no others.

        Raises:
            ConfigError: the log's settings are beyond what this machine can do.
        """
        ...


@runtime_checkable
class SupportsAnswerLimit(Protocol):
    """A machine whose answers can be far larger than its commands."""

    def limit_answers(self, max_bytes: int) -> None:
        """Bound the memory for the large answers of one chunk; called before `start`.

        Beyond the limit, results keep their outcome and have no value. The state is not affected.
        """
        ...


@runtime_checkable
class SupportsDestroy(Protocol):
    """A machine or engine that stores its state outside its directory, such as on a server.

    It names that storage by `dengine_sm.kv.state_id(directory)`.
    """

    def destroy_state(self) -> None:
        """Delete what is stored outside the directory; the caller then removes the directory.

        Called on a stopped or newly constructed object. It must be idempotent, and harmless for a
        state that was never opened. If it raises, a node keeps the directory and retries later.
        """
        ...


@runtime_checkable
class SupportsUsers(Protocol):
    """A machine that executes `SetUsers`, so that all nodes know the same users."""

    def users(self) -> bytes:
        """Return the command that was executed last; the same object until there is another."""
        ...


@runtime_checkable
class SupportsEngine(Protocol):
    """A machine on a storage engine; a `Machine` can use the engine of such a backend."""

    @property
    def storage_engine(self) -> Any:
        """The `dengine_sm.kv.Engine`; before `start`, it is not open."""
        ...


class EvaluationContext(Protocol):
    """The parts of a node that an `Evaluator` uses."""

    node: str
    """Name of this node among those of its log; empty if there are no others."""
    directory: Path
    """The node's data directory, which outlasts a rebuilt state."""
    max_entry_bytes: int

    def machine(self) -> Any:
        """Return the state machine in use; a rebuild replaces it."""
        ...

    def stamp(self) -> tuple[int, int]:
        """Return `time_ms` and `elapsed_ms` of an entry that is appended now."""
        ...

    def append(self, entry: bytes) -> Awaitable[ApplyResult]:
        """Commit and apply an entry; raises as `Node.propose` does."""
        ...

    def is_rebuilding(self) -> bool:
        """Tell whether `machine` is about to be replaced."""
        ...

    async def wait_applied(self, index: int) -> None:
        """Return when `machine` has applied an index, and is not being replaced."""
        ...

    async def repair(self, damage: CorruptionError, machine: Any) -> None:
        """Return when a damaged machine was replaced."""
        ...


EvaluationHost = EvaluationContext
"""The name of `EvaluationContext` until 0.3.0."""


class Evaluator(Protocol):
    """Turns clients' commands into log entries, on the node's event loop."""

    async def start(self) -> int:
        """Get ready, after the node has caught up; return an index that needs a snapshot, or 0."""
        ...

    def parse(self, command: bytes) -> Any:
        """Return a command as a request; raise TypeError to refuse it."""
        ...

    async def commit(self, requests: Sequence[Any]) -> Sequence[Any]:
        """Commit the first requests; never called twice at a time.

        After a wait it may commit none, and is then called again with all that wait by now.

        Returns:
            An outcome for each: the `ApplyResult` of a parsed command, or an exception to raise.

        Raises:
            DEngineError: for all requests; none was committed.
        """
        ...

    def idle_s(self) -> float:
        """Return the seconds after which `commit` should be called even without requests."""
        ...

    def close(self) -> None:
        """Release everything."""
        ...


class TaskRunner(Protocol):
    """Does the work that committed commands have left, such as sending e-mail."""

    async def run(self) -> None:
        """Work until it is cancelled."""
        ...

    async def finish(self) -> None:
        """Begin nothing more, and wait briefly for what has begun; the node is stopping."""
        ...


@runtime_checkable
class SupportsTasks(Protocol):
    """An `Evaluator` whose commands may leave tasks."""

    def open_tasks(self, commit: Callable[[Any], Awaitable[object]]) -> TaskRunner:
        """Return the runner for one run of a node; `commit` hands a request to the evaluator."""
        ...


@runtime_checkable
class SupportsEvaluation(Protocol):
    """A machine that logs the effects of commands: no client's bytes become a log entry."""

    def open_evaluator(self, host: EvaluationContext) -> Evaluator:
        """Return the evaluator for one run of a node."""
        ...


@runtime_checkable
class SupportsOperations(SupportsEvaluation, Protocol):
    """A machine with typed commands and queries, for `Node.execute` and `Node.query`."""

    def machine_class(self) -> Any:
        """Return the `Machine` class in force."""
        ...

    def request_for(self, call: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return a request for the evaluator, whose outcome is the command's result."""
        ...

    def run_query(self, call: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a query on one state; called in any thread."""
        ...

    def describe_machine(self) -> Mapping[str, Any]:
        """Return JSON values for the node's status; called in any thread."""
        ...


class BaseStateMachine:
    """The twelve methods of `StateMachine` that most machines would write alike.

    A subclass writes `start`, `stop`, `apply_chunk`, `last_applied`, `get`, `len`,
    `generate_snapshot_data` and `apply_snapshot_from_file`.

    Args:
        directory: private to the machine; a machine in memory leaves it alone.
    """

    survives: ClassVar[Survives] = Survives.NOTHING
    """For a class that is given to a node directly; a backend declares it where it registers."""
    snapshot_format: str = ""
    """Its name and version, as `wallet/1`. Raise it when a command or a file changes (NODE-11).

    Code with a higher number appends a version entry to the log, and takes a snapshot there, which
    also goes to the backup. Later starts and restores begin after it. In a cluster, the new node
    waits up to a minute for a snapshot of the live old nodes, to try it before that entry, and up
    to five minutes for their last one after it. If all old nodes have crashed, one new node
    continues from its own state, and the others install its snapshot. A node that has left delays
    these steps by about three seconds.

    Edited code under the same version can give replayed commands other results. Only numbered
    versions are refused as too old; a machine that had no format has the version `""`.

    A format that begins like a built-in one, with `kv/` or `machine `, is stored with the prefix
    `custom machine: `, which the machine never sees. A class that is no `SimpleStateMachine` and is
    named `kv/...` also has to set `has_key_value_commands = False`. Otherwise the node takes it for
    a key-value store, and warns.
    """
    readable_formats: Sequence[str] = ()
    """Older snapshot formats that `apply_snapshot_from_file` also reads.

    If the snapshot of a listed version does not load, the node refuses to start. A listed version
    also covers a state on disk, which `start` has to read or convert. That state is reused only
    under the same class or backend name, and is not in the backup, so keep that name. In a cluster,
    a later snapshot of another host replaces it at a start.

    The node rebuilds the state of an unlisted version from the log, with a warning. If the log has
    been purged, it starts on that state, warns, and takes a snapshot; without a state on disk, it
    refuses to start.

    New code replays old commands only if no snapshot has them, as after a crash. The node then logs
    a warning with both versions, and `Entry.format` lets the machine apply the old rules. If it did
    not, restore the log index in the warning before the log is purged. Start and stop the old
    version there, and upgrade again.

    Old code that lists a later version starts on its state or snapshot, and changes the log back to
    its own version.
    """
    same_commands_as: Sequence[str] = ()
    """Older versions that differ from this one only in their files; their nodes keep running.

    The new version takes a snapshot but appends no version entry, so `Entry.format` may name either
    version; treat them alike. Old nodes need the upgrade when they have to install a snapshot of
    the new layout, which a machine without a state on disk does at each start. Once the new code
    has served, a rollback is refused as for any other version.
    """
    needs_serve: bool = False
    """Whether a connection from `connect` is a client until it calls `serve()`."""
    has_reproducible_snapshots: bool = False
    """Whether equal states give identical snapshots (SNAP-3), which a cluster compares."""
    has_fast_get: bool = False
    """Whether `get` never waits, so that the node may call it on its event loop."""
    has_key_value_commands: bool | None = None
    """Whether it executes the commands of `dengine_sm.kv`; with None, a server finds that out.

    With False, the server refuses them before they reach the log. With None, it tries a put, a
    delete and a malformed command on a new machine in a temporary directory, when the first such
    command arrives. A machine that rejects all three may still accept other keys, so the command is
    logged and applied, and its rejection becomes the error `UNIMPLEMENTED`. A machine that was
    given to its node as an instance cannot be tried, and gets every command.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        note_definition(cls)

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._newest_snapshot: SnapshotMetadata | None = None

    if TYPE_CHECKING:  # written by the subclass; the loader names those that are missing

        def start(self) -> _SyncOrAsync:
            """Open the state; see `StateMachine.start`."""

        def stop(self) -> _SyncOrAsync:
            """Close everything; see `StateMachine.stop`."""

        def last_applied(self) -> LogId:
            """Return the id of the last entry applied; see `StateMachine.last_applied`."""

        def len(self) -> int:
            """Return the number of live entries; see `StateMachine.len`."""

    # The twelve methods that this class supplies

    def is_running(self) -> bool:
        """Tell whether `last_applied()` answers."""
        try:
            _whole(self).last_applied()
        except NotRunningError:
            return False
        return True

    def is_empty(self) -> bool:
        """Tell whether `len()` is 0."""
        return self.len() == 0

    def entry_term(self, entry_id: int) -> int | None:
        """Return the term of the last entry applied, and None for others."""
        last = _whole(self).last_applied()
        return last.term if entry_id == last.index and entry_id else None

    def update_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id.

        Raises:
            ValueError: it is another one; ids move by `apply_chunk` only.
        """
        machine = _whole(self)
        if last_applied != machine.last_applied():
            raise ValueError(
                f"last_applied is {machine.last_applied()}, not {last_applied}: expected entries "
                "through apply_chunk; nothing changed"
            )

    def persist_last_applied(self, last_applied: LogId) -> None:
        """Confirm the applied id, and flush."""
        machine = _whole(self)
        machine.update_last_applied(last_applied)
        machine.flush()

    def snapshot_metadata(self) -> SnapshotMetadata | None:
        """Return the newest snapshot that was recorded since the start."""
        machine = _whole(self)
        machine.last_applied()
        return machine._newest_snapshot

    def update_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record which snapshot is the newest."""
        machine = _whole(self)
        machine.last_applied()
        machine._newest_snapshot = snapshot_metadata

    def persist_last_snapshot_metadata(self, snapshot_metadata: SnapshotMetadata) -> None:
        """Record which snapshot is the newest, and flush."""
        machine = _whole(self)
        machine.update_last_snapshot_metadata(snapshot_metadata)
        machine.flush()

    def save_hard_state(self) -> None:
        """Flush."""
        _whole(self).flush()

    def flush(self) -> None:
        """Sync every file in the machine's directory; none for a machine in memory."""
        machine = _whole(self)
        machine.last_applied()
        with storage_errors(machine.directory, "sync"):
            sync_tree(machine.directory)

    async def flush_async(self) -> None:
        """Flush in a worker thread."""
        await asyncio.to_thread(_whole(self).flush)

    async def reset(self) -> None:
        """Stop, destroy the state, empty the machine's directory, and start again."""
        machine = _whole(self)
        machine.last_applied()
        await awaited(machine.stop())
        if (destroy := destroy_method(machine)) and not is_copy(machine.directory):
            destroy()
        if machine.directory.exists():
            shutil.rmtree(machine.directory)
            machine.directory.mkdir()
        machine._newest_snapshot = None
        await awaited(machine.start())


def _whole(machine: BaseStateMachine) -> BaseStateMachine:
    """Return the object on which the default methods of `BaseStateMachine` call other methods.

    That is normally the machine itself. For a `SimpleStateMachine`, it is the adapter that wraps
    the machine in the full contract, because the author may have used a name such as `flush` for an
    unrelated method.
    """
    adapter_of = getattr(type(machine), "__adapter__", None)
    return machine if adapter_of is None else adapter_of(machine)


def destroy_method(owner: object) -> Callable[[], None] | None:
    """Return the `destroy_state` of a machine or an engine; None without `SupportsDestroy`."""
    method = attribute(owner, "destroy_state")
    return None if mismatches(SupportsDestroy.destroy_state, method) else method


loaded(__name__)
