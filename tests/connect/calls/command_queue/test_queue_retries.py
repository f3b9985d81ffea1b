"""When the queue sends a command again, and what its caller hears otherwise."""

import pytest
from connect.calls.command_queue.scripted import TIMEOUT_S, in_doubt, not_run, rejection, result

from dengine_sm import DeployPending, IdempotencyKeyReused
from dengine_sm._connect.calls.command_queue import FIRST_PAUSE_S
from dengine_sm._connect.calls.errors import TEMPORARY
from dengine_sm.application.failures import answer_of
from dengine_sm.errors import ProposalOutcomeUnknown

AWAITS_DEPLOY = rejection(answer_of(DeployPending("not yet"), None))
PURGED = rejection(answer_of(IdempotencyKeyReused("a purge has erased the answer"), None))


@pytest.mark.parametrize("code", TEMPORARY)
def test_a_command_that_has_not_run_is_sent_again_after_a_temporary_error(start, code):
    rig = start("here")
    a, b = rig.add_all("ab")
    rig.answer(not_run(code), result("b"))
    assert not a.may_have_run

    rig.pause()
    rig.succeed()
    assert rig.sent == ["a b", "a"]
    assert [a.outcome, b.outcome] == [result("a"), result("b")]


@pytest.mark.parametrize(
    "error", [not_run("PERMISSION_DENIED"), not_run(is_lasting=True), OSError("cannot start")]
)
def test_an_error_that_no_retry_can_help_reaches_the_caller_at_once(rig, error):
    call = rig.add("a")
    rig.answer(error)
    rig.pause()
    assert call.outcome is error
    assert rig.sent == ["a"]


def test_an_invalid_command_raises_a_type_error(rig):
    call = rig.add("a")
    rig.answer(not_run("INVALID_ARGUMENT"))
    assert isinstance(call.outcome, TypeError)


def test_an_error_before_the_batch_is_sent_reaches_each_of_its_callers(rig):
    error = OSError("cannot start")
    rig.sender.route_errors.append(error)
    a, b = rig.add_all("ab")
    assert a.outcome is b.outcome is error
    assert rig.sent == []


@pytest.mark.parametrize("error", [in_doubt(), in_doubt("UNKNOWN"), ProposalOutcomeUnknown("lost")])
def test_a_command_that_may_have_run_is_repeated_with_its_session_and_number(rig, error):
    call = rig.add("a")
    rig.answer(error)
    rig.pause()
    rig.succeed()
    assert [batch.sessions for batch in rig.batches] == [[(1, 1)], [(1, 1)]]
    assert call.outcome == result("a")


def test_a_command_that_may_have_run_is_repeated_under_its_key(rig):
    rig.add("a", has_key=True)
    rig.answer(in_doubt())
    rig.pause()
    assert [batch.sessions for batch in rig.batches] == [[None], [None]]


def test_a_command_that_may_have_run_without_a_session_or_a_key_is_not_repeated(start):
    rig = start("here")
    call = rig.add("a")
    rig.answer(in_doubt())
    rig.pause()
    assert rig.sent == ["a"]
    assert call.error == ("UNAVAILABLE", "in doubt")


@pytest.mark.parametrize("error", [not_run(), OSError("cannot start")])
def test_a_command_stays_in_doubt_although_its_retry_has_not_run(rig, error):
    call = rig.add("a")
    rig.answer(in_doubt())
    rig.pause()
    rig.answer(error)
    rig.pause()
    rig.answer(not_run(is_lasting=True))
    assert [batch.sessions for batch in rig.batches] == [[(1, 1)]] * 3
    assert call.error == ("UNAVAILABLE", "in doubt")
    assert call.outcome.is_lasting


def test_a_lasting_loss_of_the_outcome_ends_the_retries(rig):
    error = ProposalOutcomeUnknown("lost")
    error.is_lasting = True
    call = rig.add("a")
    rig.answer(error)
    assert call.error == ("UNAVAILABLE", "in doubt")
    assert call.outcome.is_lasting


