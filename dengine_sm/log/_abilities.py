"""Decides what a commit log can do beyond its contract."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar, cast

from dengine_sm._base.histogram import Durations
from dengine_sm._base.signatures import attribute, offered
from dengine_sm.log import contract

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog

T = TypeVar("T")
ClusterLog: TypeAlias = "SharedLog"
"""A `SharedLog`, or a wrapper that forwards all members to a `SharedLog`."""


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


class SupportsConversion(Protocol):
    """A log that needs the state machine to convert the entries of an earlier release."""

    def use_machine(self, source: Any) -> None:
        """Keep the node's `MachineSource`; called before `open`."""


class LogAbilities:
    """Has an attribute for each optional protocol: the log if it offers that, and otherwise None.

    A node shares one with all its parts. It calls `decide` before and after it opens the log,
    because a wrapper may have something to forward to only while it is open.
    """

    def __init__(self, log: contract.CommitLog) -> None:
        self.log = log
        self.decide(is_open=False)

    def decide(self, *, is_open: bool) -> None:
        """Look at the log's members; this reads properties, and calls no method."""
        log = self.log
        is_shared = attribute(log, "is_shared")
        self.shared = shared = cast("contract.SharedCommitLog", log) if is_shared else None
        """The log if other nodes append to it too; a third party may have written such a log."""
        # A wrapper that forwards even this internal method is taken to forward all other members.
        self.cluster = cast("ClusterLog", log) if attribute(shared, "store_space") else None
        """The log if it has all members of `SharedLog`, and not only those of the contract."""
        # The class is asked, because a wrapper that forwards attributes may change the commands.
        self.carries_envelopes = bool(attribute(type(log), "carries_envelopes"))

        self.segments = _find(log, contract.SupportsSegments)
        self.local_files = _find(log, SupportsLocalFiles)
        self._sync_times = _find(log, SupportsSyncTimes)
        self.conversion = _find(log, SupportsConversion)

        self.hurry = _find(shared, contract.SupportsHurry)
        self.comparison = _find(shared, contract.SupportsComparison)
        # The property has no value before `open`, and a log might cache a wrong one.
        self.cluster_id = _find(shared, contract.SupportsClusterId) if is_open else None

    @property
    def outage(self) -> str:
        """The value of `SupportsOutage`, which a log may leave unset or None until it has one."""
        return getattr(self.shared, "outage", None) or ""

    @property
    def divergence(self) -> str:
        """The value of `SharedLog.divergence`; a stopped node asks too, when it may be gone."""
        return getattr(self.cluster, "divergence", None) or ""

    @property
    def syncs(self) -> Durations | None:
        """The value of `SupportsSyncTimes`; a stopped node asks too, when it may be gone."""
        return getattr(self._sync_times, "syncs", None)

    def reached_for_s(self) -> float:
        """Return for how long the log's servers have answered without a break; may be infinite."""
        return math.inf if self.cluster is None else self.cluster.reached_for_s()

    def is_embedded_in(self, data_dir: Path) -> bool:
        """Tell whether the log keeps its entries in the files of a data directory."""
        files = self.segments if self.shared is None else None
        return files is not None and files.segment_directory == data_dir / "log"


def _find(log: object, protocol: Callable[..., T]) -> T | None:
    try:
        return offered(log, protocol)
    except Exception:  # the property exists, and its error is for the caller that needs its value
        return cast("T", log)
