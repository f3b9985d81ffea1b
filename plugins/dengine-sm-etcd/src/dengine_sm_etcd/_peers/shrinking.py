"""Shrinks the file of a member that is mostly free pages, long before it reaches the quota.

From 3.5 on, etcd's file keeps growing although the data in use does not. Only a defragmentation
shrinks it, and the member answers no call meanwhile. So keepers take turns: the keeper whose turn
it is holds the key `@peers/shrinking`, under a lease.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from dengine_sm._bundled.etcd import RpcError, pb
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.health import logger
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.quota import LONG_S, defragment, file_view
from dengine_sm_etcd._peers.rules import are_all_healthy, should_shrink, shrink_wait_s

_TURN_KEY = b"@peers/shrinking"
_RETRY_S = 5.0


class Shrinker:
    """Defragments a keeper's own member when that is due and safe.

    Args:
        options: the options of the log, with `me` filled in.
        cluster: carries the calls.
        data: the member's directory.
        hand_over: makes another member the leader, if this one leads.
    """

    def __init__(
        self,
        options: PeersLogOptions,
        cluster: Cluster,
        data: Path,
        hand_over: Callable[[], Awaitable[None]],
    ) -> None:
        self._hosts = options.hosts
        self._host = options.me
        self._cluster = cluster
        self._data = data
        self._hand_over = hand_over
        self._next_s = -math.inf

    async def shrink_if_due(self) -> None:
        """Defragment the member if the rules say so; after a failure, a later call tries again."""
        if time.monotonic() < self._next_s:
            return

        self._next_s = time.monotonic() + _RETRY_S
        try:
            if await self._is_due() and (lease := await self._take_turn()):
                await self._shrink()
                # After a failure, the member may still be defragmenting. The lease then stays, and
                # keeps the other keepers waiting until it expires.
                await self._cluster.call(self._host, pb.LeaseRevokeRequest(ID=lease))
        except RpcError as exc:
            logger.info("%s: its keeper puts off a defragmentation: %s", self._host, exc.message)

    async def _is_due(self) -> bool:
        cluster = self._cluster
        status = await cluster.call(self._host, pb.StatusRequest())
        if status.errors or not should_shrink(file_view(status, self._data)):
            return False

        members = await cluster.members(self._host)
        return are_all_healthy(self._hosts, members, await cluster.voting(members))

    async def _take_turn(self) -> int:
        """Return the lease under which this keeper now holds the key; 0 if another one holds it."""
        call = self._cluster.call
        lease = int((await call(self._host, pb.LeaseGrantRequest(TTL=int(LONG_S)))).ID)

        put = pb.PutRequest(key=_TURN_KEY, value=self._host.encode(), lease=lease)
        request = pb.TxnRequest(
            compare=[pb.Compare(key=_TURN_KEY, version=0)], success=[pb.RequestOp(request_put=put)]
        )
        if (await call(self._host, request)).succeeded:
            return lease

        await call(self._host, pb.LeaseRevokeRequest(ID=lease))
        return 0

    async def _shrink(self) -> None:
        # A leader that defragments renews no lease, so all nodes would seem to be gone.
        await self._hand_over()

        began_s = time.monotonic()
        await defragment(self._cluster, self._host, self._data)
        took_s = time.monotonic() - began_s

        self._next_s = time.monotonic() + shrink_wait_s(took_s)
        logger.info("%s: its keeper has defragmented its member in %.1f s", self._host, took_s)
