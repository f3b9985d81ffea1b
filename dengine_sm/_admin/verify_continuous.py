"""Checks that a continuous backup can be restored to each of its positions."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from dengine_sm._admin.verify_install import Installer
from dengine_sm._history.continuous import DAMAGE, InContinuousBackup, despite_expiry, in_target
from dengine_sm._history.source import LogPosition
from dengine_sm.errors import SnapshotError, StorageFormatError
from dengine_sm.files import remove_directory


@attrs.define
class Verified:
    """The result of a check."""

    name: str
    branch: int
    oldest: LogPosition | None = None
    last: LogPosition | None = None
    """The end of the sound log after the newest snapshot."""
    problems: list[str] = attrs.field(factory=list)
    notes: list[str] = attrs.field(factory=list)


def verify_continuous(
    where: str | Path,
    branch: int | None,
    report: Callable[[int], object],
    installer: Installer | None = None,
) -> Verified:
    """Read every object of a branch and its ancestors; `report` gets the size of each."""

    def attempt() -> Verified:
        with (
            TemporaryDirectory(prefix="dengine-sm-") as scratch,
            in_target(where, Path(scratch), branch) as backup,
        ):
            return _verify(backup, Path(scratch, "verified"), report, installer)

    return despite_expiry(attempt)


def _verify(
    backup: InContinuousBackup,
    store: Path,
    report: Callable[[int], object],
    installer: Installer | None,
) -> Verified:
    starts, found = backup.starts(), Verified(backup.name, backup.branch.number)
    found.oldest = LogPosition(starts[0].index, backup.time_at(starts[0]))
    for start in starts:
        try:
            snapshot = backup.fetch(start, store, report)
            if installer and snapshot:
                installer.install(snapshot, is_newest=start == starts[-1])
        except (*DAMAGE, StorageFormatError, SnapshotError) as exc:
            found.problems.append(str(exc))
        remove_directory(store)
        if found.last and found.last.index >= start.index:
            continue
        # This reads the whole log, or after damage the log from the next snapshot on.
        found.last = LogPosition(start.index, backup.time_at(start))
        try:
            for block in backup.blocks(start):
                found.last = LogPosition(block.last_id.index, block.times[-1][0])
                report(sum(map(len, block.payloads)))
        except (*DAMAGE, StorageFormatError) as exc:
            found.problems.append(str(exc))
    found.notes = [
        f"the object {name} is missing beside its parts. The writer may be uploading or deleting "
        "that snapshot; a restore does not need it"
        for name in backup.unfinished()
    ]
    found.notes += filter(None, [backup.other_branches()])
    return found
