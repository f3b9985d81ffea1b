"""The metadata that a node of a shared log keeps in its directory.

    File      Content
    NODE      the node's name
    STREAM    CBOR [identity of the log, position]; the position is 0, unless an early release
              (commit 6286cdb) has stored there how far it had read
    PLACE     position and tag of the furthest record read, and a CRC-32

`PLACE` is written before the record is applied, so that the node's state is never ahead of `PLACE`
after a kill.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from struct import Struct

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.platform import sync_data
from dengine_sm.errors import CommitLogError
from dengine_sm.files import make_directory, read_file, storage_errors, write_file
from dengine_sm.log.store import Place

_PLACE = Struct(">QQ")


def unknown_format(what: str, observed: object, expected: str) -> CommitLogError:
    """Return the error for a format that this release cannot read."""
    return CommitLogError(
        f"{what} has the format {observed!r:.80}, expected {expected!r}: a newer release or "
        "another program wrote it; it was left unchanged",
        is_lasting=True,
    )


def readable(node: str) -> str:
    """Shorten a node's name for display, by removing the `cache-<hash>-` part, if it has one.

    That part is the name of the node's cache directory. The names that 0.4.0 stored in directories
    and shared logs have it.
    """
    return re.sub(
        r"/cache-[0-9a-f]{20}-(visitor-)?", lambda match: "/script-" if match[1] else "/", node
    )


def shown_names(nodes: Iterable[str], host_names: Mapping[str, str]) -> dict[str, str]:
    """Return what a message calls each of some nodes: its `[node] name`, if the log has that.

    A `[node] name` that several of these hosts share is not used, because it tells none apart.
    """
    names = {node: host_names.get(node) or readable(node) for node in nodes}
    counts = Counter(names.values())
    return {node: name if counts[name] == 1 else readable(node) for node, name in names.items()}


class LocalMetadata:
    """The files that keep a node's name, its log's identity, and how far the node has read.

    Nothing is written before `open`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._fd = -1
        self.identity = ""
        self.place = Place()
        self.node = ""

        path = directory / "STREAM"
        if path.exists():
            match decode(read_file(path)):
                case [str(identity), int(position)]:
                    self.identity = identity
                    self.place = Place(position)
                case other:
                    raise unknown_format(str(path), other, "[identity, position]")

        with suppress(OSError):
            data = (directory / "PLACE").read_bytes()[: _PLACE.size + 4]
            if self.identity and data == _packed(data[:-4]) and len(data) > _PLACE.size:
                self.place = max(self.place, Place(*_PLACE.unpack_from(data)))

        self._synced = self.place

    def open(self, identity: str) -> None:
        """Store the log's identity, and give the node a name if its directory has none yet."""
        directory = self._directory
        path = self._directory / "NODE"
        if not path.exists():
            make_directory(directory)
            name = f"{socket.gethostname()}/{directory.parent.name}-{secrets.token_hex(3)}"
            write_file(path, readable(name).encode())

        self.node = read_file(path).decode()
        with storage_errors(directory, "open"):
            self._fd = os.open(directory / "PLACE", os.O_WRONLY | os.O_CREAT, 0o600)
            self._write()

        if not self.identity:
            write_file(directory / "STREAM", encode([identity, 0]))

    def advance(self, place: Place) -> None:
        """Store `place` as the furthest record read, unless a later record has been read before."""
        if place > self.place:
            self.place = place
            with suppress(OSError):  # a full disk must not keep the node from reading
                self._write()

    def _write(self) -> None:
        os.pwrite(self._fd, _packed(_PLACE.pack(*self.place)), 0)

    @property
    def is_synced(self) -> bool:
        """Whether the position of the furthest record read would outlast a power failure."""
        return self._synced == self.place

    def sync(self) -> None:
        """Make the position of the furthest record read durable; this blocks."""
        self._synced = self.place
        with suppress(OSError):
            sync_data(self._fd)

    def close(self) -> None:
        """Sync and close the file PLACE; this blocks."""
        if self._fd >= 0:
            self.sync()
            fd, self._fd = self._fd, -1
            os.close(fd)


def _packed(data: bytes) -> bytes:
    return data + zlib.crc32(data).to_bytes(4, "big")
