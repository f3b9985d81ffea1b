"""Keeps a host from restarting on its own conversion, after another host has published one.

`_conversions.py` explains conversions. A running host notices the other conversion, and adopts it.
For a host that ends before that, the file `.conversion` says that its state and its snapshots are
in doubt. That file is the CBOR array `[1, index]`: a snapshot that is published after that log
index replaces them. It is the index before the version entry, or that of a later vote.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.system.shortage import suppress_unless_shortage
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file, write_file
from dengine_sm.node._state.data_directory import CONVERSION, DataDirectory
from dengine_sm.snapshots import SnapshotStore

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog


@attrs.frozen
class UnpublishedConversion:
    """Notes in a data directory that its state may be a conversion that no other host has."""

    _directory: DataDirectory
    _snapshots: SnapshotStore

    def note(self, index: int) -> None:
        """Record durably that this host converts the state at the log index `index`."""
        write_file(self._directory.path / CONVERSION, encode([1, index]))

    def clear(self) -> None:
        """Record that the state is that of the published snapshots."""
        with suppress(OSError):  # a note that stays only makes the next start load a snapshot
            (self._directory.path / CONVERSION).unlink()

    async def drop_if_overtaken(self, log: SharedLog) -> None:
        """Make this start load the published conversion, if there is one, in place of its own."""
        index = await in_thread(self.noted_index)
        if index is None:
            return

        published = await log.newest_published()
        if published is not None and published.last_included.index > index:
            await in_thread(self.drop_from, index + 1)
            await in_thread(self._directory.set_trusted, False)
            await in_thread(self.clear)

    def drop_from(self, index: int) -> None:
        """Delete the local snapshots that end at the log index `index` or later."""
        for snapshot in self._snapshots.list():
            if snapshot.metadata.last_included.index >= index:
                self._snapshots.remove(snapshot.directory)

    def noted_index(self) -> int | None:
        """Return the log index in the note; None without a note."""
        with suppress_unless_shortage(StorageError, ValueError):
            match decode(read_file(self._directory.path / CONVERSION)):
                case [1, int(index)]:
                    return index
        return None
