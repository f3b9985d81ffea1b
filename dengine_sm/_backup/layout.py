"""The names and encodings of the format `backup/1`, for its writer and its readers.

    branches/BRANCH                 a `Branch`
    log/BRANCH/FIRST                a range of the log, named by its first index
    ends/BRANCH/INDEX               empty; shows readers that ranges up to the index have existed
    snapshots/BRANCH/INDEX          a `Manifest`, written after its parts
    parts/BRANCH/INDEX-UPLOAD/N     a piece of a snapshot's tar archive, or of a large range

Each object is the line `backup/1`, a SHA-256 of its name and content, and the content. Objects are
created conditionally and never changed, so a second writer of a branch collides at the next range.

A branch is the log of one data directory after `Branch.start`, without gaps. It can be restored
from each of its snapshots, and from the empty state if it starts at index 0. The newest branch that
can be restored is the current one. Expiry deletes the oldest snapshots first, then their ranges.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm.backup import BackupTarget, ObjectExistsError, ObjectMissingError
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import CorruptionError, StorageFormatError
from dengine_sm.log._envelopes import envelopes_in, with_envelopes

FORMAT = "backup/1"
PART_BYTES = 4 << 20
_INLINE_BYTES = 12 << 20
"""A larger range is stored in parts, because a target takes at most 16 MiB."""
_HEAD = f"{FORMAT}\n".encode()
_NAME = re.compile(
    r"(branches|log|ends|snapshots|parts)/([0-9]{8})(?:/([0-9]{20})(-[0-9a-f]{16}/[0-9]{8})?)?"
)


@attrs.frozen
class Branch:
    """The record of a branch, which is created before its other objects."""

    number: int
    """Counts from 1."""
    backup_id: str
    """The same in all branches of a backup."""
    owner: str
    """Identifies the data directory that writes the branch."""
    format: str
    """The format of the state machine when the branch was opened."""
    time_ms: int
    """When the branch was opened."""
    start: LogId
    """The entry after which its ranges begin."""
    parent: int = 0
    """The branch that it continues, which may have expired; 0 if there is none."""
    fork: int = 0
    """The index up to which the parent's entries are its history. Entries after this index and up
    to `start` were never shipped: that is a gap, and no damage."""


@attrs.frozen
class Parts:
    """Content that is stored in several objects."""

    prefix: str
    count: int

    def names(self) -> list[str]:
        """Return the names of the objects, in order."""
        return [part_name(self.prefix, number) for number in range(self.count)]


@attrs.frozen
class Manifest:
    """Describes a snapshot whose parts were all read back and verified."""

    last: LogId
    format: str
    time_ms: int
    """The time of the entry `last`; 0 if that is not known."""
    created_ms: int
    size_bytes: int
    parts: Parts
    """Together they are the tar archive of `snapshots.send_files`."""
    log_bytes: int = 0
    """About the size of the log between the previous snapshot and this one."""


@attrs.define
class Listing:
    """The objects of a branch, in ascending order."""

    has_record: bool = False
    ranges: list[int] = attrs.field(factory=list)
    """The first index of each range."""
    ends: list[int] = attrs.field(factory=list)
    snapshots: list[int] = attrs.field(factory=list)
    parts: list[tuple[int, str]] = attrs.field(factory=list)
    """The index of its snapshot or range, and the name of each part."""


def branch_name(branch: int) -> str:
    """Return the name of a branch's record."""
    return f"branches/{branch:08}"


def range_name(branch: int, first_index: int) -> str:
    """Return the name of a range."""
    return f"log/{branch:08}/{first_index:020}"


def end_name(branch: int, last_index: int) -> str:
    """Return the name of the object that marks how far a branch reaches."""
    return f"ends/{branch:08}/{last_index:020}"


def manifest_name(branch: int, index: int) -> str:
    """Return the name of a snapshot's manifest."""
    return f"snapshots/{branch:08}/{index:020}"


def new_parts_prefix(branch: int, index: int) -> str:
    """Return a prefix that no earlier, interrupted upload has used."""
    return f"parts/{branch:08}/{index:020}-{secrets.token_hex(8)}"


def part_name(prefix: str, number: int) -> str:
    """Return the name of a part."""
    return f"{prefix}/{number:08}"


def list_branches(target: BackupTarget, prefix: str = "") -> dict[int, Listing]:
    """Return the objects under a prefix by branch, oldest first; other names are left out."""
    found: dict[int, Listing] = defaultdict(Listing)
    for name in target.list(prefix):
        match (parsed := _NAME.fullmatch(name)) and parsed.groups():
            case ("branches", branch, None, None):
                found[int(branch)].has_record = True
            case ("log", branch, str(index), None):
                found[int(branch)].ranges.append(int(index))
            case ("ends", branch, str(index), None):
                found[int(branch)].ends.append(int(index))
            case ("snapshots", branch, str(index), None):
                found[int(branch)].snapshots.append(int(index))
            case ("parts", branch, str(index), str()):
                found[int(branch)].parts.append((int(index), name))
    return dict(sorted(found.items()))