def test_a_command_with_a_key_is_not_repeated_after_an_error_that_is_not_temporary(rig):
    call = rig.add("a", has_key=True)
    rig.answer(in_doubt("UNKNOWN"))
    assert call.error == ("UNKNOWN", "in doubt")


@pytest.mark.parametrize(
    ("error", "heard"),
    [(not_run(), ("UNAVAILABLE", "not run")), (in_doubt(), ("DEADLINE_EXCEEDED", "in doubt"))],
)
def test_the_retries_end_with_the_time_limit(rig, error, heard):
    call = rig.add("a")
    rig.wait(TIMEOUT_S)
    rig.answer(error)
    assert call.error == heard
    assert "no result within 10 s" in str(call.outcome)


def test_the_pause_before_a_retry_doubles(rig):
    rig.add("a")
    for attempts, pause_s in enumerate([FIRST_PAUSE_S, 2 * FIRST_PAUSE_S, 4 * FIRST_PAUSE_S], 1):
        rig.answer(not_run())
        rig.wait(0.9 * pause_s)
        assert len(rig.sent) == attempts
        rig.wait(0.2 * pause_s)
        assert len(rig.sent) == attempts + 1


def test_the_pause_ends_with_the_time_limit(rig):
    rig.add("a")
    rig.wait(TIMEOUT_S - FIRST_PAUSE_S / 4)
    rig.answer(not_run())
    rig.wait(FIRST_PAUSE_S / 2)
    assert rig.sent == ["a", "a"]


def test_the_pause_ends_when_there_is_a_new_primary_worker(rig):
    rig.add("a")
    rig.answer(not_run())
    rig.sender.worker.changed.set()
    rig.settle()
    assert rig.sent == ["a", "a"]


def test_an_abandoned_call_is_not_repeated(rig):
    a, b, _ = rig.add_all("abc")
    rig.queue.abandon(a)
    rig.answer(not_run(), not_run(), not_run())
    rig.queue.abandon(b)
    rig.pause()
    assert rig.sent == ["a b c", "c"]


def test_a_command_that_awaits_a_deploy_has_not_run_and_is_repeated_with_a_new_number(rig):
    call = rig.add("a", is_typed=True)
    rig.answer(AWAITS_DEPLOY)
    assert not call.may_have_run

    rig.pause()
    assert [batch.sessions for batch in rig.batches] == [[(1, 1)], [(1, 2)]]


def test_the_caller_gets_the_rejection_if_a_further_wait_for_the_deploy_could_time_out(rig):
    call = rig.add("a", is_typed=True)
    rig.wait(TIMEOUT_S - 1 - FIRST_PAUSE_S / 2)
    rig.answer(AWAITS_DEPLOY)
    assert call.outcome == AWAITS_DEPLOY


@pytest.mark.parametrize("outcome", [not_run(), AWAITS_DEPLOY])
def test_a_closing_connection_repeats_no_command_that_has_not_run(rig, outcome):
    call = rig.add("a", is_typed=True)
    rig.queue.is_closing = True
    rig.answer(outcome)
    assert call.error == ("CLOSED", "not run")


def test_a_retry_whose_answer_was_purged_stays_in_doubt(rig):
    call = rig.add("a", is_typed=True, has_key=True)
    rig.answer(in_doubt())
    rig.pause()
    rig.answer(PURGED)
    assert call.error == ("UNKNOWN", "in doubt")


@pytest.mark.parametrize("outcome", [PURGED, rejection(b"sold out")])
def test_a_rejection_of_the_first_attempt_reaches_the_caller(rig, outcome):
    call = rig.add("a", is_typed=True, has_key=True)
    rig.answer(outcome)
    assert call.outcome == outcome


@pytest.mark.parametrize(
    ("is_typed", "outcome"),
    [(False, PURGED), (False, AWAITS_DEPLOY), (True, rejection(b"sold out"))],
)
def test_a_rejection_of_a_retry_that_is_the_machines_own_reaches_the_caller(rig, is_typed, outcome):
    call = rig.add("a", is_typed=is_typed)
    rig.answer(in_doubt())
    rig.pause()
    rig.answer(outcome)
    assert call.outcome == outcome
