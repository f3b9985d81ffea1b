"""Remembers the newest snapshot in a node's data directory, and notices its damage or deletion.

A snapshot that only shortens a replay is an *interim* snapshot. It is no part of the history: it
stays on this host, and the next snapshot replaces it. All other snapshots are *regular* ones.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.system.shortage import is_shortage
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore, describe
from dengine_sm.snapshots._store import Skip

logger = logging.getLogger("dengine_sm.snapshots")


class NewestSnapshot:
    """What a running node knows of the newest snapshots in its data directory."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self.snapshot: PublishedSnapshot | None = None
        self.before_interim: PublishedSnapshot | None = None
        """The newest regular snapshot, if an interim snapshot has been taken after it; otherwise
        None.

        An interim snapshot only makes the next start faster, and the next snapshot replaces it.
        Regular snapshots are kept as history.
        """
        self.is_overdue = False
        """Whether the node has to take a snapshot before it stops, at the latest.

        This is set if a snapshot was already due when the node started, or if someone has deleted
        the newest snapshot. The next snapshot clears it.
        """
        self.previous_index = self.previous_regular_index = 0
        """The values that `index` and `regular_index` had before the newest snapshot."""

    @property
    def index(self) -> int:
        """The log index at which the newest snapshot ends; 0 without a snapshot."""
        return self.snapshot.metadata.last_included.index if self.snapshot else 0

    @property
    def size_bytes(self) -> int:
        """The size of the newest snapshot; 0 without a snapshot."""
        return self.snapshot.size_bytes if self.snapshot else 0

    @property
    def regular(self) -> PublishedSnapshot | None:
        """The newest snapshot, not counting an interim snapshot, which only shortens a replay."""
        return self.before_interim or self.snapshot

    @property
    def regular_index(self) -> int:
        """The log index at which the newest regular snapshot ends; 0 without such a snapshot."""
        regular = self.regular
        return regular.metadata.last_included.index if regular else 0

    def find(self) -> None:
        """Look up the newest snapshot in the data directory; this reads files."""
        self.snapshot = next(iter(self._store.list()), None)

    def note_previous(self) -> None:
        """Copy `index` and `regular_index` to the `previous_` attributes before a new snapshot."""
        self.previous_index = self.index
        self.previous_regular_index = self.regular_index

    async def use(self, taken: PublishedSnapshot, *, is_interim: bool) -> None:
        """Make `taken` the newest snapshot, and delete its predecessor if that was interim.

        An interim snapshot only shortens a replay, and is no part of the retained history.
        """
        replaced = self.before_interim and self.snapshot
        self.before_interim = self.regular if is_interim else None
        self.snapshot = taken
        self.is_overdue = False
        if replaced and replaced.directory != taken.directory:
            with storage_errors(replaced.directory, "delete"):
                await in_thread(self._store.remove, replaced.directory)

    async def replace_trimmed(self) -> None:
        """Look up the newest snapshot again, if the newest regular snapshot has been deleted.

        That happens when `trim_snapshots` deletes it in favor of newer, downloaded snapshots.
        """
        known = self.snapshot
        regular = self.regular
        if regular is None or await in_thread(os.path.exists, regular.directory):
            return

        # An error can be ignored, because the node's next snapshot replaces the stale reference.
        with suppress(StorageError):
            listed = await in_thread(self._store.list)
            if self.snapshot is known:  # otherwise the node has taken a snapshot meanwhile
                self.snapshot = next(iter(listed), None)
                self.before_interim = None

    async def forget_damaged(self) -> None:
        """Verify the newest snapshot, and forget it if it is damaged.

        A snapshot that the node has already verified during its start is not read again.
        """
        if (newest := self.snapshot) is None:
            return
        try:
            await in_thread(self._store.verify, newest, Skip.IF_VERIFIED)
        except SnapshotError as exc:
            if self.snapshot is newest:
                logger.warning("this snapshot is not used: %s", exc)
                self.snapshot = self.before_interim = None
        except StorageError as exc:  # a lack of resources, which must not stop the node
            logger.warning("the newest snapshot was not verified: %s", exc)

    def forget_deleted(self, *, is_thorough: bool) -> None:
        """Forget the newest snapshot if its files are gone, and make another snapshot overdue.

        Unless `is_thorough`, this only looks for the directory, so that an idle node opens no file.
        """
        newest = self.snapshot
        if newest is None:
            return
        if not is_thorough and os.path.exists(newest.directory):
            return

        try:
            if describe(newest.directory).size_bytes >= newest.size_bytes:
                return
        except (SnapshotError, StorageError) as exc:
            if is_shortage(exc):
                return

        logger.warning("%s: was deleted while the node ran", newest.directory)
        self.snapshot = None
        self.before_interim = None
        self.is_overdue = True
