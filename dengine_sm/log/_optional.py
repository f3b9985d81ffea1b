"""Optional members of the built-in logs, which only this project relies on.

`contract.py` has the optional protocols that a plugin may implement. `LogAbilities` decides
which of either kind a log offers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from dengine_sm._base.histogram import Durations
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.log._answer_exchange import AnswerExchange
from dengine_sm.log._header import Applicant
from dengine_sm.log._records import Duty, Position, Retention
from dengine_sm.log._space import StoreSpace
from dengine_sm.log._version_entries import Change
from dengine_sm.log.store import LogStore


class SupportsLocalFiles(Protocol):
    """A log in local files, which other processes read while the node appends."""

    may_block: bool
    """Whether a short sync may run on the event loop; the node sets it."""

    @property
    def synced_index(self) -> int:
        """Index of the newest entry that another process can see."""

    def require_in_place(self) -> None:
        """Raise `StorageError` if the log's directory was moved or replaced."""

    async def begin_file(self) -> None:
        """Append to a new file from now on, so that a snapshot makes whole files obsolete."""


class SupportsSyncTimes(Protocol):
    """A log that measures how long its syncs take."""

    syncs: Durations


class SupportsRetention(Protocol):
    """A shared log that retains published snapshots, and the entries after the oldest one."""

    count_retained: Callable[[Sequence[int]], int]
    """Returns how many snapshots to keep, given their times, newest first; the node sets it."""


class SupportsStoredRetention(Protocol):
    """A shared log that remembers a retention for nodes that keep no files."""

    @property
    def retention(self) -> Retention:
        """The newest one that this node has read."""

    async def store_retention(self, retention: Retention) -> None:
        """Append a retention; the newest counts."""


class SupportsStoreSpace(Protocol):
    """A shared log that warns before its store is full, and can free it."""

    def store_space(self) -> StoreSpace:
        """Return the part that does so; also while the log is closed."""


class SupportsAnswerExchange(Protocol):
    """A shared log through which the hosts of a custom machine compare their answers."""

    def answer_exchange(self) -> AnswerExchange:
        """Return the part that does so."""


class SupportsOldest(Protocol):
    """A shared log that knows where its retained history begins."""

    @property
    def oldest(self) -> Position:
        """The position of the oldest published snapshot."""


class SupportsLogStore(Protocol):
    """A `SharedLog`, whose store can be read without a node."""

    has_log_store: bool
    """Must be true: the `store` of another log may be something else."""
    store: LogStore


class SupportsIdentity(Protocol):
    """A shared log that can look at its servers without joining or creating anything."""

    store: LogStore

    async def find_identity(self, expected: str = "") -> str:
        """Return the identity of the log, or nothing if it does not exist; not while it is open."""


class SupportsHeader(Protocol):
    """A shared log that knows whose data it holds."""

    def open_for(self, applicant: Applicant) -> None:
        """Make `open` refuse a log that is not this application's, or is still being filled."""


class SupportsFormatName(Protocol):
    """A shared log that tools can use without the application's code."""

    async def name_format(self, format: str) -> None:
        """Tell tools which state machine the log is for."""


class SupportsBeginning(Protocol):
    """A shared log, which may still have the entries before its oldest published snapshot."""

    async def reach_beginning(self) -> bool:
        """Lower `first_index` to 1 for the next `follow`; tell whether that is possible."""


class SupportsVersions(Protocol):
    """A shared log whose nodes hand a custom machine's state to its next version."""

    def named_version(self) -> str | None:
        """Return the version of the log's first entries, if a record that names it was read."""

    async def name_version(self, format: str) -> None:
        """Name the version of the first entries, unless a snapshot or another node has done so."""

    async def newest_published(self) -> SnapshotMetadata | None:
        """Ask which snapshot a node without data would install now."""

    async def other_nodes(self) -> set[str]:
        """Ask which other nodes are live."""

    async def is_any_alive(self, names: set[str], limit_s: float) -> bool:
        """Tell whether one of these answers in time, and so was not killed a moment ago."""

    async def version_entries(self) -> dict[int, Change]:
        """Read to the end; return the version entries, by the index of the entry before each."""

    async def ask_for_snapshot(self, after: int) -> None:
        """Have the other hosts publish a snapshot after an index; return also if none can."""

    def decline_mark(self, index: int) -> None:
        """Tell a node that waits in `ask_for_snapshot` that a mark brings none from this host."""

    async def wait_for_handover(self, index: int, *, has_replayed: bool) -> None:
        """Return when a published snapshot reaches a version entry, or this node has to take it."""

    async def announce_extra_mark(self) -> None:
        """Tell all nodes that the next mark is for a stop or a change of version."""

    def is_mark_extra(self) -> bool:
        """Tell whether the newest mark is such a one; its snapshot must not shorten the history."""


class SupportsDivergence(Protocol):
    """A shared log that compares the snapshots of its nodes."""

    @property
    def divergence(self) -> str:
        """How they differed when they were last compared; else empty."""


class SupportsPing(Protocol):
    """A shared log that can ask its servers while its node is busy, and reads nothing."""

    async def ping(self) -> None:
        """Return when the servers have answered as they do for a read barrier."""


class SupportsRecovery(Protocol):
    """A shared log that remembers its last outage."""

    def reached_for_s(self) -> float:
        """Return for how long its servers have answered without a break; infinity if always."""


class SupportsSnapshotCount(Protocol):
    """A shared log that knows which snapshots the other nodes have taken lately."""

    async def nodes_without_snapshots(self, count: int, after_index: int) -> list[str]:
        """Return the live nodes that have told of fewer snapshots after an index."""


class SupportsSnapshotAge(Protocol):
    """A shared log that knows when any of its nodes has last published a snapshot."""

    async def published_age_s(self) -> float:
        """Return for how long nodes have run since then; infinite if none has published one."""


class SupportsRollCall(Protocol):
    """A shared log that can find out whether a node of an earlier release follows it."""

    async def require_envelope_readers(self) -> None:
        """Raise `CommitLogError` unless all live nodes read envelopes."""


class SupportsSkippedMarks(Protocol):
    """A shared log whose nodes wait for each other's checksums at a mark."""

    def skip_mark(self, index: int) -> None:
        """Tell the other nodes soon that this one takes no snapshot at a mark."""


class SupportsDuties(Protocol):
    """A shared log on which one host of a custom machine can take a snapshot for all."""

    @property
    def node_name(self) -> str:
        """This node's key in `duties`."""

    async def tell_duty(self, duty: Duty) -> None:
        """Tell the other nodes what this one is doing; return when it has read that far."""

    def duties(self) -> dict[str, Duty]:
        """Return the duties by node, in the order of their changes; some nodes may be gone."""

    async def other_nodes(self) -> set[str]:
        """Ask which other nodes are live."""

    async def request_own_snapshot(self) -> None:
        """Store a mark that the other nodes skip."""

    def is_mark_optional(self, index: int) -> bool:
        """Tell whether the mark after an entry is such a one."""


class SupportsSeeding(Protocol):
    """A shared log that can begin with the state of another log."""

    async def seed(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Begin this log, which must be new, after a snapshot."""


class SupportsConversion(Protocol):
    """A log that needs the state machine to convert the entries of an earlier release."""

    def use_machine(self, source: Any) -> None:
        """Keep the node's `MachineSource`; called before `open`."""
