"""Who becomes the primary worker, as a table."""

from __future__ import annotations

import attrs
import pytest

from dengine_sm._connect.election.decisions import (
    Action,
    Candidate,
    Failed,
    Happened,
    PrimaryMet,
    RetentionCompared,
    SuccessorAnnounced,
    decide,
)
from dengine_sm._connect.election.fingerprint import CLASS, CodeFingerprint, GivesWay


@attrs.frozen
class Others:
    other_schema: bool

    def have_other_schema(self):
        return self.other_schema


ALONE, MIXED = Others(False), Others(True)
UNREAD = None
"""The decision must not read the other processes' files, because that would slow each call."""
ERROR = RuntimeError("cannot start")


def code(text, loaded_ns, version=1):
    return CodeFingerprint("Shop", version, loaded_ns, {CLASS: text}, "")


def outdated(one):
    return attrs.evolve(one, gives_way=GivesWay.OUTDATED)


OLD, NEW, V2 = code("old", 1), code("new", 2), code("v2", 0, version=2)
RESTARTED = code("old", 3)
EQUAL, OTHER = RetentionCompared(is_settled=True), RetentionCompared(is_settled=False)
SET = {"has_set_retention": True}
C, H, A = Candidate, Happened, Action

# A row has this process, the others, an event, the action, and the fields that change.
# fmt: off
TABLE = {
    "equal code follows":
        (C(RESTARTED), UNREAD, PrimaryMet(OLD), A.FOLLOW, {"primary": OLD}),
    "equal code follows after serve() too":
        (C(RESTARTED), UNREAD, PrimaryMet(OLD, must_deploy=True), A.FOLLOW, {"primary": OLD}),
    "a rollback follows once a worker with its code has given way":
        (C(RESTARTED), UNREAD, PrimaryMet(NEW, True, gave_way_ns=3), A.FOLLOW,
         {"code": outdated(RESTARTED), "primary": NEW, "is_superseded": True}),
    "there is no rollback if the primary worker has the same code":
        (C(RESTARTED), UNREAD, PrimaryMet(OLD, True, gave_way_ns=3), A.FOLLOW, {"primary": OLD}),
    "edited code challenges":
        (C(NEW), UNREAD, PrimaryMet(OLD), A.CHALLENGE, {}),
    "a later version challenges although it was loaded earlier":
        (C(V2), UNREAD, PrimaryMet(NEW), A.CHALLENGE, {}),
    "an old worker that restarts follows a later version":
        (C(RESTARTED), UNREAD, PrimaryMet(V2), A.FOLLOW, {"primary": V2, "is_superseded": True}),
    "a client follows, whatever its code":
        (C(V2, is_client=True), UNREAD, PrimaryMet(OLD), A.FOLLOW, {"primary": OLD}),
    "older code challenges a primary worker that gives way":
        (C(OLD), UNREAD, PrimaryMet(outdated(NEW)), A.CHALLENGE, {}),
    "code that has failed does not challenge again":
        (C(NEW, failure=ERROR), UNREAD, PrimaryMet(OLD), A.HOLD_CALLS, {}),
    "a process that cannot run the node does not challenge":
        (C(NEW, may_run_node=False), UNREAD, PrimaryMet(OLD), A.HOLD_CALLS, {}),
    "following a primary worker clears a failure":
        (C(OLD, failure=ERROR), UNREAD, PrimaryMet(OLD), A.FOLLOW,
         {"primary": OLD, "failure": None}),

    "a challenged primary worker steps down":
        (C(OLD), UNREAD, H.CHALLENGED, A.STEP_DOWN, {"is_superseded": True}),
    "a standby notes a newer successor":
        (C(OLD), UNREAD, SuccessorAnnounced(NEW), A.NOTHING, {"is_superseded": True}),
    "a standby does not defer to its own code":
        (C(NEW, is_superseded=True), UNREAD, SuccessorAnnounced(NEW), A.NOTHING,
         {"is_superseded": False}),
    "a client defers to nobody":
        (C(OLD, is_client=True), UNREAD, SuccessorAnnounced(NEW), A.NOTHING, {}),
    "a lost primary worker gets no more calls":
        (C(OLD, primary=OLD), UNREAD, H.PRIMARY_LOST, A.NOTHING, {"primary": None}),
    "a standby competes for a free node":
        (C(OLD), UNREAD, H.NODE_FREE, A.COMPETE, {}),
    "a superseded process defers":
        (C(OLD, is_superseded=True), UNREAD, H.NODE_FREE, A.DEFER, {}),
    "a failed process defers":
        (C(NEW, failure=ERROR), UNREAD, H.NODE_FREE, A.DEFER, {}),
    "a process that gives way defers beside other code":
        (C(outdated(OLD)), MIXED, H.NODE_FREE, A.DEFER, {}),
    "a process that gives way comes last":
        (C(outdated(NEW), is_superseded=True), MIXED, H.NODE_FREE, A.DEFER_LONGER, {}),
    "a process that gives way competes when it is alone":
        (C(outdated(OLD)), ALONE, H.NODE_FREE, A.COMPETE, {}),
    "a start begins":
        (C(OLD), UNREAD, H.NODE_STARTING, A.NOTHING, {"is_starting": True}),
    "a start ends":
        (C(OLD, is_starting=True), UNREAD, H.NODE_START_ENDED, A.NOTHING, {"is_starting": False}),
    "a failure is kept":
        (C(OLD), UNREAD, Failed(ERROR), A.NOTHING, {"failure": ERROR}),
    "serving clears a failure":
        (C(OLD, failure=ERROR, is_superseded=True), UNREAD, H.NODE_SERVING, A.NOTHING,
         {"failure": None, "is_superseded": False}),
    "serving forgets a warning":
        (C(OLD, warned_of=NEW), UNREAD, H.NODE_SERVING, A.NOTHING,
         {"warned_of": None}),

    "outdated code leaves the node to other code":
        (C(OLD, is_starting=True), MIXED, H.STARTED_OUTDATED, A.STEP_DOWN,
         {"code": outdated(OLD), "is_superseded": True}),
    "outdated code runs the node when it is alone":
        (C(OLD, is_starting=True), ALONE, H.STARTED_OUTDATED, A.NOTHING, {"code": outdated(OLD)}),
    "outdated code runs the node at its second start":
        (C(outdated(OLD), is_starting=True), MIXED, H.STARTED_OUTDATED, A.NOTHING, {}),
    "deployed code stops giving way":
        (C(outdated(NEW)), UNREAD, H.UP_TO_DATE, A.NOTHING, {"code": NEW}),

    "a worker stores the retention":
        (C(NEW, primary=NEW), UNREAD, OTHER, A.STORE_RETENTION, SET),
    "code that does not run the node stores no retention":
        (C(OLD, primary=NEW), UNREAD, OTHER, A.NOTHING, {}),
    "a retention that is in effect counts as set":
        (C(OLD), UNREAD, EQUAL, A.NOTHING, SET),
    "a takeover brings no retention back":
        (C(OLD, has_set_retention=True), UNREAD, OTHER, A.NOTHING, {}),

    "a client stores no retention":
        (C(OLD, is_client=True, primary=OLD), UNREAD, OTHER, A.NOTHING, SET),

    "other code answers with a warning":
        (C(OLD, primary=NEW), UNREAD, H.PRIMARY_ANSWERS, A.WARN, {"warned_of": NEW}),
    "the same other code gets one warning":
        (C(NEW, primary=RESTARTED, warned_of=OLD), UNREAD, H.PRIMARY_ANSWERS, A.NOTHING,
         {"warned_of": RESTARTED}),
    "a change of the primary worker's code gets another warning":
        (C(OLD, primary=V2, warned_of=NEW), UNREAD, H.PRIMARY_ANSWERS, A.WARN, {"warned_of": V2}),
    "equal code answers without a warning":
        (C(OLD, primary=RESTARTED, warned_of=NEW), UNREAD, H.PRIMARY_ANSWERS, A.NOTHING,
         {"warned_of": None}),
}
# fmt: on


