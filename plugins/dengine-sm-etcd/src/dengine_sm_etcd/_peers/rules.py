"""Decides whether a host founds, joins, resumes or waits. An empty disk never inherits a vote.

A *disk id* is a random id that a keeper stores in its *record*, the file PEERS of its directory.
The *founders* are the hosts that began the cluster, each with the disk id that it had then. A
*greeting* is what a keeper tells the others about its state. A host's *list* is the hosts in its
URL.

An operator permits a founding in one of two ways. `peers init` stores an `init` in the record of
one host, which is good for one founding. `peers found` takes a *code*, which is a hash of the disk
ids of all hosts.

Three facts keep an empty disk from inheriting a vote, wherever a keeper is killed and whichever
files are lost:

1. An operator allows one set of founders. Either one write stores them and uses up the `init`, or
   the code that was given to `found` names exactly their disks.
2. A founder's vote belongs to its disk id. The id is marked as used (`has_run`) after its WAL
   exists, and before its member talks to another member. A used id without a WAL is replaced.
3. Any other disk becomes a member only as a new learner, which a majority has accepted.

An old copy of a disk has the id of its original. It is recognized by its *count*, a number that
each keeper keeps raising and that the others remember; see `counts.py`.

A restart of a member is a kill like any other, so `reason_to_restart` cannot break these facts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import NamedTuple

import attrs

from dengine_sm_etcd._peers.addresses import Port, port_of
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Greeting, Silence
from dengine_sm_etcd._peers.options import SIZES
from dengine_sm_etcd._peers.sockets import Connection
from dengine_sm_etcd._releases import defragments_safely

_WAITS_FOR_TCP_FROM = 5
"""The first minor release of etcd that waits for TCP instead of replacing a silent Raft stream."""
_FIRST_RESTART_WAIT_S = 30
_LONGEST_RESTART_WAIT_S = 600
_SMALL_BYTES = 1200
"""So much fits into a packet of 1,280 bytes, which nearly every path carries."""
_GROWTH_BYTES = 16 << 20
"""The step in which etcd enlarges a file."""
_WAL_BYTES = 128 << 20
"""Room for the two files that a member's WAL may gain while it takes writes."""
_SHORTEST_SHRINK_WAIT_S = 60.0
_FIVE_AGAIN = (
    "If a disk was lost during a change of size, use the list of five again, with which every "
    "listed host can join"
)


Answers = Mapping[str, Greeting | Silence]
"""What the keepers have answered, by host."""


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
    others: Answers
    """The answer of each other listed host."""
    members: Mapping[str, Member] | None
    """The members by host, as a majority has confirmed them; None without a majority."""
    voting: Collection[str]
    """The other hosts that have just shown that they vote; empty unless this host may join."""
    counts: Mapping[str, int]
    """The counts by disk id that the keeper knew before it asked the others."""
    codes: Collection[str]
    """The codes that an operator has given to `dengine-sm peers found` on this host."""


@attrs.frozen(kw_only=True)
class StreamView:
    """What a keeper knows about the connections of its running member."""

    host: str
    etcd_minor: int
    votes: bool
    stuck: Mapping[Connection, int]
    """The member's connections that TCP did not deliver, both before and after the greetings.

    The value is how many bytes were waiting when the keeper first saw the connection stuck.
    """
    others: Answers
    """The answer of each other listed host."""
    addresses: Mapping[str, Collection[str]]
    """The IP addresses of each host that has answered."""
    restarts: int
    """How many restarts for stuck connections there were in a row, including the last one.

    At each such restart, this becomes `restarts_in_vain` plus one.
    """
    since_restart_s: float
    has_voted_since: bool


@attrs.frozen(kw_only=True)
class FileView:
    """What a keeper knows about the database file of its running member."""

    etcd_version: str
    size_bytes: int
    in_use_bytes: int
    free_disk_bytes: int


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
    REFUSE = auto()
    """Never start a member on this disk again, because it is an old copy."""


@attrs.frozen
class Store:
    """The step that writes the record durably, before any other host is told of it."""

    record: Record


@attrs.frozen
class Wait:
    """The step that starts nothing; the keeper reports the reason, and decides again later."""

    reason: str


def decide(view: View) -> Step | Store | Wait:
    """Return the next step of a keeper."""
    record = view.record
    if not view.has_wal and (record.has_run or _is_init_used_up(view)):
        return Step.RENEW
    if record.is_rolled_back or is_old_copy(record.disk_id, view.counts, view.others):
        return Step.REFUSE

    if view.has_wal and not record.has_run:
        return Store(attrs.evolve(record, has_run=True))
    if view.has_wal:
        return _wait_for_others(view) or Step.RESUME

    if not record.founders:
        return _find_cluster(view)
    if record.founders.get(record.host) == record.disk_id:
        return Step.PREPARE
    return _wait_for_others(view) or _adopt_voters_founders(view) or _join(view)


