"""Looks after a running member through etcd's API: its vote, its space and its leadership."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dengine_sm._bundled.etcd import RpcError, pb
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.health import Health, logger
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.quota import RAISE_QUOTA, DiskTooFullError, Quota
from dengine_sm_etcd._peers.rules import difference
from dengine_sm_etcd._peers.shrinking import Shrinker

_HANDOVER_S = 3.0


class Care:
    """The calls of a keeper to its own member.

    Args:
        options: the options of the log, with `me` filled in.
        cluster: carries the calls.
        health: receives the results of the checks.
        data: the directory of the member's files.
    """

    def __init__(
        self, options: PeersLogOptions, cluster: Cluster, health: Health, data: Path
    ) -> None:
        self._options = options
        self._cluster = cluster
        self._health = health
        self._host = options.me
        self._others = [host for host in options.hosts if host != options.me]
        self._quota = Quota(cluster, options.me, options.quota_bytes, data)
        self._shrinker = Shrinker(options, cluster, data, self.hand_over)

    async def check(self, on_answer: Callable[[], None]) -> None:
        """Check the member, and record its state in `health`; ask to promote it if it is a learner.

        Args:
            on_answer: is called as soon as the member answers, if its last state had a problem.
        """
        try:
            await self._check(on_answer)
        except RpcError:
            self._health.report_no_majority()

    async def _check(self, on_answer: Callable[[], None]) -> None:
        health = self._health
        if health.problem:
            status = await self._cluster.call(self._host, pb.StatusRequest())
            health.failures = 0
            on_answer()
            if status.isLearner:
                health.report("its member is catching up as a learner", has_member=True)
                await self._promote(status.header.member_id)
                return

        warning = ""
        members = await self._cluster.members(self._host)
        # Warn only of members that the URL does not list. The opposite case is a listed host that
        # was removed, and that host's own row in `peers status` shows it.
        if not members.keys() <= set(self._options.hosts):
            warning = (
                f"{difference(members, self._options.hosts)}. Once all members vote, restart it "
                "with a list that has them all; or, to shrink the cluster, then stop and remove "
                "the other hosts, one at a time"
            )
        warning = await self._free_quota() or warning

        # The calls above need no majority, and succeed also while the member cannot send.
        if await self._cluster.votes(self._host):
            health.report("", has_member=True, warning=warning)
            await self._shrinker.shrink_if_due()
        else:
            health.report_no_majority()

    async def _free_quota(self) -> str:
        """Free the space of deleted data; return a warning if the member stays full."""
        try:
            has_room = await self._quota.has_room()
        except DiskTooFullError as exc:
            return str(exc)
        return "" if has_room else f"live data fills its quota; {RAISE_QUOTA}"

    async def _promote(self, member_id: int) -> None:
        for host in await self._cluster.voting(self._others):
            with suppress(RpcError):  # the leader refuses until the learner has caught up
                await self._cluster.call(host, pb.MemberPromoteRequest(ID=member_id))
                return

    async def hand_over(self) -> None:
        """If the member is the leader, try to make another voting member the leader.

        A keeper that is stopping calls this before it ends the member. At SIGTERM, etcd would hand
        over only after waiting for its clients to leave. It also precedes a defragmentation.
        """
        cluster = self._cluster
        with suppress(RpcError, TimeoutError):
            async with asyncio.timeout(_HANDOVER_S):
                if await cluster.role(self._host) != "leader":
                    return
                members = await cluster.members(self._host)
                del members[self._host]
                if voting := await cluster.voting(members, _HANDOVER_S / 3):
                    request = pb.MoveLeaderRequest(targetID=members[voting[0]].id)
                    await cluster.call(self._host, request)
                    logger.info("%s has handed its leadership to %s", self._host, voting[0])
