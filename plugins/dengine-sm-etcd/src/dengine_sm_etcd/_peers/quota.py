"""Frees space on a member that has reached its quota, where etcd's alarm refuses all writes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm._bundled.etcd import RpcError, pb
from dengine_sm._bundled.files import free_bytes
from dengine_sm.errors import DEngineError
from dengine_sm.files import sync_path
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.directory import Directory
from dengine_sm_etcd._peers.rules import FileView, missing_disk_bytes

RAISE_QUOTA = "raise quota_bytes in the URL of every host, and restart one keeper at a time"
_FULL_RATIO = 0.9
_REQUEST_BYTES = 2 << 20
"""More than the size of the largest write.

etcd refuses a write that would take its file over the quota, so a file this close to it is full.
"""
LONG_S = 600.0
"""The timeout of a compaction and of a defragmentation."""


class DiskTooFullError(DEngineError):
    """A member at its quota needs a defragmentation, for which its disk has no room."""


class Quota:
    """Frees the space of a keeper's own member, at each check."""

    def __init__(self, cluster: Cluster, host: str, quota_bytes: int, data: Path) -> None:
        self._cluster = cluster
        self._data = data
        self._host = host
        self._quota_bytes = quota_bytes
        self._may_defragment = True
        """False from an attempt to defragment a full member until that member has room again."""

    async def has_room(self) -> bool:
        """Free the space of deleted data; return False if the member is still full.

        If `make_room` finds the member full and etcd's alarm is raised, this defragments the member
        and tries again.

        The member may only seem full: etcd counts the pages that a compaction has freed only after
        later writes, and the alarm prevents those writes. A defragmentation stops the member, so it
        is not repeated while the member stays full.

        Raises:
            RpcError: the member does not answer.
            DiskTooFullError: the next call tries again.
        """
        if await self._make_room():
            return True
        if not self._may_defragment:
            return False

        status = await self._cluster.call(self._host, pb.StatusRequest())
        if not _has_alarm(status.errors):
            return False

        _require_disk(status, self._data)
        self._may_defragment = False
        await defragment(self._cluster, self._host, self._data)
        return await self._make_room()

    async def _make_room(self) -> bool:
        has_room = await make_room(self._cluster, self._host, self._quota_bytes, self._data)
        if has_room:
            self._may_defragment = True
        return has_room


async def make_room(
    cluster: Cluster, host: str, quota_bytes: int, data: Path | None = None
) -> bool:
    """Free the space of deleted data if that is needed; return False if the member stays full.

    A member is full if its data in use takes `_FULL_RATIO` of the quota. `data` is the member's
    directory, whose disk must have room for a defragmentation. A disposable copy omits it.

    Raises:
        RpcError: the member does not answer.
        DiskTooFullError: the member was compacted, but not defragmented.
    """
    full_bytes = _FULL_RATIO * quota_bytes
    status = await cluster.call(host, pb.StatusRequest())
    # Test the size and not only the alarm, because the keeper of a member with a smaller file may
    # have cleared the alarm.
    is_at_quota = status.dbSize >= max(full_bytes, quota_bytes - _REQUEST_BYTES)
    refuses = is_at_quota or _has_alarm(status.errors)
    if status.dbSizeInUse < full_bytes and not refuses:
        return True

    with suppress(RpcError):  # another keeper may have compacted already
        compaction = pb.CompactionRequest(revision=status.header.revision, physical=True)
        await cluster.call(host, compaction, LONG_S)

    status = await cluster.call(host, pb.StatusRequest())
    if status.dbSizeInUse >= full_bytes:
        return False

    # Defragment here only once etcd refuses writes. All members are equally full, so their keepers
    # would stop them all at once; `shrinking.py` takes turns while the cluster works.
    if not refuses:
        return True
    if status.dbSize >= full_bytes:
        if data is not None:
            _require_disk(status, data)
        await defragment(cluster, host, data)

    # Clear the alarms of all members. Any member's alarm stops the writes of the whole cluster,
    # even if that member is down.
    for alarm in (await cluster.call(host, pb.AlarmRequest(action="GET"))).alarms:
        request = pb.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm="NOSPACE")
        await cluster.call(host, request)
    return True


async def defragment(cluster: Cluster, host: str, data: Path | None) -> None:
    """Defragment a member, and make its new file durable; `data` is as for `make_room`.

    etcd renames the new file over the old one, but before 3.5.37, 3.6.18 and 3.7.5 it does not sync
    their folder. A power loss could then bring back the old file, without the later writes.

    Raises:
        RpcError: the member does not answer.
        OSError: the sync has failed.
    """
    try:
        await cluster.call(host, pb.DefragmentRequest(), LONG_S)
    finally:  # the member may have renamed the file although its answer is lost
        if data is not None:
            with suppress(FileNotFoundError):  # the keeper's next check notices a wiped disk
                await asyncio.to_thread(sync_path, Directory(data).snap)


def file_view(status: Any, data: Path) -> FileView:
    """Combine a member's `StatusResponse` with the free space in its directory."""
    return FileView(
        etcd_version=status.version,
        size_bytes=status.dbSize,
        in_use_bytes=status.dbSizeInUse,
        free_disk_bytes=free_bytes(data),
    )


def _require_disk(status: Any, data: Path) -> None:
    view = file_view(status, data)
    if missing_bytes := missing_disk_bytes(view):
        # The text names the whole need, which stays the same. Each change of it would be logged.
        needed_mib = math.ceil((view.free_disk_bytes + missing_bytes) / (1 << 20))
        raise DiskTooFullError(
            f"its quota is full, and a defragmentation needs {needed_mib} MiB free in {data}; "
            "free or enlarge that disk, and the keeper goes on by itself"
        )


def _has_alarm(errors: Iterable[str]) -> bool:
    return any("NOSPACE" in error for error in errors)