def _greetings(answers: Answers) -> list[Greeting]:
    return [answer for answer in answers.values() if isinstance(answer, Greeting)]


def _is_init_used_up(view: View) -> bool:
    """Tell whether the record has an unused `init`, although this disk has founded a cluster.

    Another keeper then names this disk id as a founder, so the directory is a copy from before the
    founding.
    """
    record = view.record
    founded_on = [greeting.founders.get(record.host) for greeting in _greetings(view.others)]
    return record.may_found and record.disk_id in founded_on


def is_old_copy(disk_id: str, counts: Mapping[str, int], others: Answers) -> bool:
    """Tell whether another keeper knows a higher count of a disk than its own keeper does."""
    return any(_is_behind(disk_id, counts, greeting.counts) for greeting in _greetings(others))


def _is_behind(disk_id: str, counts: Mapping[str, int], witnessed: Mapping[str, int]) -> bool:
    return disk_id in counts and counts[disk_id] < witnessed.get(disk_id, 0)


def _find_cluster(view: View) -> Store | Wait:
    record = view.record
    greetings = _greetings(view.others)
    for greeting in greetings:
        if greeting.founders:
            return Store(attrs.evolve(record, founders=greeting.founders, init=""))

    if obstacles := _obstacles_to_founding(view.others, view.hosts, view.etcd_minor):
        return Wait(f"it has no data yet, and waits for {obstacles}")

    if founder := next((greeting.host for greeting in greetings if greeting.may_found), ""):
        return Wait(f"it waits until {founder} has founded the cluster")

    founders = {record.host: record.disk_id} | {
        greeting.host: greeting.disk_id for greeting in greetings
    }
    code = code_of(founders)
    if not record.may_found and code not in view.codes:
        return Wait(
            "no host has data, and none may found a cluster. Check data= and the volumes first. If "
            f"this is the first start or all disks are lost, 'dengine-sm peers found URL {code}' "
            "on one host begins an empty cluster"
        )
    return Store(attrs.evolve(record, founders=founders, init=""))


def code_of(disks: Mapping[str, str]) -> str:
    """Return the code of the hosts' disk ids. A wiped disk has a new id, and so a new code."""
    listed = ",".join(disks[host] for host in sorted(disks))
    return hashlib.sha256(listed.encode()).hexdigest()[:12]


def obstacle_to_code(code: str, hosts: tuple[str, ...], answers: Answers) -> str:
    """Return why `found` refuses a code, given the answers of all hosts; empty if it does not."""
    greetings = _greetings(answers)
    etcd_minor = greetings[0].etcd_version[1] if greetings else 0
    if obstacles := _obstacles_to_founding(answers, hosts, etcd_minor):
        return f"it needs {obstacles}"

    for greeting in greetings:
        if greeting.founders and code_of(greeting.founders) != code:
            return (
                f"{greeting.host} knows of a cluster already; see 'dengine-sm peers status URL'. "
                "For a new cluster, stop all keepers, and start them on other, empty directories"
            )
    if code != code_of({greeting.host: greeting.disk_id for greeting in greetings}):
        return (
            "the code is not that of the hosts' present disks. Check the volumes, and see "
            "'dengine-sm peers status URL'"
        )
    return ""


def _obstacles_to_founding(answers: Answers, hosts: tuple[str, ...], etcd_minor: int) -> str:
    obstacles = {
        host: _obstacle_to_founding(answer, hosts, etcd_minor) for host, answer in answers.items()
    }
    return " and ".join(f"{host} ({obstacle})" for host, obstacle in obstacles.items() if obstacle)


def _obstacle_to_founding(answer: Greeting | Silence, hosts: tuple[str, ...], minor: int) -> str:
    if isinstance(answer, Silence):
        return answer.problem
    if answer.hosts != hosts:
        return f"the lists differ: that host has {','.join(answer.hosts)}"
    if answer.etcd_version[1] != minor:
        return (
            f"it has etcd 3.{answer.etcd_version[1]} instead of 3.{minor}, and a new cluster "
            "needs the same minor release everywhere"
        )
    return ""


def warning_on_founders(record: Record, others: Answers) -> str:
    """Return a warning if another keeper belongs to a second cluster with the same secret."""
    hosts = [
        greeting.host
        for greeting in _greetings(others)
        if greeting.founders not in ({}, record.founders)
    ]
    if not (record.founders and hosts):
        return ""
    return (
        f"it has met other founders on {' and '.join(hosts)}, so two clusters have this secret. "
        "Check the lists and the volumes, and keep the directories of both clusters"
    )


