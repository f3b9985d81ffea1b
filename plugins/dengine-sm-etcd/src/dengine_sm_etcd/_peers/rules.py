"""Decides whether a host founds, joins, resumes or waits. An empty disk never inherits a vote.

Three facts make that so, wherever a keeper is killed and whichever files are lost:

1. One write stores the founders and uses up the `init`, so a secret has only one set of founders.
2. A founder's vote belongs to its disk id. The id is marked as used after its WAL exists, and
   before its member meets another. A used id without a WAL is replaced.
3. Any other disk becomes a member only as a new learner, which a majority has accepted.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

import attrs

from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Greeting, Silence


class Member(NamedTuple):
    """A member, as the cluster lists it."""

    id: int
    is_learner: bool


@attrs.frozen(kw_only=True)
class View:
    """What a keeper without a running member knows."""

    record: Record
    has_wal: bool
    hosts: tuple[str, ...]
    etcd_minor: int
    others: Mapping[str, Greeting | Silence]
    """The answer of each other listed host."""
    members: Mapping[str, Member] | None
    """The members by host, as a majority has confirmed them; None without a majority."""


class Step(Enum):
    """What a keeper does next, apart from `Store` and `Wait`."""

    RENEW = auto()
    """Set the member's remaining files aside, and take a new disk id."""
    PREPARE = auto()
    """Create a founder's WAL, without any contact to the other members."""
    JOIN = auto()
    """Start as a new learner, in place of this host's earlier learner if there is one."""
    RESUME = auto()
    """Start the member from its WAL."""


@attrs.frozen
class Store:
    """Write the record durably, before anyone is told of it."""

    record: Record


@attrs.frozen
class Wait:
    """Start nothing, and look again."""

    reason: str


def decide(view: View) -> Step | Store | Wait:
    """Return the next step of a keeper."""
    record = view.record
    if view.has_wal and not record.has_run:
        return Store(attrs.evolve(record, has_run=True))
    if view.has_wal:
        return _wait_for_upgrade(view) or Step.RESUME
    if record.has_run:
        return Step.RENEW

    if not record.founders:
        return _find_cluster(view)
    if record.founders.get(record.host) == record.disk_id:
        return Step.PREPARE
    return _wait_for_upgrade(view) or _join(view)


def _greetings(view: View) -> list[Greeting]:
    return [one for one in view.others.values() if isinstance(one, Greeting)]


def _find_cluster(view: View) -> Step | Store | Wait:
    record = view.record
    greetings = _greetings(view)
    for one in greetings:
        if record.may_found and one.founders.get(record.host) == record.disk_id:
            return Step.RENEW  # this `init` was used up, so the directory is an old copy
        if one.founders:
            return Store(attrs.evolve(record, founders=one.founders, init=""))

    obstacles = [
        f"{host} ({obstacle})"
        for host, answer in view.others.items()
        if (obstacle := _obstacle_to_founding(view, answer))
    ]
    if obstacles:
        return Wait(f"it has no data yet, and waits for {' and '.join(obstacles)}")

    if founder := next((one.host for one in greetings if one.may_found), ""):
        return Wait(f"it waits until {founder} has founded the cluster")
    if not record.may_found:
        return Wait(
            "no host has data, and none may found a cluster. Check data= and the volumes; if all "
            "disks are lost, run 'dengine-sm peers init' with a new secret_file and an empty "
            "directory, and seed the log from a backup"
        )
    founders = {record.host: record.disk_id} | {one.host: one.disk_id for one in greetings}
    return Store(attrs.evolve(record, founders=founders, init=""))


def _obstacle_to_founding(view: View, answer: Greeting | Silence) -> str:
    if isinstance(answer, Silence):
        return answer.problem
    if answer.hosts != view.hosts:
        return f"the lists differ: that host has {','.join(answer.hosts)}"
    if answer.etcd_version[1] != view.etcd_minor:
        return (
            f"it has etcd 3.{answer.etcd_version[1]} instead of 3.{view.etcd_minor}, and a new "
            "cluster needs the same minor release everywhere"
        )
    return ""


def _wait_for_upgrade(view: View) -> Wait | None:
    for one in _greetings(view):
        minor = one.etcd_version[1]
        if one.has_member and view.etcd_minor > minor + 1:
            return Wait(
                f"it has etcd 3.{view.etcd_minor}, but {one.host} runs 3.{minor}; no minor release "
                f"can be skipped, so bring all hosts to 3.{minor + 1} first"
            )
    return None


def _join(view: View) -> Step | Wait:
    host = view.record.host
    if view.members is None:
        return Wait(
            "its directory has no data, and no majority of the cluster answers. Start the other "
            "hosts; if most disks are lost for good, see 'dengine-sm peers salvage --help'"
        )
    if host in view.members and not view.members[host].is_learner:
        return Wait(
            "it is a member, but its directory has no data. Check data= and the volume; if the "
            f"data is lost, run 'dengine-sm peers remove URL {host}', and the host joins again"
        )
    if {*view.members, host} != set(view.hosts):
        return Wait(
            f"it cannot join, because {difference(view.members, view.hosts)}. Correct the list, or "
            "run 'dengine-sm peers remove URL HOST' for the host that it replaces"
        )
    return Step.JOIN


def difference(members: Mapping[str, Member], hosts: tuple[str, ...]) -> str:
    """Describe a list of hosts that is not the cluster's."""
    return f"the members are {','.join(sorted(members))}, but its URL lists {','.join(hosts)}"
