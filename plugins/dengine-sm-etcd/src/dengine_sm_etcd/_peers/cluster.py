"""Asks the keepers and the members how they are, and changes who is a member."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Self

import attrs

from dengine_sm.errors import ClientError
from dengine_sm.etcd.messages import pb
from dengine_sm.rpc import Channel, RpcError
from dengine_sm_etcd._endpoint import send
from dengine_sm_etcd._peers import greeting
from dengine_sm_etcd._peers.addresses import Port, host_at, port_of, url_of
from dengine_sm_etcd._peers.greeting import Greeting, Silence
from dengine_sm_etcd._peers.options import SIZES, PeersLogOptions, route_to
from dengine_sm_etcd._peers.rules import Member
from dengine_sm_etcd._peers.secret import Secret

ANSWER_S = 3.0
_CHANGE_S = 10.0
_PAUSE_S = 0.3


class Quorum(NamedTuple):
    """The members, as a majority has just confirmed them."""

    voting: list[str]
    """The hosts whose members have answered; at least one."""
    members: Mapping[str, Member]


@attrs.frozen(kw_only=True)
class HostStatus:
    """A row of `dengine-sm peers status`."""

    host: str
    state: str
    """One of leader, follower, starting, waiting, foreign and unreachable."""
    votes: bool
    problem: str
    etcd_version: str | None = None
    signs_with: str | None = None
    trusts: tuple[str, ...] = ()


class Cluster:
    """Connections to the hosts, which are opened when needed.

    Args:
        options: name the hosts.
        secret: for TLS.
        answer_s: how long a host may take to answer a question.
    """

    def __init__(
        self, options: PeersLogOptions, secret: Secret, answer_s: float = ANSWER_S
    ) -> None:
        self._options = options
        self._secret = secret
        self._answer_s = answer_s
        self._channels: dict[str, Channel] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Disconnect."""
        while self._channels:
            await self._channels.popitem()[1].close()

    async def call(self, host: str, request: Any, timeout_s: float | None = None) -> Any:
        """Send a request of etcd's API to one member; return its response, or raise `RpcError`."""
        if host not in self._channels:
            self._channels[host] = Channel(route_to(host, self._options), self._secret.context)
        metadata = {"hasleader": "true"}
        return await send(self._channels[host], request, metadata, timeout_s or self._answer_s)

    async def greet(self, host: str) -> Greeting | Silence:
        """Ask a host's keeper."""
        address = route_to(host, self._options)
        answer = await greeting.ask(address, self._secret.context(), self._answer_s)
        if isinstance(answer, Greeting) and answer.host != host:
            return Silence(f"its own URL lists it as {answer.host}", is_foreign=True)
        return answer

    async def votes(self, host: str, timeout_s: float | None = None) -> bool:
        """Tell whether a host has a voting member that reaches a majority now."""
        try:  # The read is linearizable, and a learner refuses it.
            await self.call(host, pb.RangeRequest(key=b"\0"), timeout_s)
        except RpcError:
            return False
        return True

    async def voting(self, hosts: Iterable[str], timeout_s: float | None = None) -> list[str]:
        """Return those of the hosts that vote; each has then applied all earlier changes."""
        asked = [*hosts]
        answers = await asyncio.gather(*(self.votes(host, timeout_s) for host in asked))
        return [host for host, votes in zip(asked, answers, strict=True) if votes]

    async def members(self, via: str) -> dict[str, Member]:
        """Return the members by host, as one member knows them, or raise `RpcError`."""
        listed = (await self.call(via, pb.MemberListRequest())).members
        return {host_at(one.peerURLs[0]): Member(one.ID, one.isLearner) for one in listed}

    async def quorum(self, hosts: Iterable[str]) -> Quorum | None:
        """Ask some hosts for the members; None if none of them reaches a majority."""
        voting = await self.voting(hosts)
        for host in voting:
            with suppress(RpcError):
                return Quorum(voting, await self.members(host))
        return None

    async def survey(self) -> list[HostStatus]:
        """Describe each listed host."""
        return await asyncio.gather(*map(self._status, self._options.hosts))

    async def role(self, host: str) -> str:
        """Return "leader" or "follower"; empty if the host does not vote."""
        with suppress(RpcError):
            if await self.votes(host):
                status = await self.call(host, pb.StatusRequest())
                return "leader" if status.leader == status.header.member_id else "follower"
        return ""

    async def _status(self, host: str) -> HostStatus:
        answer, role = await asyncio.gather(self.greet(host), self.role(host))
        if isinstance(answer, Silence):
            state = role or ("foreign" if answer.is_foreign else "unreachable")
            return HostStatus(host=host, state=state, votes=bool(role), problem=answer.problem)

        silent = f"its member reaches no majority, or does not answer on port {port_of(host)}"
        return HostStatus(
            host=host,
            state=role or ("starting" if answer.has_member else "waiting"),
            votes=bool(role),
            problem=answer.warning if role else answer.problem or silent,
            etcd_version=".".join(map(str, answer.etcd_version)),
            signs_with=next(iter(answer.authorities), None),
            trusts=answer.authorities,
        )

    async def add_learner(self, host: str, quorum: Quorum) -> None:
        """Make a host a new learner, in place of its earlier learner; may raise `RpcError`."""
        via = quorum.voting[0]
        if earlier := quorum.members.get(host):
            assert earlier.is_learner  # a keeper never removes a voter
            await self.call(via, pb.MemberRemoveRequest(ID=earlier.id), _CHANGE_S)

        request = pb.MemberAddRequest(peerURLs=[url_of(host, Port.RAFT)], isLearner=True)
        await self.call(via, request, _CHANGE_S)
        # The new etcd asks any member for its id, so all of them should know it.
        await self.voting(quorum.voting)

    async def remove(self, host: str) -> None:
        """Remove a member that does not run, or raise `ClientError`."""
        quorum = await self._wait_for_quorum()
        await self._check_removal(host, quorum.members)

        request = pb.MemberRemoveRequest(ID=quorum.members[host].id)
        try:
            await self.call(quorum.voting[0], request, _CHANGE_S)
        except RpcError as exc:
            text = f"{host} may not have been removed ({exc.message}); repeat the command"
            raise ClientError(text, code="UNKNOWN", outcome_known=False) from exc

    async def _wait_for_quorum(self) -> Quorum:
        """Wait for an election, because the lost member may have been the leader."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(_CHANGE_S, self._options.timeout_s)):
                while True:
                    if quorum := await self.quorum(self._options.hosts):
                        return quorum
                    await asyncio.sleep(_PAUSE_S)

        causes = problems(await self.survey())
        raise _refusal(
            f"only a majority can remove a member, and none answers: {causes}. If most disks "
            "are lost for good, see 'dengine-sm peers salvage --help'"
        )

    async def _check_removal(self, host: str, members: Mapping[str, Member]) -> None:
        if host not in members:
            raise _refusal(f"{host} is no member; the members are {','.join(sorted(members))}")

        answer, voting = await asyncio.gather(self.greet(host), self.voting(members))
        if host in voting or (isinstance(answer, Greeting) and answer.has_member):
            raise _refusal(f"the member of {host} is running; to replace it, stop its keeper first")
        if members[host].is_learner:
            return

        voters = sum(not one.is_learner for one in members.values())
        if voters not in SIZES:
            raise _refusal(
                "a member was removed already, and its successor does not vote yet; start that "
                "host, and wait until 'dengine-sm peers status URL' shows it as a follower"
            )
        if 2 * len(voting) < voters:
            raise _refusal(f"only {','.join(voting) or 'none'} of {voters} members can be reached")


def problems(hosts: Iterable[HostStatus]) -> str:
    """Return the problems of all hosts as one text; empty if there is none."""
    return " | ".join(f"{one.host}: {one.problem}" for one in hosts if one.problem)


def _refusal(text: str) -> ClientError:
    return ClientError(text, code="FAILED_PRECONDITION")
