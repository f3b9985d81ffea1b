"""What a shared log needs of the servers that replicate it: a small store of records and blobs.

`SharedLog` turns a `LogStore` into a commit log. It counts entries, repeats calls that fail,
exchanges snapshots and compares the states of nodes. The store only has to keep these clauses:

    STORE-1: records have the positions 1, 2, 3 and so on, without a gap, and every reader sees the
        same ones.
    STORE-2: `append` stores one record for a key, however often it is called with it.
    STORE-3: whatever a call has returned is durable, on as many servers as the store promises.
        That includes the records which `read` returns.
    STORE-4: `tail` is linearizable: it covers every record that any call has returned before.
    STORE-5: an unknown position or tag raises `DataLossError`.
    STORE-6: `trim` deletes no later record; reading deleted ones raises `PurgedError`.
    STORE-7: blobs come back whole, and the manifest changes only by compare-and-swap.
    STORE-8: a log keeps its identity, and is never created again for a node that knows one.
    STORE-9: the nodes that announce themselves see each other.
    STORE-10: `read` sleeps while there is no record, without blocking the event loop, and returns
        a new one within half a second.
    STORE-11: no call shows or changes another log on the same servers, whatever its name.
    STORE-12: a connection that falls silent is dropped, also while it is being made: calls work
        again within 10 s of when new connections do.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from dengine_sm.errors import CommitLogError

__all__ = [
    "Identity",
    "LogStore",
    "Member",
    "MissingLogError",
    "Place",
    "Record",
    "RecordTooLargeError",
    "Space",
    "StoreFullError",
    "StoreUnavailableError",
    "SupportsGroupTrim",
    "SupportsOwnLogHint",
    "SupportsPeek",
    "SupportsPlace",
    "SupportsSpace",
]


class StoreUnavailableError(CommitLogError):
    """The servers did not answer; the call is repeated until the log's timeout.

    Args:
        message: the cause, without any secret.
        is_in_doubt: False only if the call has certainly changed nothing.
        is_lasting: ends the call at once; a node that follows the log keeps running. Leave it
            False if a login that has worked is refused: the credentials may be in rotation.
    """

    def __init__(self, message: str, *, is_in_doubt: bool = True, is_lasting: bool = False) -> None:
        super().__init__(message, is_lasting=is_lasting)
        self.is_in_doubt = is_in_doubt


class StoreFullError(CommitLogError):
    """The store is full, and stored nothing; the log deletes history, and retries.

    Reads, `trim` and `trim_blobs` have to work on a full store.
    """

    is_of_records = True
    """Whether the records have reached `max_bytes`, so that `trim` makes room at once.

    For a refused record, a log without a retention then drops its oldest records, at most up to the
    newest snapshot. A subclass for another limit sets this to False; the log then keeps its two
    newest snapshots. Retained history is kept in either case.
    """


class RecordTooLargeError(CommitLogError):
    """The log takes no record of this size, and stored nothing; a retry cannot help.

    A store raises this error if its servers have a lower limit than `max_record_bytes`.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message, is_lasting=True)


class MissingLogError(CommitLogError):
    """There is no log, although `open` was given an identity, or has found the log before."""


class Identity(NamedTuple):
    """Distinguishes a log from every other, also from a later log of the same name."""

    text: str
    created_s: int
    """When it was made, in Unix seconds; the term of all its entries."""


class Place(NamedTuple):
    """A record that a node has read; `Place()` is before the first."""

    position: int = 0
    tag: int = 0
    """The `Record.tag` of that record; 0 if the node does not know it."""


class Record(NamedTuple):
    """One item that was appended to a store, as `read` returns it."""

    position: int
    tag: int
    """In `[1, 2**63)`. It differs from that of any record that takes this position after a loss.
    The key of `append` will do.
    """
    kind: str
    data: bytes
    stored_ms: int
    """When it was stored, by the servers' wall clock; the same for every reader."""
    key: int = 0
    """The key of `append`, if `tag` is another number. It shows which records have one writer;
    without it, `history --replay` confirms no answer.
    """


class Member(NamedTuple):
    """A node that follows the log."""

    name: str
    address: str
    """Where clients reach it; may be empty."""
    position: int
    """Up to where it has read."""
    elapsed_ms: int
    """Its clock. `members` adds the time since it was announced, or gives 0."""