def _adopt_voters_founders(view: View) -> Store | Wait | None:
    """Take over the founders that the voting hosts name, or wait if those hosts disagree.

    An empty disk may have got its founders from a host of an earlier cluster.
    """
    voting = [
        greeting
        for greeting in _greetings(view.others)
        if greeting.founders and greeting.host in view.voting
    ]
    for greeting in voting:
        if greeting.founders != voting[0].founders:
            return Wait(
                f"it cannot join, because {voting[0].host} and {greeting.host} vote with different "
                "founders. List only the hosts of one cluster"
            )

    if voting and voting[0].founders != view.record.founders:
        return Store(attrs.evolve(view.record, founders=voting[0].founders))
    return None


def _wait_for_others(view: View) -> Wait | None:
    for greeting in _greetings(view.others):
        # The other keeper may have started its member on an old copy of its disk, because this
        # keeper, which knows the higher count, was silent at the time.
        if greeting.has_member and _is_behind(greeting.disk_id, greeting.counts, view.counts):
            return Wait(
                f"it waits until {greeting.host} has stopped its member, which runs on an old copy "
                "of its disk; if this lasts, stop that host's keeper"
            )

        minor = greeting.etcd_version[1]
        if greeting.has_member and view.etcd_minor > minor + 1:
            return Wait(
                f"it has etcd 3.{view.etcd_minor}, but {greeting.host} runs 3.{minor}; no minor "
                f"release can be skipped, so bring all hosts to 3.{minor + 1} first"
            )
    return None


def _join(view: View) -> Step | Wait:
    host = view.record.host
    if view.members is None:
        return Wait(
            "its directory has no data, and no majority of the cluster answers. Start the other "
            "hosts; if most disks are lost for good, see 'dengine-sm peers salvage --help'. If no "
            "host has data, stop all keepers, and only then start them on other, empty directories"
        )
    if host in view.members and not view.members[host].is_learner:
        return Wait(
            "it is a member, but its directory has no data. Check data= and the volume; if the "
            f"data is lost, run 'dengine-sm peers remove URL {host}', and the host joins again"
        )

    for other, member in view.members.items():
        if member.is_learner and other != host:
            return Wait(
                f"it waits until the learner of {other} has joined. If that host is gone, run "
                f"'dengine-sm peers remove URL {other}'"
            )
    return _wait_for_list(view, view.members) or Step.JOIN


def _wait_for_list(view: View, members: Mapping[str, Member]) -> Wait | None:
    if {*members, view.record.host} == set(view.hosts):
        return None

    cause = f"it cannot join, because {difference(members, view.hosts)}"
    if not members.keys() <= set(view.hosts):
        return Wait(
            f"{cause}. Correct the list, or run 'dengine-sm peers remove URL HOST' for the host "
            f"that it replaces. {_FIVE_AGAIN}"
        )

    voters = voters_of(members)
    if 2 * len(voters & _with_list(view.hosts, view.others)) <= len(voters):
        return Wait(
            f"{cause}, and too few of their keepers answer with that list. Correct the list, or do "
            "a rolling restart of the members with it; then every listed host can join"
        )
    return None


def _with_list(hosts: tuple[str, ...], answers: Answers) -> set[str]:
    return {greeting.host for greeting in _greetings(answers) if greeting.hosts == hosts}


def reason_to_restart(view: StreamView) -> str:
    """Return why a keeper restarts its running member now; empty if it does not."""
    if view.votes or view.since_restart_s < restart_wait_s(restarts_in_vain(view)):
        return ""

    minors = [view.etcd_minor, *(greeting.etcd_version[1] for greeting in _greetings(view.others))]
    if max(minors) < _WAITS_FOR_TCP_FROM:
        return ""

    if receivers := _reachable_receivers(view):
        return (
            f"it does not vote, and its Raft connections to {' and '.join(sorted(receivers))} are "
            "stuck, although new connections get through"
        )
    return ""


def restarts_in_vain(view: StreamView) -> int:
    """Return how many restarts in a row have not cured the fault that the member has now."""
    if not view.has_voted_since:
        return view.restarts

    # A vote since the restart does not prove a cure: on a path that loses only large packets, a new
    # process votes until its first large message. So begin again at 0 only if a small message is
    # stuck too, or if the restart was long ago.
    loses_small_packets = any(size <= _SMALL_BYTES for size in view.stuck.values())
    if loses_small_packets or view.since_restart_s > 2 * _LONGEST_RESTART_WAIT_S:
        return 0
    return view.restarts


def restart_wait_s(restarts: int) -> int:
    """Return the least time from the last restart to the next, after so many restarts in vain."""
    if not restarts:
        return 0
    return min(_FIRST_RESTART_WAIT_S << (restarts - 1), _LONGEST_RESTART_WAIT_S)


