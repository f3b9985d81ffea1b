"""What each attempt of a series sends, and how its outcomes end, repeat or stop the series."""

from types import SimpleNamespace

import pytest
from connect.calls.scripted_dispatcher import PlainCall, applied

from dengine_sm import ApplyResult, ClientError, DeployPending, Outcome
from dengine_sm._base.codec import encode
from dengine_sm._connect.calls import series as series_module
from dengine_sm._connect.calls.pace import GROWTH
from dengine_sm._connect.calls.series import Series
from dengine_sm.errors import ResultLostError
from dengine_sm.log.contract import MAX_BATCH_COMMANDS

ROOM = 1 << 20
DONE = applied(b"done")
REFUSED = ClientError("no room", code="UNAVAILABLE")
LOST = ClientError("no answer", code="UNAVAILABLE", outcome_known=False)


def rejection(kind, message, origin=b""):
    return ApplyResult(1, Outcome.REJECTED, encode([kind, {"message": message}]) + origin)


SOLD_OUT = rejection("Rejected", "sold out")
NOT_DEPLOYED = rejection("Rejected", "no command 'add' of version 2: 1 is in force")
AWAITS_DEPLOY = rejection("DeployPending", "not yet", encode([DeployPending.__module__]))


class TypedCall(PlainCall):
    is_typed = True


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=100.0)
    monkeypatch.setattr(series_module, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def series_of(count, call_class=PlainCall, timeout_s=40):
    """Return a series whose next attempt may take all its calls, and those calls."""
    calls = [call_class(b"four") for _ in range(count)]
    series = Series(timeout_s)
    series.waiting += calls
    series.size = count
    return series, calls


def sent_series(count, call_class=PlainCall):
    series, calls = series_of(count, call_class)
    for call in series.take(ROOM, ROOM):
        call.may_have_run = True
    return series, calls


def note_repeat(series, call, outcome):
    call.may_have_run = outcome is LOST
    series.note(call, outcome, None)


@pytest.mark.parametrize(
    ("size", "room", "room_bytes", "count"),
    [(9, 9, 99, 5), (2, 9, 99, 2), (9, 3, 99, 3), (9, 9, 8, 3), (9, 9, 7, 2), (9, 9, -1, 1)],
)
def test_an_attempt_takes_the_first_call_and_as_many_more_as_fit(size, room, room_bytes, count):
    series, calls = series_of(5)
    series.size = size

    assert series.take(room, room_bytes) == calls[:count]
    assert [*series.waiting] == calls[count:]


def test_a_small_call_does_not_overtake_one_that_does_not_fit():
    series, calls = series_of(3)
    calls[1].command = bytes(100)

    assert series.take(ROOM, 99) == calls[:1]


def test_calls_in_doubt_share_no_attempt_with_new_calls():
    series, calls = series_of(4)
    for call in calls[:2]:
        call.may_have_run = True

    assert series.take(ROOM, ROOM) == calls[:2]
    assert series.take(ROOM, ROOM) == calls[2:]


def test_an_attempt_lasts_until_each_of_its_calls_has_an_outcome():
    series, calls = sent_series(2)

    series.note(calls[0], DONE, DONE)
    assert series.is_being_sent

    note_repeat(series, calls[1], REFUSED)
    assert not series.is_being_sent


@pytest.mark.parametrize(
    ("call_class", "final", "stops"),
    [
        (PlainCall, DONE, False),
        (PlainCall, ResultLostError("applied once"), False),
        (PlainCall, TypeError("wrong argument"), False),
        (PlainCall, REFUSED, True),
        (PlainCall, LOST, True),
        (PlainCall, NOT_DEPLOYED, False),
        (PlainCall, AWAITS_DEPLOY, False),
        (TypedCall, applied(NOT_DEPLOYED.value), False),
        (TypedCall, SOLD_OUT, False),
        (TypedCall, NOT_DEPLOYED, True),
        (TypedCall, AWAITS_DEPLOY, True),
    ],
)
def test_only_a_call_that_the_machine_could_not_answer_stops_the_series(call_class, final, stops):
    series, calls = series_of(2, call_class)
    series.take(1, ROOM)

    series.note(calls[0], final, final)
    is_retry = series.end_attempt()

    assert [*series.ended] == [(calls[0], final)]
    assert not is_retry
    assert series.is_stopped == stops
    assert series.is_under_way != stops


def test_the_first_refusal_is_the_one_that_has_stopped_the_series():
    series, calls = sent_series(3, TypedCall)

    for call, final in zip(calls, [SOLD_OUT, NOT_DEPLOYED, AWAITS_DEPLOY], strict=True):
        series.note(call, final, final)

    assert series.stopped_by is calls[1]


@pytest.mark.parametrize("failures", [[REFUSED, REFUSED], [LOST, LOST], [LOST, REFUSED]])
def test_failed_calls_are_repeated_in_order_before_the_later_ones(failures):
    series, calls = series_of(4)
    series.take(3, ROOM)

    series.note(calls[0], DONE, DONE)
    note_repeat(series, calls[1], failures[0])
    note_repeat(series, calls[2], failures[1])

    assert series.end_attempt()
    assert [*series.waiting] == calls[1:]
    assert [*series.ended] == [(calls[0], DONE)]
    assert (series.is_under_way, series.size) == (True, 1)


@pytest.mark.parametrize(
    ("call_class", "outcome", "cause"),
    [
        (PlainCall, REFUSED, "no room"),
        (PlainCall, LOST, "no answer"),
        (PlainCall, AWAITS_DEPLOY, "its session was closed"),
        (TypedCall, REFUSED, "no room"),
        (TypedCall, SOLD_OUT, "its session was closed"),
    ],
)
def test_a_call_that_a_later_one_has_overtaken_ends_and_stops_the_series(
    call_class, outcome, cause
):
    series, calls = sent_series(3, call_class)

    note_repeat(series, calls[0], outcome)
    series.note(calls[1], DONE, DONE)
    series.note(calls[2], DONE, DONE)

    assert [call for call, _ in series.ended] == calls
    _, error = series.ended[0]
    assert (error.code, error.outcome_known) == ("ABORTED", outcome is not LOST)
    assert str(error).startswith(f"{cause}; a retry would have put the command behind a later one")
    assert series.is_stopped
    assert not series.end_attempt()
    assert not series.waiting


def test_a_refused_call_is_not_repeated_if_a_later_one_is_in_doubt():
    series, calls = sent_series(2)

    note_repeat(series, calls[0], REFUSED)
    note_repeat(series, calls[1], LOST)

    [(call, error)] = series.ended
    assert call is calls[0]
    assert (error.code, error.outcome_known) == ("ABORTED", True)


def test_an_overtaken_call_that_awaits_a_deploy_ends_with_that_rejection():
    series, calls = sent_series(2, TypedCall)

    note_repeat(series, calls[0], AWAITS_DEPLOY)
    series.note(calls[1], DONE, DONE)

    assert [*series.ended] == [(calls[0], AWAITS_DEPLOY), (calls[1], DONE)]
    assert not series.is_stopped


def test_a_call_holds_back_the_outcome_of_its_task_until_it_has_ended():
    series, calls = sent_series(3)
    sending = set(calls)
    for call in calls:
        call.sending = sending

    note_repeat(series, calls[0], REFUSED)
    assert sending == set(calls)

    series.note(calls[1], DONE, DONE)
    assert sending == {calls[2]}


def test_only_a_call_that_has_ended_restarts_the_time_limit(clock):
    series, calls = sent_series(2)

    series.note(calls[0], DONE, DONE)
    assert series.note_progress()
    assert series.progress_s == 100

    clock.now_s += 5
    note_repeat(series, calls[1], REFUSED)
    assert not series.note_progress()

    series.is_stopped = True
    assert series.note_progress()
    assert series.progress_s == 100


@pytest.mark.parametrize(
    ("timeout_s", "durations_s", "sizes"),
    [
        (40, [0, 0, 0], [GROWTH, GROWTH**2, MAX_BATCH_COMMANDS]),
        (40, [1, 1, 8], [4, 16, 8]),
        (8, [1, 1, 64], [2, 4, 1]),
    ],
    ids=["quick", "slow link", "short timeout"],
)
def test_the_size_of_an_attempt_follows_the_speed_of_the_previous_one(
    clock, timeout_s, durations_s, sizes
):
    series, _ = series_of(300, timeout_s=timeout_s)
    series.size = 1

    for duration_s, size in zip(durations_s, sizes, strict=True):
        series.take(ROOM, ROOM)
        clock.now_s += duration_s
        series.end_attempt()

        assert series.size == size
