"""Asks the keepers and the members for their state, and adds and removes members.

A *voter* is a member that counts for the majority, even while it is down. A host *votes* if its
member is a voter and reaches a majority now. A *greeting* is a keeper's description of its state.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Self

import attrs

from dengine_sm._bundled.etcd import Channel, RpcError, pb
from dengine_sm.errors import ClientError
from dengine_sm_etcd._endpoint import send
from dengine_sm_etcd._peers import greeting
from dengine_sm_etcd._peers.addresses import Port, host_at, port_of, url_of
from dengine_sm_etcd._peers.greeting import Greeting, Silence
from dengine_sm_etcd._peers.options import PeersLogOptions, route_to
from dengine_sm_etcd._peers.rules import Answers, Member, obstacle_to_removal, voters_of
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
    listed: bool = True
    """False for a voter that the URL leaves out."""


class _Healthy(NamedTuple):
    status: HostStatus
    until_s: float


class Cluster:
    """Connections to the hosts, which are opened when needed.

    Args:
        options: name the hosts.
        secret: for TLS.
        answer_s: how long a host may take to answer a question.
        greeting_s: for how long `status_of` reuses the greeting of a healthy host that still votes.
    """

    def __init__(
        self,
        options: PeersLogOptions,
        secret: Secret,
        answer_s: float = ANSWER_S,
        greeting_s: float = 0.0,
    ) -> None:
        self._options = options
        self._secret = secret
        self._answer_s = answer_s
        self._greeting_s = greeting_s
        self._channels: dict[str, Channel] = {}
        self._healthy: dict[str, _Healthy] = {}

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
        """Return the greeting of a host's keeper, or the reason why there is none."""
        address = route_to(host, self._options)
        answer = await greeting.ask(address, self._secret.context(), self._answer_s)
        if isinstance(answer, Greeting) and answer.host != host:
            return Silence(f"its own URL lists it as {answer.host}", is_foreign=True)
        return answer

    async def greet_all(self, hosts: Collection[str]) -> Answers:
        """Ask the keepers of several hosts for their greetings, all at the same time."""
        return dict(zip(hosts, await asyncio.gather(*map(self.greet, hosts)), strict=True))

    async def votes(self, host: str, timeout_s: float | None = None) -> bool:
        """Tell whether a host has a voting member that reaches a majority now."""
        try:  # The read is linearizable, and a learner refuses it.
            await self.call(host, pb.RangeRequest(key=b"\0"), timeout_s)
        except RpcError:
            return False
        return True

    async def voting(self, hosts: Iterable[str], timeout_s: float | None = None) -> list[str]:
        """Return those of the hosts that vote.

        The test is a linearizable read, so each of them has applied all earlier changes afterwards.
        """
        asked = [*hosts]
        answers = await asyncio.gather(*(self.votes(host, timeout_s) for host in asked))
        return [host for host, votes in zip(asked, answers, strict=True) if votes]

    async def members(self, via: str) -> dict[str, Member]:
        """Return the members by host, as the member of `via` knows them, or raise `RpcError`."""
        listed = (await self.call(via, pb.MemberListRequest())).members
        return {
            host_at(member.peerURLs[0]): Member(member.ID, member.isLearner) for member in listed
        }

    async def quorum(self, hosts: Iterable[str]) -> Quorum | None:
        """Return the cluster's members, as told by one of `hosts` that votes; None if none does."""
        voting = await self.voting(hosts)
        for host in voting:
            with suppress(RpcError):
                return Quorum(voting, await self.members(host))
        return None

    async def survey(self) -> list[HostStatus]:
        """Describe each listed host, and then each voter that the list leaves out."""
        rows = await asyncio.gather(*map(self.status_of, self._options.hosts))

        for number, row in enumerate(rows):
            if row.votes:
                try:
                    voters = voters_of(await self.members(row.host))
                except RpcError:  # the cluster must not look healthy while its voters are unknown
                    problem = _no_answer_from(row.host)
                    rows[number] = attrs.evolve(row, state="starting", votes=False, problem=problem)
                else:
                    left_out = sorted(voters.difference(self._options.hosts))
                    return [*rows, *await asyncio.gather(*map(self._status_of_unlisted, left_out))]
        return rows

    async def _status_of_unlisted(self, host: str) -> HostStatus:
        row = attrs.evolve(await self.status_of(host), listed=False)
        if row.votes:
            return row

        advice = (
            "The URL leaves it out, but it counts for the majority: start it again, or run "
            f"'dengine-sm peers remove URL {host}'"
        )
        return attrs.evolve(row, problem=f"{row.problem}. {advice}")

    async def role(self, host: str) -> str:
        """Return "leader" or "follower"; empty if the host does not vote."""
        with suppress(RpcError):
            if await self.votes(host):
                status = await self.call(host, pb.StatusRequest())
                return "leader" if status.leader == status.header.member_id else "follower"
        return ""

    async def status_of(self, host: str) -> HostStatus:
        """Describe one host, without asking any other host."""
        known = self._healthy.get(host)
        if known and time.monotonic() < known.until_s and (role := await self.role(host)):
            return attrs.evolve(known.status, state=role)

        self._healthy.pop(host, None)
        status = await self._new_status_of(host)
        if not status.problem:
            self._healthy[host] = _Healthy(status, time.monotonic() + self._greeting_s)
        return status

    async def _new_status_of(self, host: str) -> HostStatus:
        answer, role = await asyncio.gather(self.greet(host), self.role(host))
        if isinstance(answer, Silence):
            state = role or ("foreign" if answer.is_foreign else "unreachable")
            return HostStatus(host=host, state=state, votes=bool(role), problem=answer.problem)

        problem = "" if role else answer.problem or _no_answer_from(host)
        return HostStatus(
            host=host,
            state=role or ("starting" if answer.has_member else "waiting"),
            votes=bool(role),
            problem="; ".join(filter(None, [problem, answer.warning])),
            etcd_version=".".join(map(str, answer.etcd_version)),
            signs_with=next(iter(answer.authorities), None),
            trusts=answer.authorities,
        )

    async def add_learner(self, host: str, quorum: Quorum) -> list[str]:
        """Add a host as a new learner, and return the hosts of all members.

        If the host has a learner already, that learner is removed first.

        Raises:
            RpcError: the cluster does not answer, or another host has just become its learner.
        """
        via = quorum.voting[0]
        if earlier := quorum.members.get(host):
            assert earlier.is_learner  # a keeper never removes a voter
            await self.call(via, pb.MemberRemoveRequest(ID=earlier.id), _CHANGE_S)

        request = pb.MemberAddRequest(peerURLs=[url_of(host, Port.RAFT)], isLearner=True)
        added = await self.call(via, request, _CHANGE_S)
        # The new etcd process may ask any member for its own id. So make each voting member apply
        # the addition now, by a linearizable read.
        await self.voting(quorum.voting)
        return [host_at(member.peerURLs[0]) for member in added.members]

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
        """Wait until a majority confirms the members, or raise `ClientError`.

        That may take an election, because the member to be removed may have been the leader.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(min(_CHANGE_S, self._options.timeout_s)):
                while True:
                    if quorum := await self.quorum(self._options.hosts):
                        return quorum
                    await asyncio.sleep(_PAUSE_S)

        causes = problems(await self.survey())
        raise refusal(
            f"only a majority can remove a member, and none answers: {causes}. If most disks "
            "are lost for good, see 'dengine-sm peers salvage --help'"
        )

    async def _check_removal(self, host: str, members: Mapping[str, Member]) -> None:
        answers, voting = await asyncio.gather(self.greet_all(members), self.voting(members))
        obstacle = obstacle_to_removal(
            host, hosts=self._options.hosts, members=members, voting=voting, answers=answers
        )
        if obstacle:
            raise refusal(obstacle)


def _no_answer_from(host: str) -> str:
    return f"its member reaches no majority, or does not answer on port {port_of(host)}"


def problems(hosts: Iterable[HostStatus]) -> str:
    """Return the problems of all hosts as one text; empty if there is none."""
    return " | ".join(f"{status.host}: {status.problem}" for status in hosts if status.problem)


def refusal(text: str) -> ClientError:
    """Return the error of a command that has changed nothing."""
    return ClientError(text, code="FAILED_PRECONDITION")
