"""`MachineTests` runs timers and invariants as a node would, and its histories explain failures."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

import pytest

from dengine_sm import Machine, Rejected, Survives, Table, command, query, table
from dengine_sm.application import Application
from dengine_sm.conformance._application.sequences import Search, Step
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

pytestmark = pytest.mark.slow
WAIT, OUTAGE = Step(1, wait_ms=1000), Step(1, wait_ms=1000, is_outage=True)


@pytest.fixture
def history(tmp_path):
    """Return a function that runs `begin` and some steps, and returns a shrunk failure's lines."""

    def run(machine, invariant, *steps):
        subject = Subject(
            partial(Application, machine), Survives.NOTHING, machine_workload(machine)
        )
        search = Search(Trial(subject, "quick", tmp_path), machine, {}, {"holds": invariant})
        steps = [Step(0, "begin"), *steps]
        found = search._run(lambda _: steps).findings
        return [line for one, _ in found.values() for line in search._shrink(one, steps).history]

    return run


class Bell(Machine):
    is_late: bool = False
    rings: int = 0

    @command
    def begin(self) -> None:
        self.call_at(self.now, Bell.ring, self.now)

    @command
    def ring(self, due: datetime) -> None:
        if self.rings == 5:
            raise Rejected("enough")
        self.rings += 1
        self.is_late |= self.now != due
        self.call_at(then := self.now + timedelta(milliseconds=100), Bell.ring, then)


def test_a_timer_is_late_only_after_an_outage(history):
    assert history(Bell, lambda bell: not bell.is_late, WAIT) == []
    assert history(Bell, lambda bell: not bell.is_late, OUTAGE)[1:] == [
        "wait 1 ms",
        "  the node is down for the last 1 ms",
    ]


def test_an_invariant_sees_the_state_between_two_timers(history):
    assert history(Bell, lambda bell: bell.rings != 3, WAIT)[1:] == ["wait 1 second"]


def test_a_needless_outage_is_removed(history):
    assert history(Bell, lambda bell: not bell.rings, OUTAGE)[1:] == ["wait 1 ms"]


def test_a_rejected_timer_is_shown(history):
    assert (
        "ring was rejected"
        in history(Bell, lambda bell: bell.rings < 5 or len(bell.__scope__.timers), WAIT)[-1]
    )


@dataclass
class Vote:
    rank: int | None


class Poll(Machine):
    votes: Table[int, Vote] = table(indexes=["rank"])

    @command
    def begin(self) -> None:
        self.votes.add(Vote(None))

    @command
    def demote(self, vote: Vote) -> None:
        vote.rank = 9

    @query
    def count_low(self) -> int:
        return count_low(self)


def count_low(poll):
    return len([*poll.votes.index("rank").range(None, 5).values()])


def loops_twice(poll):
    votes = poll.votes.index("rank").find(None).values()
    return sum(1 for _ in votes) == sum(1 for _ in votes)


def test_an_invariant_reads_as_a_query_of_its_machine_does(history):
    assert history(Poll, loops_twice) == []
    assert history(Poll, lambda poll: count_low(poll) == poll.count_low() == 0) == []


def test_an_invariant_calls_another_instance_as_a_test_does(history):
    def calls_another_instance(poll):
        Poll().demote(vote := Vote(1))
        return vote.rank == 1

    assert history(Poll, calls_another_instance) == []