def seal(name: str, content: bytes) -> bytes:
    """Return the bytes of an object."""
    return b"".join((_HEAD, _checksum(name, content), content))


def _checksum(name: str, content: bytes) -> bytes:
    digest = hashlib.sha256(f"{name}\n".encode())
    digest.update(content)
    return digest.digest()


def write_object(target: BackupTarget, name: str, content: bytes) -> None:
    """Create an object. It may exist with the same content, if an answer was lost and retried.

    Raises:
        ObjectExistsError: another writer has created it.
    """
    data = seal(name, content)
    try:
        target.create(name, data)
    except ObjectExistsError:
        if target.read(name) != data:
            raise


def read_object(target: BackupTarget, name: str) -> bytes:
    """Return the verified content of an object. Each error names the object.

    Raises:
        ObjectMissingError, CorruptionError, StorageFormatError, TargetUnavailableError
    """
    try:
        data = target.read(name)
    except ObjectMissingError as exc:
        raise ObjectMissingError(f"{target.name}: the object {name} is missing") from exc
    head, content = data[: len(_HEAD) + 32], data[len(_HEAD) + 32 :]
    is_sound = head[len(_HEAD) :] == _checksum(name, content)
    if is_sound and head.startswith(_HEAD):
        return content
    if (other := re.match(rb"backup/[0-9]+(?=\n)", head)) and not head.startswith(_HEAD):
        raise StorageFormatError(
            f"{target.name}: the object {name} has the format {other[0].decode()}, expected "
            f"{FORMAT}; use the release that wrote it; nothing was changed"
        )
    raise CorruptionError(f"{target.name}: the object {name} is damaged")


def read_parts(target: BackupTarget, parts: Parts) -> Iterator[bytes]:
    """Yield the verified content of each part."""
    return (read_object(target, name) for name in parts.names())


class PartStream:
    """Reads parts as a `snapshots.ByteStream`, with one of them in memory."""

    def __init__(self, contents: Iterable[bytes]) -> None:
        self._contents, self._rest = iter(contents), memoryview(b"")

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes; none at the end."""
        rest = self._rest or memoryview(next(self._contents, b""))
        self._rest = rest[size:]
        return bytes(rest[:size])


def write_branch(target: BackupTarget, branch: Branch) -> None:
    """Create the record of a branch."""
    fields = {**attrs.asdict(branch, recurse=False), "start": _pair(branch.start)}
    write_object(target, branch_name(branch.number), encode(fields))


def read_branch(target: BackupTarget, number: int) -> Branch:
    """Return the record of a branch."""
    fields = decode(read_object(target, branch_name(number)))
    return Branch(**{**fields, "start": LogId(*fields["start"])})


def write_manifest(target: BackupTarget, branch: int, manifest: Manifest) -> None:
    """Create the manifest of a snapshot."""
    fields = {**attrs.asdict(manifest), "last": _pair(manifest.last)}
    write_object(target, manifest_name(branch, manifest.last.index), encode(fields))


def read_manifest(target: BackupTarget, branch: int, index: int) -> Manifest:
    """Return the manifest of a snapshot."""
    fields = decode(read_object(target, manifest_name(branch, index)))
    return Manifest(**{**fields, "last": LogId(*fields["last"]), "parts": Parts(**fields["parts"])})


def _pair(log_id: LogId) -> list[int]:
    return [log_id.term, log_id.index]


def write_range(target: BackupTarget, branch: int, blocks: list[EntryBlock]) -> None:
    """Create a range of consecutive blocks; times are run-length encoded."""
    first_index = blocks[0].first_index
    content = encode(
        [
            (
                block.term,
                [(*times, len(list(run))) for times, run in groupby(block.times)],
                block.payloads,
                envelopes_in(block.payloads),
            )
            for block in blocks
        ]
    )
    if len(content) > _INLINE_BYTES:
        starts = range(0, len(content), PART_BYTES)
        parts = Parts(new_parts_prefix(branch, first_index), len(starts))
        for name, at in zip(parts.names(), starts, strict=True):
            write_object(target, name, content[at : at + PART_BYTES])
        content = encode(attrs.asdict(parts))
    write_object(target, range_name(branch, first_index), content)


def parts_of_range(target: BackupTarget, branch: int, first_index: int) -> list[str]:
    """Return the names of the parts of a range; none unless it is a large one."""
    content = decode(read_object(target, range_name(branch, first_index)))
    return Parts(**content).names() if isinstance(content, dict) else []


def read_range(target: BackupTarget, branch: int, first_index: int) -> list[EntryBlock]:
    """Return the entries of a range; the next range begins after the last of them."""
    content: Any = decode(read_object(target, range_name(branch, first_index)))
    if isinstance(content, dict):
        content = decode(b"".join(read_parts(target, Parts(**content))))
    blocks = []
    for term, runs, commands, envelopes in content:
        times: list[tuple[int, int]] = []
        for time_ms, elapsed_ms, count in runs:
            times += [(time_ms, elapsed_ms)] * count
        blocks.append(EntryBlock(first_index, term, times, with_envelopes(commands, envelopes)))
        first_index += len(commands)
    return blocks
