"""Copies the log and the snapshots of a data directory into its branch of a backup.

All of it blocks, and runs in one thread. Nothing here is remembered across a failure: the writer
finds its place again in the target, and compares the last entry there with the local one. That
resolves a create whose answer was lost, and exposes another writer.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._backup import layout
from dengine_sm._backup.layout import Branch, Listing, Manifest, Parts
from dengine_sm._backup.ownership import GONE, Decision, Note, Seen, Verdict, decide
from dengine_sm.backup import BackupTarget, ObjectMissingError
from dengine_sm.contract import Entry, LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, CorruptionError, SnapshotError, StorageError
from dengine_sm.log._embedded import Tail, first_id, read_sound, time_at
from dengine_sm.log.contract import PurgedError
from dengine_sm.snapshots import PublishedSnapshot, send_files, verify_archive

_ENTRY_BYTES = 64
"""About the memory of an entry, apart from its command."""

Request = Callable[[Callable[[], Any]], Any]
"""Makes a request to the target and retries it; the log is shipped between such requests."""


class OtherWriterError(ConfigError):
    """The backup belongs to another data directory."""

    def __init__(self, target: BackupTarget, reason: str) -> None:
        super().__init__(
            f"{target.name}: {reason}. This directory is not backed up, and has overwritten "
            "nothing. To keep its data, give it an empty target or turn its backup off. Only a "
            "directory made by 'dengine-sm restore --take-over' replaces the writer of a backup"
        )


def survey(target: BackupTarget, note: Note) -> Seen:
    """Return the facts about a target that `decide` needs, apart from those about the local log."""
    if not (numbers := layout.list_branches(target, "branches/")):
        return Seen(has_objects=bool(layout.list_branches(target)))
    newest = layout.read_branch(target, max(numbers))
    if newest.owner == note.owner or not note.end:  # listing a whole backup is slow
        return Seen(newest=newest)
    lasts = (
        (number, index)
        for number, found in layout.list_branches(target).items()
        for index in found.ranges[-1:] + found.snapshots[-1:]
    )
    return Seen(newest=newest, end=max(lasts, default=()))


def enforce(decision: Decision, target: BackupTarget) -> Verdict:
    """Return a verdict that lets the directory write.

    Raises:
        OtherWriterError: it is refused.
        StorageError: it has to wait.
    """
    if decision.verdict is Verdict.REFUSE:
        raise OtherWriterError(target, decision.reason)
    if decision.verdict is Verdict.WAIT:
        raise StorageError(f"{target.name}: {decision.reason}")
    return decision.verdict


class BranchWriter:
    """Appends to one branch. After an error in `ship`, make another with `open`."""

    def __init__(self, target: BackupTarget, log: Path, branch: Branch, end: LogId) -> None:
        self._target, self._log, self.branch = target, log, branch
        self.end = end.index
        """The index of the last entry in the branch."""
        self.snapshot = max(self._listing("snapshots").snapshots, default=0)
        """The index of the branch's newest snapshot; 0 if it has none."""
        self._ends = self._listing("ends").ends
        self._tail = Tail(log, end, has_node=True)
        self._manifests: dict[tuple[int, int], Manifest] = {}

    @classmethod
    def open(
        cls,
        target: BackupTarget,
        log: Path,
        note: Note,
        format: str,
        last_index: int,
        new_start: Callable[[], LogId],
    ) -> BranchWriter:
        """Continue the directory's branch, or open a new one.

        Args:
            target: has the backup, or nothing.
            log: the directory of the log's files.
            note: of the data directory.
            format: of the state machine.
            last_index: of the local log.
            new_start: returns the position of a new snapshot, or `ZERO` for a new directory.

        Raises:
            OtherWriterError: the backup is another directory's, or has other entries.
        """
        seen = survey(target, note)
        newest = seen.newest
        parent, fork = (note.parent, note.fork) if newest else (0, 0)
        if newest and newest.owner == note.owner:
            end, is_same = _compare_end(target, log, newest, last_index)
            parent, fork = newest.number, end.index
            has_gap = fork < first_id(log).index
            seen = attrs.evolve(seen, foreign_index=None if is_same else fork, has_gap=has_gap)
        if enforce(decide(note, seen, format=format), target) is Verdict.CONTINUE:
            assert newest is not None
            return cls(target, log, newest, end)
        start = new_start()
        if parent and first_id(log).index <= fork < start.index:  # then there need be no gap
            start = LogId(entry.term, fork) if (entry := _entry_at(log, fork)) else first_id(log)
        number, backup_id = (newest.number, newest.backup_id) if newest else (0, "")
        backup_id = backup_id or secrets.token_hex(16)
        branch = Branch(number + 1, backup_id, note.owner, format, _now_ms(), start, parent, fork)
        layout.write_branch(target, branch)
        return cls(target, log, branch, start)

    @property
    def is_restorable(self) -> bool:
        """Whether the branch has a state that its ranges continue."""
        return bool(self.snapshot) or not self.branch.start.index

    def _listing(self, kind: str, branch: int = 0) -> Listing:
        branch = branch or self.branch.number
        return layout.list_branches(self._target, f"{kind}/{branch:08}/").get(branch, Listing())

    def ship(self) -> Iterator[int]:
        """Copy the new entries of the synced log; yield the last index of each range."""
        blocks: list[EntryBlock] = []
        size_bytes = 0
        for block in self._tail.read():
            if block.first_index != (blocks[-1].last_id.index if blocks else self.end) + 1:
                raise PurgedError(f"{self._log}: an entry before {block.first_index} is missing")
            blocks.append(block)
            size_bytes += sum(map(len, block.payloads)) + _ENTRY_BYTES * len(block)
            if size_bytes >= layout.PART_BYTES:
                yield self._append(blocks)
                blocks, size_bytes = [], 0
        if blocks:
            yield self._append(blocks)

    def _append(self, blocks: list[EntryBlock]) -> int:
        layout.write_range(self._target, self.branch.number, blocks)
        self.end = blocks[-1].last_id.index
        return self.end

    def mark_end(self) -> None:
        """Record where the ranges end; nothing else would show that the newest one is missing."""
        if self.end > max(self._ends, default=self.branch.start.index):
            layout.write_object(self._target, layout.end_name(self.branch.number, self.end), b"")
            self._ends.append(self.end)
        while len(self._ends) > 1:
            self._target.delete(layout.end_name(self.branch.number, self._ends[0]))
            del self._ends[0]

    def require_own(self) -> None:
        """Raise if another backup has replaced this one; its names would not collide with ours."""
        try:
            owner = layout.read_branch(self._target, self.branch.number).owner
        except ObjectMissingError:
            self.confirm()  # tells the cause
            raise
        if owner != self.branch.owner:
            raise OtherWriterError(self._target, "the backup of another directory is there now")

    def confirm(self) -> None:
        """Raise unless a restore would still choose this branch."""
        newest = max(layout.list_branches(self._target, "branches/"), default=0)
        if newest > self.branch.number:
            reason = f"a restored directory has taken this backup over, with branch {newest}"
            raise OtherWriterError(self._target, reason)
        if newest < self.branch.number:
            raise StorageError(f"{self._target.name}: {GONE}")

    def upload(self, snapshot: PublishedSnapshot, log_bytes: int, request: Request) -> None:
        """Copy a snapshot that the ranges have reached, read it back, and write its manifest."""
        target, metadata, count = self._target, snapshot.metadata, 0
        last, time_ms = metadata.last_included, 0
        with suppress(PurgedError, StorageError):  # the log may be purged meanwhile
            time_ms = time_at(self._log, last.index)
        request(self.require_own)
        prefix = layout.new_parts_prefix(self.branch.number, last.index)
        for count, content in enumerate(_in_parts(send_files(snapshot.directory)), 1):
            name = layout.part_name(prefix, count - 1)
            request(partial(layout.write_object, target, name, content))
        parts = Parts(prefix, count)
        try:
            stored = (request(partial(layout.read_object, target, one)) for one in parts.names())
            if verify_archive(layout.PartStream(stored)) != metadata:
                raise SnapshotError(f"{target.name}: {prefix} is another snapshot than was sent")
        except (SnapshotError, CorruptionError, ObjectMissingError):
            self._delete(parts.names(), request)
            raise
        sizes = snapshot.size_bytes, parts, log_bytes
        manifest = Manifest(last, metadata.format, time_ms, _now_ms(), *sizes)
        request(partial(layout.write_manifest, target, self.branch.number, manifest))
        self.snapshot = last.index

    def expire(
        self, kept_count: Callable[[Iterator[tuple[float, int]]], int], request: Request
    ) -> None:
        """Delete all that is older than the retained snapshots, in this branch and before it.

        Args:
            kept_count: is given the age and the size of each start, as `_retention` has them.
            request: makes each request.
        """
        listed = request(partial(layout.list_branches, self._target, "snapshots/"))
        starts, limits, size_bytes = [], [], 0
        for number in sorted((one for one in listed if one <= self.branch.number), reverse=True):
            for index in reversed(listed[number].snapshots):
                with suppress(CorruptionError, ObjectMissingError):  # only sound ones count
                    manifest = request(partial(self._manifest, number, index))
                    size_bytes += manifest.size_bytes
                    starts.append((number, index))
                    limits.append(((_now_ms() - manifest.created_ms) / 1000, size_bytes))
                    size_bytes += manifest.log_bytes
        # The last one stands for the log before the oldest snapshot.
        if (count := kept_count(iter([*limits, (0, size_bytes)]))) <= len(starts):
            self.delete_before(*starts[count - 1], request)

    def _manifest(self, branch: int, index: int) -> Manifest:
        if (branch, index) not in self._manifests:
            self._manifests[branch, index] = layout.read_manifest(self._target, branch, index)
        return self._manifests[branch, index]

    def delete_before(self, branch: int, index: int, request: Request) -> None:
        """Delete what a snapshot covers. In this order, an interruption leaves no gap."""
        for number, found in request(partial(layout.list_branches, self._target)).items():
            if number > branch:
                break
            snapshots, ranges, parts = found.snapshots, found.ranges, found.parts
            if number == branch:
                snapshots = [one for one in snapshots if one < index]
                # The range with the snapshot's next entry stays, and so does the last one.
                *ranges, kept = [one for one in ranges if one <= index + 1] or [index]
                parts = [one for one in parts if one[0] < index]
                if any(at == kept for at, _ in parts):  # some may be those of a large range
                    own = request(partial(layout.parts_of_range, self._target, branch, kept))
                    parts = [one for one in parts if one[1] not in own]
            names = [layout.end_name(number, one) for one in found.ends if number < branch]
            names += [layout.manifest_name(number, one) for one in snapshots]
            names += [layout.range_name(number, one) for one in ranges]
            names += [name for _, name in parts]
            self._delete(names + [layout.branch_name(number)] * (number < branch), request)
        self._manifests = {at: one for at, one in self._manifests.items() if at >= (branch, index)}

    def _delete(self, names: Sequence[str], request: Request) -> None:
        for name in names:
            request(partial(self._target.delete, name))


