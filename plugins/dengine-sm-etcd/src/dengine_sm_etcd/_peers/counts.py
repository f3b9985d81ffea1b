"""The counts by which keepers recognize an old copy of a disk.

A keeper raises the count of its disk id while its member votes, and remembers the others' counts.
It announces its own count only once that is synced, so only an old copy can have a lower count than
the other keepers know.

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
"""A greeting has a limit, so the disks that have been silent for longest are forgotten."""
_LEAP = 1_000_000
"""Added to a lost count that is learnt from the others; a higher one may still be on its way."""

logger = logging.getLogger("dengine_sm.peers")


def merged(
    known: Mapping[str, int], own: str, answers: Collection[Greeting | Silence]
) -> dict[str, int]:
    """Return the known counts, with what the answers say about other disks than `own`."""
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
    """Return the counts with that of `own` raised; if it is unknown, every host must answer."""
    if own in known:
        return {**known, own: known[own] + 1}

    known_to_others = [
        answer.counts
        for answer in answers
        if isinstance(answer, Greeting) and answer.counts is not None
    ]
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
        """Learn from the answers of all other hosts, and count up if this host's member votes."""
        self.known = merged(self.known, self._own, answers)
        counts = raised(self.known, self._own, answers) if votes else self.known
        if counts == self._stored:
            return

        content = json.dumps({"format": _FORMAT, "counts": counts}).encode()
        with suppress(StorageError):  # the disk is full, or has no member yet
            await asyncio.wrap_future(self._writer.submit(write_file, self._path, content))
            self._stored = counts
            self.known = counts
