"""Frees space on a member that has reached its quota, where etcd's alarm refuses all writes."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from dengine_sm.etcd.messages import pb
from dengine_sm.rpc import RpcError
from dengine_sm_etcd._peers.cluster import Cluster

RAISE_QUOTA = "raise quota_bytes in the URL of every host, and restart one keeper at a time"
_FULL_RATIO = 0.9
_REQUEST_BYTES = 2 << 20
"""More than the size of the largest write.

etcd refuses a write that would take its file over the quota, so a file this close to it is full.
"""
_LONG_S = 600.0


class Quota:
    """Frees the space of a keeper's own member, at each check."""

    def __init__(self, cluster: Cluster, host: str, quota_bytes: int) -> None:
        self._cluster = cluster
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
        """
        if await self._make_room():
            return True
        if not self._may_defragment:
            return False

        status = await self._cluster.call(self._host, pb.StatusRequest())
        if not _has_alarm(status.errors):
            return False

        self._may_defragment = False
        await self._cluster.call(self._host, pb.DefragmentRequest(), _LONG_S)
        return await self._make_room()

    async def _make_room(self) -> bool:
        has_room = await make_room(self._cluster, self._host, self._quota_bytes)
        if has_room:
            self._may_defragment = True
        return has_room


async def make_room(cluster: Cluster, host: str, quota_bytes: int) -> bool:
    """Free the space of deleted data if that is needed; return False if the member stays full.

    A member is full if its data in use takes `_FULL_RATIO` of the quota.

    Raises:
        RpcError: the member does not answer.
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
        await cluster.call(host, compaction, _LONG_S)

    status = await cluster.call(host, pb.StatusRequest())
    if status.dbSizeInUse >= full_bytes:
        return False

    # Defragment only once etcd refuses writes; until then, it reuses the free pages of its file. A
    # defragmentation stops a member for long. All members are equally full, so their keepers would
    # stop them all at once.
    if not refuses:
        return True
    if status.dbSize >= full_bytes:
        await cluster.call(host, pb.DefragmentRequest(), _LONG_S)

    # Clear the alarms of all members. Any member's alarm stops the writes of the whole cluster,
    # even if that member is down.
    for alarm in (await cluster.call(host, pb.AlarmRequest(action="GET"))).alarms:
        request = pb.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm="NOSPACE")
        await cluster.call(host, request)
    return True


def _has_alarm(errors: Iterable[str]) -> bool:
    return any("NOSPACE" in error for error in errors)
