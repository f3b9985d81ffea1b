"""Decides what a commit log can do beyond its contract."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar, cast

from dengine_sm._base.histogram import Durations
from dengine_sm._base.signatures import attribute, offered
from dengine_sm.log import _optional, contract

T = TypeVar("T")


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
        self._shared = shared = log if attribute(log, "is_shared") else None
        # The class is asked, because a wrapper that forwards attributes may change the commands.
        self.carries_envelopes = bool(attribute(type(log), "carries_envelopes"))

        self.segments = _find(log, contract.SupportsSegments)
        self.local_files = _find(log, _optional.SupportsLocalFiles)
        self._sync_times = _find(log, _optional.SupportsSyncTimes)
        self.conversion = _find(log, _optional.SupportsConversion)

        self.hurry = _find(shared, contract.SupportsHurry)
        self.comparison = _find(shared, contract.SupportsComparison)
        self.versions = _find(shared, _optional.SupportsVersions)
        self.log_store = _find(shared, _optional.SupportsLogStore)
        self.identity = _find(log, _optional.SupportsIdentity)
        self.header = _find(log, _optional.SupportsHeader)
        self.format_name = _find(log, _optional.SupportsFormatName)
        self.seeding = _find(log, _optional.SupportsSeeding)
        self.beginning = _find(log, _optional.SupportsBeginning)
        self.retention = _find(log, _optional.SupportsRetention)
        self.stored_retention = _find(log, _optional.SupportsStoredRetention)
        self.space = _find(shared, _optional.SupportsStoreSpace)
        self.answers = _find(shared, _optional.SupportsAnswerExchange)
        self._divergence = _find(log, _optional.SupportsDivergence)
        self.snapshot_count = _find(log, _optional.SupportsSnapshotCount)
        self.snapshot_age = _find(shared, _optional.SupportsSnapshotAge)
        self.skipped_marks = _find(log, _optional.SupportsSkippedMarks)
        self.ping = _find(shared, _optional.SupportsPing)
        self.recovery = _find(shared, _optional.SupportsRecovery)
        self.roll_call = _find(log, _optional.SupportsRollCall)

        # Their properties have no value before `open`, and a log might cache a wrong one.
        self.cluster_id = _find(shared, contract.SupportsClusterId) if is_open else None
        self.oldest = _find(log, _optional.SupportsOldest) if is_open else None
        self.duties = _find(log, _optional.SupportsDuties) if is_open else None

    @property
    def outage(self) -> str:
        """The value of `SupportsOutage`, which a log may leave unset or None until it has one."""
        return getattr(self._shared, "outage", None) or ""

    @property
    def divergence(self) -> str:
        """The value of `SupportsDivergence`; a stopped node asks too, when it may be gone."""
        return getattr(self._divergence, "divergence", None) or ""

    @property
    def syncs(self) -> Durations | None:
        """The value of `SupportsSyncTimes`; a stopped node asks too, when it may be gone."""
        return getattr(self._sync_times, "syncs", None)

    def is_embedded_in(self, data_dir: Path) -> bool:
        """Tell whether the log keeps its entries in the files of a data directory."""
        files = self.segments if self._shared is None else None
        return files is not None and files.segment_directory == data_dir / "log"


def _find(log: object, protocol: Callable[..., T]) -> T | None:
    try:
        return offered(log, protocol)
    except Exception:  # the property exists, and its error is for the caller that needs its value
        return cast("T", log)
