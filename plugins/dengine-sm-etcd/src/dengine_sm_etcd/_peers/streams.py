"""Notices when a member's Raft streams are stuck, so that only a restart repairs them soon.

From 3.5 on, etcd does not apply its read timeout to the streams that it has dialled. So no member
replaces a silent stream, and the sender waits for TCP's next retransmission. That takes up to two
minutes after a partition, and never succeeds after a change of address.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from dengine_sm._bundled.logs import lookups
from dengine_sm_etcd._peers.addresses import name_of
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.greeting import Greeting
from dengine_sm_etcd._peers.health import Health
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.rules import StreamView, reason_to_restart, restarts_in_vain
from dengine_sm_etcd._peers.sockets import Connection, stuck_connections

_LOOK_S = 0.5


class StreamWatch:
    """Applies `rules.reason_to_restart` to a member, and remembers the member's earlier restarts.

    Args:
        options: the options of the log, with `me` filled in.
        cluster: reaches this member and the other hosts' keepers.
        health: tells whether the member has voted at the keeper's last check.
    """

    def __init__(self, options: PeersLogOptions, cluster: Cluster, health: Health) -> None:
        self._cluster = cluster
        self._health = health
        self._host = options.me
        self._others = [host for host in options.hosts if host != options.me]

        self._restarts = 0
        self._restarted_s = 0.0
        self._has_voted_since = False

    async def until_stuck(self, pid: int, etcd_minor: int) -> str:
        """Return the reason to restart the member's process, as soon as there is one."""
        stuck: dict[Connection, int] = {}
        while True:
            await asyncio.sleep(_LOOK_S)
            if not self._health.problem:
                self._has_voted_since = True
                continue

            stuck_now = await asyncio.to_thread(stuck_connections, pid)
            stuck = {
                connection: stuck.get(connection, size) for connection, size in stuck_now.items()
            }
            if not stuck:
                continue

            view = await self._look(pid, etcd_minor, stuck)
            if reason := reason_to_restart(view):
                self._restarts = restarts_in_vain(view) + 1
                self._restarted_s = time.monotonic()
                self._has_voted_since = False
                return reason

    async def _look(self, pid: int, etcd_minor: int, before: dict[Connection, int]) -> StreamView:
        answers = await self._cluster.greet_all(self._others)
        addresses = {
            host: await _addresses_of(host)
            for host, answer in answers.items()
            if isinstance(answer, Greeting)
        }
        votes = await self._cluster.votes(self._host)

        # Count only connections that are stuck both before and after the other keepers were asked.
        # A fault may have begun after they answered, or TCP may have recovered meanwhile.
        after = await asyncio.to_thread(stuck_connections, pid)
        return StreamView(
            host=self._host,
            etcd_minor=etcd_minor,
            votes=votes,
            stuck={connection: size for connection, size in before.items() if connection in after},
            others=answers,
            addresses=addresses,
            restarts=self._restarts,
            since_restart_s=time.monotonic() - self._restarted_s,
            has_voted_since=self._has_voted_since,
        )


async def _addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host that has just answered; none if the lookup fails.

    If the name server is slow, this reuses the result of the lookup that was just made to reach the
    host's keeper.
    """
    with suppress(OSError):
        return await lookups.addresses_of(name_of(host))
    return []
