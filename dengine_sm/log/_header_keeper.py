"""Writes the header of a shared log, and checks it when a node opens the log.

`_header.py` describes the header and has the checks, which tools without a node use too.
"""

from contextlib import suppress
from functools import partial
from pathlib import Path

from dengine_sm._base.format_names import is_built_in
from dengine_sm.config import HistorySection
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import CommitLogError
from dengine_sm.log import _header
from dengine_sm.log._appender import Appender
from dengine_sm.log._follower import Follower
from dengine_sm.log._option_notes import StandingNote, pack_standing
from dengine_sm.log._records import (
    Header,
    Origin,
    Position,
    Retention,
    has_options,
    header_in,
    pack_header,
    pack_retention,
    retention_in,
)
from dengine_sm.log._store_client import StoreClient
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Place, Record
from dengine_sm.snapshots._header import BackupHeader

SEEDED_NS = 1
"""The time at which a seed's retention counts as set, so that any host's setting replaces it."""


def is_note_of_a_seed(record: Record) -> bool:
    """Tell whether `seed` may have written this record between its header and its snapshot."""
    return has_options(record) or retention_in(record).set_ns == SEEDED_NS


class HeaderKeeper:
    """Writes and checks the header of a shared log, and repeats it after each snapshot.

    It also fills a new log with its first snapshot, for `move` and `cluster seed`.
    """

    def __init__(self, client: StoreClient, appender: Appender, follower: Follower) -> None:
        self._client = client
        self._appender = appender
        self._follower = follower
        self.header: Header | None = None
        self._machine: _header.MachineDescription | None = None
        self.seeded = BackupHeader()
        """What the snapshot of `seed` takes along from its old log."""

    async def enter(self, machine: _header.MachineDescription) -> None:
        """Check that the log holds the data of `machine`, and append a header if the log has none.

        A node calls this while it opens the log. It also loads the list of published snapshots.
        """
        self._machine = machine
        client = self._client
        store = self._client.store
        read = partial(client.read_retrying, may_be_long=True)
        while True:
            self._follower.published = published = await client.manifest.published()
            start = published[0].position.sequence if published else None
            format = published[0].metadata.format if published else ""
            if machine.is_too_old_for(format):
                # The node will refuse that snapshot. Until then, the log has to stay unchanged.
                return

            tail = await client.tail(Place())
            try:
                found = await _header.find_header(read, start, tail)
                if not published and await client.manifest.published():
                    continue  # `move` or `cluster seed` has just published the first snapshot
                if found.header or not (machine.may_create or client.metadata.identity):
                    _header.refuse_empty(found, store)

                header = found.header or _header.header_for(found, machine, store, format)
                _header.check_name(header, machine, store, format)
                if found.header:
                    _header.check_place(header, store)
                    self.header = header
                    return

                # Another process may append its header first, and only the first header counts. So
                # the loop then reads the log again, and checks that header.
                await self._appender.store("state", pack_header(header), found.end)
            except PurgedError:
                if published == await client.manifest.published():
                    # No newer snapshot explains the purge, so records are lost. `follow` reports
                    # it.
                    return

    def is_refused(self, format: str) -> bool:
        """Tell whether the node that has opened the log will refuse a snapshot in `format`."""
        return self._machine is not None and self._machine.refuses(format)

    async def repeat(self, position: Position, format: str) -> None:
        """Append the header again, unless the log already has a header after `position`.

        A node that begins at the snapshot at that position reads no earlier record.
        """
        if self.header and self._follower.decoder.header_at <= position.sequence:
            name = _header.name_in(format) or self.header.name
            await self._follower.tell(pack_header(self.header._replace(name=name)))

    async def seed(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Give a new log its header and its first snapshot."""
        store = self._client.store
        manifest = self._client.manifest
        # Every node sets its clock to the position at which it begins to read.
        start = Position(0, metadata.last_included.index, elapsed_ms=self.seeded.elapsed_ms)
        name = _header.name_in(metadata.format) or _header.UNNAMED
        header = Header(name, _header.place_of(store), Origin.SEED)
        if not self._follower.published and await self._is_unused(header):
            # A node may start on this log at the same time. It appends its header and then reads
            # the manifest. This method sets the manifest and then reads the records, so at least
            # one of the two notices the other.
            await manifest.set_filling(True)
            uploaded = await manifest.upload(metadata, directory, start)
            if await self._is_unused(header):
                await self._appender.store("state", pack_header(header))
                await self._store_notes_of_seed(metadata.format)
                if await manifest.commit(uploaded, only_as_first=True):
                    return

        await manifest.set_filling(False)
        raise CommitLogError(
            f"{store.name} is in use; expected a new one. Name another in the URL or [log.options]"
        )

    async def _store_notes_of_seed(self, format: str) -> None:
        options = self.seeded.options
        if options and not is_built_in(format):
            await self._appender.store("state", pack_standing("", StandingNote(0, options)))

        limits = self.seeded.retention
        if limits != HistorySection():
            retention = Retention(SEEDED_NS, limits.max_age_s, limits.max_bytes)
            await self._appender.store("state", pack_retention("", retention))

    async def _is_unused(self, own: Header) -> bool:
        """Tell whether the shared log is still new, so that `seed` may fill it with a snapshot.

        The records that the store writes for read barriers do not count as use. Nor do the header
        `own` and the notes of a seed, which an interrupted attempt to seed may have left.
        """
        store = self._client.store
        call = self._client.call
        tail = await call("find its end", partial(store.tail, Place()))
        place = Place()
        with suppress(PurgedError):
            while place.position < tail:
                for record in await call("read the log", partial(store.read, place)):
                    is_of_a_seed = header_in(record) == own or is_note_of_a_seed(record)
                    if record.kind != "barrier" and not is_of_a_seed:
                        return False
                    place = Place(*record[:2])
            return True

        return False