def _compare_end(
    target: BackupTarget, log: Path, branch: Branch, last_index: int
) -> tuple[LogId, bool]:
    """Return a branch's last entry and True, or an entry that the local log lacks and False."""
    # A branch may have millions of ranges, so only those near the local end are listed.
    near, firsts = layout.range_name(branch.number, last_index), list[int]()
    for digits in (3, 4, 5, 6, 7, 20):
        if found := layout.list_branches(target, near[:-digits]):
            firsts = found[branch.number].ranges
            break
    if not firsts:
        end = branch.start
        local = _entry_at(log, end.index)
        return end, (local is not None and local.term == end.term) or _is_purged(log, end)
    last = layout.read_range(target, branch.number, firsts[-1])[-1][-1]
    while True:
        end = LogId(last.term, last.index)
        if not (_entry_at(log, end.index) == last or _is_purged(log, end)):
            return end, False
        try:
            last = layout.read_range(target, branch.number, end.index + 1)[-1][-1]
        except ObjectMissingError:
            return end, True


def _is_purged(log: Path, entry: LogId) -> bool:
    first = first_id(log)
    return entry == first or entry.index < first.index


def _entry_at(log: Path, index: int) -> Entry | None:
    """Return an entry of the local log; None if it was purged, or is not there yet."""
    for block in read_sound(log, index) if index > first_id(log).index else ():
        if block.first_index <= index <= block.last_id.index:
            return block[index - block.first_index]
    return None


def _in_parts(chunks: Iterator[bytes]) -> Iterator[bytes]:
    part = bytearray()
    for chunk in chunks:
        part += chunk
        if len(part) >= layout.PART_BYTES:
            yield bytes(part)
            part.clear()
    if part:
        yield bytes(part)


def _now_ms() -> int:
    return time.time_ns() // 10**6
