"""The counts by which keepers recognize an old copy of a disk.

A *disk id* is a random id in a keeper's directory, so a copy of the directory has the same id. Each
disk id has a *count*. A keeper raises its own count while its member votes, and remembers the other
keepers' counts, which it learns from their greetings.

A keeper announces its own count only once that count is synced. So if its disk has a lower count
than the other keepers know, the disk must be an old copy.

The file has the format `counts/1`: JSON with the keys `format` and `counts`, and then its CRC-32.
If the host's own disk id is missing from the counts, its count is unknown.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import cattrs

from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.files import read_file, sync_path, write_file
from dengine_sm_etcd._peers.greeting import Greeting, Silence

_FORMAT = "counts/1"
_MOST_DISKS = 100
"""How many other disks a keeper remembers, because the size of a greeting is limited.

The disks that have been silent for longest are forgotten.
"""
_LEAP = 1_000_000
"""The margin that a keeper adds when it has lost its own count, and learns it from the others.

A higher count than they have told may still be on its way to them.
"""

logger = logging.getLogger("dengine_sm.peers")


def merged(
    known: Mapping[str, int], own: str, answers: Collection[Greeting | Silence]
) -> dict[str, int]:
    """Return the known counts, raised to those in the answers; the count of `own` stays."""
    counts = dict(known)
    for answer in answers:
        if isinstance(answer, Greeting) and answer.counts and answer.disk_id != own:
            counts[answer.disk_id] = counts.pop(answer.disk_id, 0)  # this moves the disk to the end
            for disk in counts.keys() - {own}:
                counts[disk] = max(counts[disk], answer.counts.get(disk, 0))

    forgotten = [disk for disk in counts if disk != own][:-_MOST_DISKS]
    return {disk: count for disk, count in counts.items() if disk not in forgotten}


def raised(
    known: Mapping[str, int], own: str, answers: Collection[Greeting | Silence]
) -> dict[str, int]:
    """Return the counts with that of the disk `own` raised by one.

    If the count of `own` is unknown, it becomes the highest that the answers have, plus `_LEAP`.
    That needs the counts of every other host; without them, the count stays unknown.
    """
    if own in known:
        return {**known, own: known[own] + 1}

    known_to_others = [answer.counts for answer in answers if isinstance(answer, Greeting)]
    if len(known_to_others) < len(answers):
        return dict(known)
    return {**known, own: max(counts.get(own, 0) for counts in known_to_others) + _LEAP}


class Counts:
    """The counts that the keeper of one disk knows, and their file."""

    def __init__(self, path: Path, disk_id: str) -> None:
        self._path = path
        self._own = disk_id
        # With one thread, the write of a cancelled call cannot overtake a later write.
        self._writer = ThreadPoolExecutor(1)

        self._stored = self._read()
        self.known = self._stored
        """The counts that the keeper may put into its greeting, by disk id."""

    def _read(self) -> dict[str, int]:
        if not self._path.exists():
            return {self._own: 0}

        malformed = ValueError, KeyError, TypeError, AttributeError, cattrs.BaseValidationError
        with suppress(DEngineError, OSError, *malformed):
            sync_path(self._path.parent)  # the previous keeper may have been killed before its sync
            fields = json.loads(read_file(self._path))
            if fields["format"] == _FORMAT:
                return cattrs.Converter().structure(fields["counts"], dict[str, int])

        logger.warning(
            "%s is damaged. The keeper learns its content again once all hosts answer; until then, "
            "it cannot recognize an old copy of this disk. Do not delete the file, because this "
            "disk would then look like such a copy",
            self._path,
        )
        return {}

    async def update(self, answers: Collection[Greeting | Silence], *, votes: bool) -> None:
        """Learn the other hosts' counts, raise this disk's count if `votes`, and save them."""
        self.known = merged(self.known, self._own, answers)
        counts = raised(self.known, self._own, answers) if votes else self.known
        if counts == self._stored:
            return

        content = json.dumps({"format": _FORMAT, "counts": counts}).encode()
        # The write fails if the disk is full, or if the member's directory does not exist yet.
        with suppress(StorageError):
            await asyncio.wrap_future(self._writer.submit(write_file, self._path, content))
            self._stored = counts
            self.known = counts
