"""How the queue opens, lends and forgets the sessions in which a command commits only once."""

import pytest
from connect.calls.command_queue.scripted import NODE, in_doubt, not_run, rejection, result

from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ProposalOutcomeUnknown, ResultLostError
from dengine_sm.log._envelopes import SEQUENCE_PASSED, SESSION_UNKNOWN
from dengine_sm.node._state.session_table import RESULT_LOST, Refusal

EXPIRED = rejection(SESSION_UNKNOWN, Refusal)
PASSED = rejection(SEQUENCE_PASSED, Refusal)


def keep_sessions(rig, *session_ids):
    for session_id in session_ids:
        rig.queue.add_session(session_id)


def test_each_command_of_a_batch_has_its_own_session_and_the_next_number_in_it(rig):
    rig.add_all("ab")
    rig.succeed()
    rig.add_all("cde")
    first, second = rig.batches
    assert sorted(first.sessions) == [(1, 1), (2, 1)]
    assert sorted(second.sessions) == [(1, 2), (2, 2), (3, 1)]
    assert rig.queue.session_ids.keys() == {1, 2, 3}


@pytest.mark.parametrize(("uses_sessions_here", "session"), [(False, None), (True, (1, 1))])
def test_the_own_node_gets_sessions_only_if_the_sender_asks(start, uses_sessions_here, session):
    rig = start("here", uses_sessions_here=uses_sessions_here)
    rig.add("a")
    assert rig.batches[0].sessions == [session]


def test_a_command_keeps_its_session_when_this_process_takes_the_node_over(rig):
    rig.add("a")
    rig.answer(in_doubt())
    rig.sender.node = NODE
    rig.pause()
    assert rig.batches[1].node == NODE
    assert rig.batches[1].sessions == [(1, 1)]


def test_a_batch_goes_to_the_node_that_has_taken_over_while_its_sessions_opened(rig):
    rig.sender.may_open.clear()
    rig.add("a")
    rig.sender.node = NODE
    rig.sender.may_open.set()
    rig.settle()
    assert rig.batches[0].node == NODE


def test_more_sessions_are_opened_if_another_thread_has_borrowed_a_new_one(rig, monkeypatch):
    add_session = rig.queue.add_session

    def add_all_but_the_first(session_id):
        if session_id != 1:
            add_session(session_id)

    monkeypatch.setattr(rig.queue, "add_session", add_all_but_the_first)
    rig.add("a")
    assert rig.batches[0].sessions == [(2, 1)]


def test_the_session_of_a_command_that_has_not_run_serves_the_next_one(rig):
    rig.add("a")
    rig.answer(not_run("PERMISSION_DENIED"))
    rig.add("b")
    assert rig.batches[1].sessions == [(1, 2)]


def test_the_session_of_a_command_in_doubt_serves_no_other(rig):
    rig.add("a")
    rig.answer(in_doubt())
    rig.add("b")
    assert rig.batches[1].sessions == [(2, 1)]


@pytest.mark.parametrize("error", [in_doubt("UNKNOWN"), ProposalOutcomeUnknown("lost")])
def test_a_lost_answer_to_the_opening_of_a_session_leaves_no_command_in_doubt(rig, error):
    rig.sender.opening_errors.append(error)
    call = rig.add("a")
    assert not call.may_have_run
    assert rig.sent == []

    rig.pause()
    assert rig.sent == ["a"]


@pytest.mark.parametrize("error", [not_run("PERMISSION_DENIED"), OSError("cannot start")])
def test_a_refusal_to_open_a_session_reaches_the_caller(rig, error):
    rig.sender.opening_errors.append(error)
    assert rig.add("a").outcome is error


@pytest.mark.parametrize(
    ("is_typed", "refusal"), [(False, EXPIRED), (True, rejection(SESSION_UNKNOWN))]
)
def test_an_expired_session_is_replaced_together_with_the_idle_ones(rig, is_typed, refusal):
    keep_sessions(rig, 7, 8)
    call = rig.add("a", is_typed=is_typed)
    rig.answer(refusal)
    assert not call.may_have_run

    rig.pause()
    assert [batch.sessions for batch in rig.batches] == [[(8, 1)], [(1, 1)]]
    assert rig.queue.session_ids.keys() == {1}


@pytest.mark.parametrize(
    ("is_typed", "refusal"), [(False, PASSED), (True, rejection(SEQUENCE_PASSED))]
)
def test_a_session_that_another_client_uses_is_replaced_by_an_idle_one(rig, is_typed, refusal):
    keep_sessions(rig, 7, 8)
    rig.add("a", is_typed=is_typed)
    rig.answer(refusal)
    rig.pause()
    assert [batch.sessions for batch in rig.batches] == [[(8, 1)], [(7, 1)]]


@pytest.mark.parametrize(
    ("is_typed", "outcome"),
    [(False, rejection(SESSION_UNKNOWN)), (True, ApplyResult(1, Outcome.APPLIED, SESSION_UNKNOWN))],
)
def test_a_machines_answer_that_only_reads_like_a_refusal_is_not_repeated(rig, is_typed, outcome):
    call = rig.add("a", is_typed=is_typed)
    rig.answer(outcome)
    assert call.outcome == outcome


@pytest.mark.parametrize(("refusal", "reason"), [(EXPIRED, "expired"), (PASSED, "is used by")])
def test_a_command_that_may_have_run_never_moves_to_another_session(rig, refusal, reason):
    call = rig.add("a")
    rig.answer(in_doubt())
    rig.pause()
    rig.answer(refusal)
    assert call.error == ("DEADLINE_EXCEEDED", "in doubt")
    assert f"session 1 {reason}" in str(call.outcome)


def test_a_command_whose_result_is_gone_is_not_repeated_and_its_session_goes_on(rig):
    call = rig.add("a")
    rig.answer(rejection(RESULT_LOST, Refusal))
    assert isinstance(call.outcome, ResultLostError)

    rig.add("b")
    assert rig.batches[1].sessions == [(1, 2)]


def test_the_earlier_commands_of_a_series_get_the_sessions_that_expire_later(rig):
    rig.add_series("ab")
    assert rig.batches[0].sessions == [(2, 1), (1, 1)]

    rig.answer(result("a"), not_run("PERMISSION_DENIED"))  # so session 2 was used last
    rig.add_series("cd")
    assert rig.batches[1].sessions == [(2, 2), (1, 2)]

    rig.succeed()  # and now session 1
    rig.add_series("ef")
    assert rig.batches[2].sessions == [(1, 3), (2, 3)]


def test_the_commands_of_a_series_that_may_have_run_keep_their_sessions(rig):
    a, _ = rig.add_series("ab")
    rig.answer(in_doubt(), in_doubt())
    rig.queue.session_ids.pop(2)  # a sort would now put this session last
    a.series.size = 2
    rig.pause()
    assert [batch.sessions for batch in rig.batches] == [[(2, 1), (1, 1)]] * 2


def test_a_series_uses_no_session_that_may_expire_soon(rig):
    keep_sessions(rig, 7)
    rig.wait(1000)
    keep_sessions(rig, 8)
    rig.wait(1000)
    rig.add_series("ab")
    assert rig.batches[0].sessions == [(1, 1), (8, 1)]
    assert rig.queue.session_ids.keys() == {1, 8}