class LogStore(Protocol):
    """The connection of one node to a replicated store.

    All calls come from one event loop. They may overlap and may be cancelled, but there is one
    `append` and one `read` at a time. Each may raise `StoreUnavailableError`, and is then repeated.
    Any other `DEngineError` is final, and from `append` it means that this call stored nothing.
    A running node outlasts every `CommitLogError` of `read` except `MissingLogError`, and reads
    again within a second.

    A store may also offer `SupportsGroupTrim`, `SupportsOwnLogHint`, `SupportsPeek`,
    `SupportsPlace`, `SupportsSpace` and `dengine_sm.log.contract.SupportsHurry`.

    `SharedLog` repeats a failed call every 50 ms, and cancels an attempt only at the log's timeout,
    30 s by default. It cancels `announce` after 2 s. Each `read` that it has to cancel doubles the
    limit for later reads, so that a slow link still gets through.

    For a full disk or quota, raise a `StoreFullError` whose `is_of_records` is false, or the log
    may give up its older snapshot. `connect` does not retry an error with `is_lasting=True`. If
    `tail` writes, add `SupportsPeek`, so that `verify --replay` only reads.
    """

    @property
    def name(self) -> str:
        """What messages call it, such as `the stream 'orders'`; no secret."""
        ...

    @property
    def max_record_bytes(self) -> int:
        """Most bytes of data in a record, at least 32 KiB; known once it is open."""
        ...

    @property
    def max_bytes(self) -> float:
        """Most bytes of all records; infinite if only the disks limit them."""
        ...

    async def open(self, identity: str) -> Identity:
        """Connect, and check that the servers sync before they acknowledge.

        `close` follows also when it fails, and then it may be called again.

        Args:
            identity: of the log that the node has data of. If empty, a missing log is made.

        Raises:
            MissingLogError: there is no log, although an identity was given.
            CommitLogError: the log has another format, or the servers are not safe.
        """
        ...

    async def close(self) -> None:
        """Disconnect; calls that wait return or raise. May be repeated."""
        ...

    async def append(self, key: int, kind: str, data: bytes, after: Place) -> int:
        """Store a record at the end, unless one with its key is there; return its position.

        Args:
            key: in `[1, 2**63)`; all arguments are the same when a call is repeated. A call that
                was given up may still arrive after later ones.
            kind: `"log"`, `"mark"` or `"state"`.
            data: may be empty.
            after: was read before the first call with this key, so a duplicate can only follow it.

        Raises:
            PurgedError: records after that place were trimmed, so a duplicate cannot be ruled out.
            DataLossError: the log lacks the place; or `read` raises this.
        """
        ...

    async def read(self, after: Place) -> Sequence[Record]:
        """Return the next records, some megabytes at most; wait up to about a second for one.

        They may include records of the store's own, of the kind `"barrier"`.

        Raises:
            PurgedError: the next record was trimmed.
            DataLossError: the log ends before the place, or has another tag there.
        """
        ...

    async def tail(self, after: Place) -> int:
        """Return the position of the newest record, from a server that is known to be current.

        Raises:
            DataLossError: as for `read`; a place that was trimmed is no error.
        """
        ...

    async def trim(self, position: int) -> None:
        """Delete the records up to and including a position, or some of them."""
        ...

    async def write_blob(self, chunks: AsyncIterator[bytes]) -> Any:
        """Store chunks of at most half of `max_record_bytes`.

        A repeated `write_blob` or `read_blob` begins at the first chunk. So for large snapshots,
        both should repeat each chunk themselves, with `plugin_support.RetryPolicy`.

        Returns:
            A reference that is valid on every node: numbers, text, bytes, or a list of these.
        """
        ...

    def read_blob(self, reference: Any) -> AsyncGenerator[bytes]:
        """Yield the bytes of a blob; raise `PurgedError` if any were trimmed."""
        ...

    async def trim_blobs(self, reference: Any) -> None:
        """Delete what was written before a blob began, also by writers that never finished.

        The manifest was set after that blob was written.
        """
        ...

    async def read_manifest(self) -> tuple[bytes, int]:
        """Return the latest value of one small register, and its version; `b""` at first."""
        ...

    async def swap_manifest(self, data: bytes, version: int) -> None:
        """Set the register, and give it a new version; do nothing unless it has this version."""
        ...

    async def announce(self, member: Member) -> None:
        """Note this node; called every second. Raise if the store could not append now."""
        ...

    async def members(self) -> Sequence[Member]:
        """Return the nodes that were announced in the last few seconds, this one too."""
        ...

    async def describe(self) -> Mapping[str, Any]:
        """Return JSON values for the node's status, such as `size_bytes`; no secret."""
        ...


class SupportsOwnLogHint(Protocol):
    """A store that tells a refused application how to get a log of its own. Optional."""

    @property
    def own_log_hint(self) -> str:
        """An instruction that ends a sentence, such as `add schema=NAME to the URL`."""
        ...


class SupportsPeek(Protocol):
    """A store whose `tail` appends a barrier, which a read-only user cannot do. Optional."""

    async def peek_tail(self) -> int:
        """Return the position of the newest record without a write; it may be out of date."""
        ...


class SupportsPlace(Protocol):
    """A store with a setting that separates other programs' data, but selects no log. Optional."""

    @property
    def place(self) -> str:
        """The setting as `NAME=VALUE`, such as `search_path=staging`; empty if it is not given.

        A log refuses a process whose place differs from the one that it was created for.
        """
        ...


class SupportsGroupTrim(Protocol):
    """A store whose `trim` deletes only whole groups of records. Optional."""

    @property
    def trim_records(self) -> int:
        """The size of a group, so that `dengine-sm purge` can fill the last one."""
        ...


class Space(NamedTuple):
    """How full a store is."""

    used_bytes: int
    limit_bytes: int
    setting: str
    """Names the limit for the operator, such as `max_bytes of the stream 'orders'`."""


class SupportsSpace(Protocol):
    """A store that knows a size limit of its servers, so that nodes can warn in time. Optional."""

    async def measure_space(self) -> Space | None:
        """Return the limit that is nearest to being reached; called up to once a second."""
        ...
