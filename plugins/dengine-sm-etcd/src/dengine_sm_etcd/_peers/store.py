"""The `LogStore` of `peers`: an `EtcdStore` that starts its keeper and watches the hosts.

A *survey* asks each host for its state. A keeper's answer is its *greeting*.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any

import attrs

from dengine_sm.errors import ConfigError
from dengine_sm.log.store import Identity, Member, Place, Record, Space, StoreUnavailableError
from dengine_sm_etcd import EtcdLogOptions
from dengine_sm_etcd._endpoint import Endpoint
from dengine_sm_etcd._peers.cluster import Cluster, HostStatus, problems
from dengine_sm_etcd._peers.launcher import keep_member, why_not_started
from dengine_sm_etcd._peers.options import PeersLogOptions, route_to
from dengine_sm_etcd._peers.quota import RAISE_QUOTA
from dengine_sm_etcd._peers.secret import read_secret
from dengine_sm_etcd._store import EtcdStore

_CHUNK_BYTES = 128 << 10
"""The largest chunk of a snapshot.

It is small because a member keeps its last few thousand writes in memory, whatever their size.
"""
_SMALL_QUOTA_BYTES = 128 << 20
_WATCH_S = 5.0
_GREETING_S = 60.0
"""How long a healthy host's greeting is reused. Each one costs the event loop a TLS handshake."""
_ANSWER_S = 1.5
"""How long a host may take to answer; less than a health check waits for the node's status."""

logger = logging.getLogger("dengine_sm.log")


class _PeerEndpoint(Endpoint):
    when_full = f"The keepers free the space of deleted data; if this lasts, {RAISE_QUOTA}"