def _reachable_receivers(view: StreamView) -> set[str]:
    """Return the receivers of stuck Raft connections that are known to be up.

    These are the hosts whose keepers have answered. If no stuck connection leads to such a host,
    the result is the remote IP addresses of the stuck incoming streams, provided that there are
    more of those addresses than silent hosts.
    """
    own_port = port_of(view.host, Port.RAFT)
    stream_ips = {
        connection.remote_ip for connection in view.stuck if connection.local_port == own_port
    }
    # A member sends on the streams that the others have dialled. After a restart it may have no
    # such stream for minutes, and then it sends on connections that it has dialled itself.
    dialled = {(connection.remote_ip, connection.remote_port) for connection in view.stuck}

    hosts = {
        host
        for host, ips in view.addresses.items()
        if any(ip in stream_ips or (ip, port_of(host, Port.RAFT)) in dialled for ip in ips)
    }
    if hosts:
        return hosts

    # Behind NAT or after a change of address, a stream's address is not that of its host's name.
    silent_count = len(view.others) - len(_greetings(view.others))
    return stream_ips if len(stream_ips) > silent_count else set()


def missing_disk_bytes(view: FileView) -> int:
    """Return how many more free bytes the disk needs for a defragmentation; 0 if it has room.

    etcd copies the data in use to a second file. Older releases crash if that fills the disk.
    """
    return max(0, view.in_use_bytes + _GROWTH_BYTES - view.free_disk_bytes)


def should_shrink(view: FileView) -> bool:
    """Tell whether a member below its quota is to be defragmented, once `are_all_healthy`."""
    free_page_bytes = view.size_bytes - view.in_use_bytes
    is_mostly_free = free_page_bytes > max(view.in_use_bytes, _GROWTH_BYTES)
    has_room = view.free_disk_bytes >= view.in_use_bytes + _GROWTH_BYTES + _WAL_BYTES
    return is_mostly_free and has_room and defragments_safely(view.etcd_version)


def are_all_healthy(
    hosts: tuple[str, ...], members: Mapping[str, Member], voting: Collection[str]
) -> bool:
    """Tell whether the members are exactly the listed hosts, and all of them vote now."""
    return set(hosts) == set(members) == set(voting)


def shrink_wait_s(took_s: float) -> float:
    """Return the least time to the next defragmentation, so that they take at most 1% of it."""
    return max(_SHORTEST_SHRINK_WAIT_S, 100 * took_s)


def voters_of(members: Mapping[str, Member]) -> set[str]:
    """Return the hosts whose members count for the majority, whether they run or not."""
    return {host for host, member in members.items() if not member.is_learner}


def obstacle_to_removal(
    host: str,
    *,
    hosts: tuple[str, ...],
    members: Mapping[str, Member],
    voting: Collection[str],
    answers: Answers,
) -> str:
    """Return why an operator may not remove the member of a host; empty if nothing forbids it.

    Args:
        host: the host whose member is to be removed.
        hosts: the list in the operator's URL.
        members: the members, as a majority has confirmed them.
        voting: the hosts that vote now.
        answers: the answers of the keepers of all members.
    """
    if host not in members:
        return f"{host} is no member; the members are {','.join(sorted(members))}"

    answer = answers[host]
    if host in voting or (isinstance(answer, Greeting) and answer.has_member):
        return f"the member of {host} is running; stop its keeper first"
    if members[host].is_learner:
        return ""

    voters = voters_of(members)
    is_surplus = set(hosts) <= _with_list(hosts, answers).intersection(voting)
    if len(voters) not in SIZES and not is_surplus:
        return _between_sizes(voters)
    if 2 * len(voting) < len(voters):
        return f"only {','.join(voting) or 'none'} of {len(voters)} members can be reached"
    return ""


def _between_sizes(voters: set[str]) -> str:
    """Explain why no member may be removed while the cluster has two or four voters."""
    cause = (
        "a member was removed already, and its successor does not vote yet; start that host, and "
        "wait until 'dengine-sm peers status URL' shows it as a follower"
    )
    if len(voters) < min(SIZES):
        return cause

    return (
        f"there are four voters: {','.join(sorted(voters))}. Unless the cluster is changing its "
        f"size, {cause}. To shrink it, the URL must list the three hosts that stay, and all three "
        f"must vote and have that list. {_FIVE_AGAIN}. For that, leave the four voters as they "
        "are, start the host that is not among them with that list and an empty directory, and "
        "repeat this command once it votes"
    )


def difference(members: Mapping[str, Member], hosts: tuple[str, ...]) -> str:
    """Describe how the list of hosts in a URL differs from the cluster's members."""
    return f"the members are {','.join(sorted(members))}, but its URL lists {','.join(hosts)}"