@pytest.mark.parametrize(("own", "others", "event", "action", "changes"), TABLE.values(), ids=TABLE)
def test_decision(own, others, event, action, changes):
    assert (attrs.evolve(own, **changes), action) == decide(own, others, event)


def test_the_table_has_every_event_and_action():
    assert {*Happened} <= {row[2] for row in TABLE.values() if isinstance(row[2], Happened)}
    assert {*Action} == {row[3] for row in TABLE.values()}


def test_two_processes_never_challenge_each_other():
    codes = [OLD, NEW, V2, RESTARTED]
    codes += [outdated(one) for one in codes]

    def challenges(one, other):
        return decide(Candidate(one), UNREAD, PrimaryMet(other))[1] is Action.CHALLENGE

    assert [(a, b) for a in codes for b in codes if challenges(a, b) and challenges(b, a)] == []


def test_a_rollback_challenges_a_primary_worker_that_has_begun_since_its_code_gave_way():
    assert decide(C(RESTARTED), UNREAD, PrimaryMet(NEW, True, gave_way_ns=1))[1] is A.CHALLENGE


def test_a_call_of_serve_makes_edited_code_later_than_that_of_the_primary_worker():
    own, action = decide(C(OLD), UNREAD, PrimaryMet(NEW, must_deploy=True))
    assert action is A.CHALLENGE
    assert not own.is_superseded


def test_a_call_of_serve_leaves_the_node_to_a_higher_version():
    assert decide(C(OLD), UNREAD, PrimaryMet(V2, must_deploy=True))[1] is A.FOLLOW