class PeersStore(EtcdStore):
    """One log of a cluster of peers."""

    _cannot_compact = "cannot free the space of deleted records now: %s"
    _when_damaged = "Compare the members with 'dengine-sm peers status URL --verify'"

    def __init__(self, options: PeersLogOptions) -> None:
        super().__init__(
            EtcdLogOptions(
                prefix=f"/{options.name}/",
                quota_bytes=options.quota_bytes,
                compact=True,
                timeout_s=options.timeout_s,
            )
        )
        self.name = f"the peers log {options.name!r}"
        self.own_log_hint = "give the URL another path, as in peers://HOST,HOST,HOST/NAME"

        # With a large quota, compact on the timer less often. Each compaction reads all snapshots,
        # and the old values that `announce` leaves behind fill a large quota only slowly.
        self._compact_s *= max(1, options.quota_bytes // _SMALL_QUOTA_BYTES)

        self._peers = options
        self._cluster: Cluster | None = None
        self._watching: asyncio.Task[None] | None = None
        self._hosts: list[HostStatus] = []
        """The result of the latest survey."""
        self._warning = ""

    def _client_addresses(self) -> list[str]:
        return [route_to(host, self._peers) for host in self._peers.hosts]

    def _new_endpoints(self) -> list[Endpoint]:
        addresses = self._client_addresses()
        return [
            _PeerEndpoint(address, self._options, self._secret.context) for address in addresses
        ]

    async def open(self, identity: str) -> Identity:
        """Start this host's keeper if that is this process's job, and open the log."""
        self._secret = read_secret(self._peers.secret_file)
        if self._peers.data is not None:
            self._peers = await asyncio.to_thread(keep_member, self._peers, self._secret)

        self._cluster = Cluster(self._peers, self._secret, _ANSWER_S, _GREETING_S)
        self._follows = asyncio.Event()
        try:
            log_identity = await super().open(identity)
        except StoreUnavailableError as exc:
            await self._survey("waits for a majority of its hosts")
            text = problems(self._hosts) or str(exc)
            if 2 * sum(host.state == "foreign" for host in self._hosts) > len(self._hosts):
                raise ConfigError(
                    f"{self.name}: {text}. Use the same list as these hosts, and a copy of their "
                    "secret_file. A keeper reads that file only when it starts"
                ) from exc
            raise StoreUnavailableError(text, is_in_doubt=False) from exc

        self._hosts = []
        self._warning = ""
        return log_identity

    async def close(self) -> None:
        """Disconnect. The keeper goes on running for as long as this process lives."""
        watching = self._watching
        self._watching = None
        try:
            if watching is not None:
                watching.cancel()
                await asyncio.wait([watching])
        finally:
            await super().close()
            if self._cluster is not None:
                await self._cluster.close()

    async def write_blob(self, chunks: AsyncIterator[bytes]) -> Any:
        """Store a snapshot in small chunks."""
        pieces = (
            chunk[start : start + _CHUNK_BYTES]
            async for chunk in chunks
            for start in range(0, len(chunk), _CHUNK_BYTES)
        )
        async with aclosing(pieces):
            return await super().write_blob(pieces)

    async def announce(self, member: Member) -> None:
        """Show the other nodes that this node is alive; the first call starts the regular surveys.

        A process that only reads the log never calls this, so it does not watch the hosts.
        """
        if self._watching is None and self._link is not None:
            self._watching = asyncio.create_task(self._watch_hosts())
        await super().announce(member)

    async def _watch_hosts(self) -> None:
        while True:
            await self._survey("needs attention")

            # Switch to the leader only once this node reads records. A starting node thus downloads
            # its snapshot from whichever member has answered. Otherwise all starts would load the
            # leader, and depend on the leader's copy, whose chunks have no checksums.
            with suppress(TimeoutError):
                async with asyncio.timeout(_WATCH_S):
                    await self._follows.wait()
                await self._choose_member()
                await asyncio.sleep(_WATCH_S)

    async def read(self, after: Place) -> Sequence[Record]:
        """Return the next records; after `announce`, a read also allows a switch to the leader."""
        if self._watching is not None:
            self._follows.set()
        return await super().read(after)

    async def _choose_member(self) -> None:
        """Send future calls to the leader, because a follower would forward them to it anyway.

        A member that has returned a damaged value is skipped in favour of another that votes.
        """
        voters = [status for status in self._hosts if status.listed and status.votes]
        for voter in sorted(voters, key=lambda status: status.state != "leader"):
            address = route_to(voter.host, self._peers)
            if address not in self._copies.damaged:
                await self._open_link.prefer(address)
                return

    async def _survey(self, headline: str) -> None:
        """Ask all hosts for their state, and log a warning about lasting problems.

        A problem is lasting if its host had a problem at the previous survey too. The same warning
        is not logged twice in a row.
        """
        earlier = {status.host for status in self._hosts if status.problem}
        self._hosts = await self._ask_hosts()

        lasting = problems(status for status in self._hosts if status.host in earlier)
        if lasting and lasting != self._warning:
            logger.warning("%s %s: %s", self.name, headline, lasting)
        elif self._warning and not problems(self._hosts):
            logger.info("%s: all of its hosts vote", self.name)
        self._warning = lasting

    async def _ask_hosts(self) -> list[HostStatus]:
        assert self._cluster is not None
        return [self._with_advice(status) for status in await self._cluster.survey()]

    def _with_advice(self, status: HostStatus) -> HostStatus:
        is_own = status.host == self._peers.me
        if is_own and status.state == "unreachable" and (advice := why_not_started(self._peers)):
            return attrs.evolve(status, problem=f"{status.problem}: {advice}")
        return status

    def count_missing(self) -> int:
        """Return how many listed hosts and other voters did not vote at the latest survey."""
        return sum(not status.votes for status in self._hosts)

    async def measure_space(self) -> Space:
        """Compare the size of a member with its quota."""
        return (await super().measure_space())._replace(setting="quota_bytes in the hosts' URL")

    async def describe(self) -> Mapping[str, Any]:
        """Add the state of each host, and a warning if one needs attention."""
        described = {**await super().describe(), "log": "peers"}
        hosts = self._hosts or await self._ask_hosts()
        described["hosts"] = {status.host: status.state for status in hosts}
        described["missing_members"] = sum(not status.votes for status in hosts)
        if warning := problems(hosts):
            described["warning"] = warning
        return described
