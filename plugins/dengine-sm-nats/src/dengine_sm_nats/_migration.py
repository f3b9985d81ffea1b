"""Migrates a stream from `nats-log/1` in place; its state becomes the first published snapshot.

1. Convert the state locally. Data that cannot be converted is refused before any change.
2. Fence the nodes of the old release: remove their subject from the stream, and store a message
   that stops them. They acknowledge a write only after reading it back, so every acknowledged write
   precedes that message.
3. Convert again if they have written meanwhile.
4. Upload the snapshot, download it, and compare its checksum.
5. Publish it by compare-and-swap. This is the commit point.

Every step may be repeated, and by several nodes at once, so there is no lock that a killed node
could leave. Nothing is deleted here; the ordinary purge after later snapshots removes the old
messages.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cached_property
from pathlib import Path

import attrs
import cbor2
from nats.js.api import StreamInfo

from dengine_sm.contract import LogId
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    DEngineError,
    SnapshotError,
)
from dengine_sm.files import storage_errors
from dengine_sm.log.contract import PurgedError
from dengine_sm.plugin_support import LogMigration
from dengine_sm_nats._first_format import Base, FirstStream, frame, known_stream, two_histories
from dengine_sm_nats._formats import FIRST_ID_KEY, FORMAT_KEY, LOG, declared_format, identity_of
from dengine_sm_nats._store import NatsStore
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers

logger = logging.getLogger("dengine_sm.nats")


@attrs.frozen
class Migration:
    """One node's part in the migration of a stream."""

    store: NatsStore
    options: NatsLogOptions
    directory: Path
    """The directory of the node's log."""
    now_ms: Callable[[], int]
    machine: object
    """The state machine that the old entries are replayed into, as the node has passed it to
    `NatsLog.use_machine`. It is None if the log was opened without a node.
    """

    @property
    def servers(self) -> Servers:
        """The store's connection."""
        return self.store.servers

    @property
    def _name(self) -> str:
        return self.options.stream

    @property
    def _work(self) -> Path:
        return self.directory.with_name("migration.new")

    @cached_property
    def _state(self) -> LogMigration:
        return LogMigration(self.store, self.servers.retry, self.machine, self._work)

    async def run(self) -> None:
        """Run the steps of the migration that are not done yet.

        Raises:
            DEngineError: the data is damaged, or belongs to another stream or state machine.
        """
        # Check for a published snapshot before reading the stream's format. In the other order,
        # another node could finish the migration between the two reads, and the check below would
        # report two histories.
        is_published = await self._state.is_published()
        info = await self.servers.open_stream(self._name, -1, created="by the first release")
        if (self.directory / "IDENTITY").exists():
            await self._refuse_other_stream(info)
        if is_published and not declared_format(info.config):
            raise two_histories(f"a snapshot of the stream {self._name!r}")

        try:
            if not is_published:
                with storage_errors(self._work, "migrate the stream"):
                    await self._migrate(info)
        except DEngineError:
            # The error does not matter if another node has finished the migration. That node may
            # have caused the error, by purging messages that this node was still reading.
            if not await self._state.is_published():
                raise
        finally:
            await self._state.close()

    async def _refuse_other_stream(self, info: StreamInfo) -> None:
        known_id, last_read = known_stream(self.directory)
        observed_id = (info.config.metadata or {}).get(FIRST_ID_KEY)
        if observed_id is None or known_id not in (None, observed_id):
            raise CommitLogError(
                f"{self.directory.parent}: release d706cf8 wrote it for another stream than "
                f"{self._name!r}; nothing was changed. Check log.options, or start with an empty "
                "data directory to join this stream"
            )
        await self.servers.open_stream(self._name, -1, created=identity_of(info), read=last_read)

    async def _migrate(self, info: StreamInfo) -> None:
        if self.machine is None:
            raise CommitLogError(
                f"the stream {self._name!r} has the format 'nats-log/1' of release d706cf8; start "
                "a node to migrate it, or choose another name in log.options.stream"
            )

        logger.warning("migrating the stream %r from 'nats-log/1' to %r", self._name, LOG.name)
        old = FirstStream(self.servers, info)
        end = info.state.last_seq
        last = None if declared_format(info.config) else await self._convert(old, end)
        await self.store.open_blobs()
        fence = await self._fence()
        if last is None or fence != end + 1:
            last = await self._convert(old, fence - 1)

        await self._state.publish(fence)
        logger.warning("the stream %r is migrated, up to entry %d", self._name, last.index)

    async def _convert(self, old: FirstStream, end: int) -> LogId:
        problems = []
        for base in await old.bases():
            try:
                return await self._convert_from(old, base, end)
            except (SnapshotError, PurgedError) as exc:
                logger.warning("cannot migrate from %s: %s", base.archive or "message 1", exc)
                problems.append(str(exc))
        raise DataLossError(
            f"cannot migrate the stream {self._name!r}: {'; '.join(problems)}; nothing was deleted"
        )

    async def _convert_from(self, old: FirstStream, base: Base, end: int) -> LogId:
        await self._state.clear()
        archive = None
        if base.archive is not None:
            logger.info("migrating: downloading the snapshot %s", base.archive)
            archive = self._work / "snapshot.dsnap"
            await old.download(base.archive, archive, self.options.timeout_s)
        logger.info("migrating: reading messages %d to %d", base.position.sequence + 1, end)
        entries = await old.entries(base.position, end, self._work / "entries")
        return await self._state.convert(archive, entries, self.now_ms())

    async def _fence(self) -> int:
        """Shut the old nodes out; return the sequence of the message that ends their log."""
        info = await self.servers.info(self._name)
        if not declared_format(config := info.config):
            # List the subjects one by one. For the default stream name, the wildcard `<stream>.>`
            # would include `dengine.<name>.log`, which is the old subject of every stream.
            config.subjects = LOG.subjects_of(self._name)
            config.metadata = {**(config.metadata or {}), FORMAT_KEY: LOG.name}
            await self.servers.pin(info, identity_of(info))
        return await self.servers.store(f"{self._name}.fence", frame(cbor2.dumps([2])), after=0)
