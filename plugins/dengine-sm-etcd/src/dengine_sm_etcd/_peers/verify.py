"""Compares the data of the members by their hashes, because etcd's database has no checksums."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import attrs

from dengine_sm._bundled.etcd import RpcError, pb
from dengine_sm_etcd._peers.cluster import Cluster, HostStatus

_ROUNDS = 5
_PAUSE_S = 0.5
_HASH_S = 60.0
"""The timeout of a request for a hash. It is long, because the member reads all of its data."""
_CURRENT = 0
"""As a revision, this stands for the newest one of each member."""
_NO_VOTE = "it does not vote"
_SALVAGE_FIRST = (
    "The minority may be right. Before any 'dengine-sm peers remove', stop the applications, and "
    "save each side: stop one of its keepers, run 'dengine-sm peers salvage URL FILE' there, and "
    "start it again"
)
_THEN_REPAIR = (
    "If a node or salvage reports damage only on the one member that differs, replace that member. "
    "Otherwise, seed a new cluster from the file that has your writes"
)


class Span(NamedTuple):
    """The part of etcd's history that a hash covers. Only hashes of equal spans are comparable."""

    compact_revision: int
    revision: int


class Digest(NamedTuple):
    """The hash of one member's data."""

    span: Span
    hash: int


@attrs.frozen(kw_only=True)
class Comparison:
    """Which members have the same data."""

    revision: int | None
    """The revision at which the members were compared; None unless at least two were."""
    groups: list[list[str]]
    """The hosts that agree with each other, the largest group first."""
    not_compared: dict[str, str]
    """For each host that is in no group, the reason why it was not compared."""

    @property
    def result(self) -> str:
        """One of "agree", "differ" and "not compared"."""
        if len(self.groups) > 1:
            return "differ"
        return "not compared" if self.not_compared else "agree"

    @property
    def advice(self) -> str:
        """What an operator should do about a difference; empty if there is no sign of one."""
        if self.result == "differ":
            return f"the members have different data. {_SALVAGE_FIRST}. {_THEN_REPAIR}"
        if {*self.not_compared.values()} - {_NO_VOTE}:
            return f"try again; a member that is never compared may differ. {_SALVAGE_FIRST}"
        return ""


def compared(answers: Mapping[str, Digest | str]) -> Comparison:
    """Group the hosts by their hashes, comparing only the digests of the most common span.

    In `answers`, a string in place of a digest is the reason why that host has no digest.
    """
    spans = Counter(answer.span for answer in answers.values() if isinstance(answer, Digest))
    common = next((span for span, count in spans.most_common(1) if count > 1), None)

    by_hash = defaultdict(list)
    not_compared = {}
    for host, answer in answers.items():
        if isinstance(answer, str):
            not_compared[host] = answer
        elif answer.span == common:
            by_hash[answer.hash].append(host)
        else:
            not_compared[host] = (
                f"it is at revision {answer.span.revision}, with the compact_revision "
                f"{answer.span.compact_revision}"
            )

    return Comparison(
        revision=common.revision if common else None,
        groups=sorted(by_hash.values(), key=len, reverse=True),
        not_compared=not_compared,
    )


async def verify(cluster: Cluster, hosts: Sequence[HostStatus]) -> Comparison:
    """Compare the data of the members that vote; try again a few times until all are compared.

    Of all attempts, return the one that has found the most groups of differing members, and among
    those the one that has left out the fewest hosts.
    """
    voting = [status.host for status in hosts if status.votes]
    absent = {status.host: _NO_VOTE for status in hosts if not status.votes}

    attempts = []
    for _ in range(_ROUNDS):
        attempts += await _round(cluster, voting, absent)
        if len(voting) < 2 or attempts[-1].not_compared == absent:
            break
        await asyncio.sleep(_PAUSE_S)

    return max(attempts, key=lambda attempt: (len(attempt.groups), -len(attempt.not_compared)))


async def _round(cluster: Cluster, voting: list[str], absent: dict[str, str]) -> list[Comparison]:
    # First ask each member for the hash at its newest revision, without naming a number. An idle
    # cluster may be compacted up to that revision, and etcd would then refuse the number, or answer
    # from a cache.
    current = await _digests(cluster, voting, _CURRENT)
    revisions = {answer.span.revision for answer in current.values() if isinstance(answer, Digest)}
    if len(revisions) < 2:
        return [compared(current | absent)]

    # The members are at different revisions, so compare them at the highest. At a lower revision, a
    # member that has lost the last writes would agree with the others.
    highest = await _digests(cluster, voting, max(revisions))
    return [compared(current | absent), compared(highest | absent)]


async def _digests(cluster: Cluster, hosts: list[str], revision: int) -> dict[str, Digest | str]:
    async def ask(host: str) -> Digest | str:
        if not await cluster.votes(host):  # this also makes the member catch up
            return _NO_VOTE
        try:
            answer = await cluster.call(host, pb.HashKVRequest(revision=revision), _HASH_S)
        except RpcError as exc:
            return exc.message

        span = Span(answer.compact_revision, revision or answer.header.revision)
        return Digest(span, answer.hash)

    return dict(zip(hosts, await asyncio.gather(*map(ask, hosts)), strict=True))
