"""Keeps `SnapshotBoard` and `Published` working for programs written for the second 0.1 preview.

Both classes are deprecated wrappers around the core's `SnapshotManifest`.
"""

from __future__ import annotations

from pathlib import Path

import attrs

from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.log import _snapshot_manifest
from dengine_sm.log._records import Position
from dengine_sm.plugin_support import RetryPolicy
from dengine_sm_nats._store import NatsStore
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers


@attrs.frozen
class Published:
    """A snapshot on the servers, with the subject and the sequences of its chunks."""

    metadata: SnapshotMetadata
    position: Position
    origin: LogId
    upload: str
    first: int
    last: int


class SnapshotBoard:
    """The published snapshots of one log, reached through an open connection to the servers."""

    def __init__(self, servers: Servers, options: NatsLogOptions) -> None:
        self._store = NatsStore(options)
        self._store.servers = servers
        self._manifest = _snapshot_manifest.SnapshotManifest(
            self._store, RetryPolicy(options.timeout_s)
        )

    async def open(self) -> None:
        """Find the stream of snapshots, or make it."""
        await self._store.open_blobs()

    async def published(self) -> list[Published]:
        """Return the published snapshots, the newest first."""
        snapshots = await self._manifest.published()
        return [
            Published(snapshot.metadata, snapshot.position, snapshot.origin, *snapshot.blob)
            for snapshot in snapshots
        ]

    async def publish(
        self, metadata: SnapshotMetadata, directory: Path, position: Position
    ) -> None:
        """Upload a snapshot, and then add it to the manifest."""
        await self._manifest.commit(await self._manifest.upload(metadata, directory, position))

    async def fetch(self, published: Published, directory: Path) -> None:
        """Download a snapshot into an empty directory."""
        metadata, position, origin, *blob = attrs.astuple(published, recurse=False)
        await self._manifest.fetch(
            _snapshot_manifest.Published(metadata, position, origin, blob), directory
        )
