"""The rule of an overload, for calls with a time limit of 30 s, at the time 100."""

import math

import pytest

from dengine_sm._base.concurrency.overload.rule import Attempt, Overload, after_attempt

NEW = Overload(began_s=50)
LIMITING = Overload(began_s=0, size=11, quickest_s=1, first_answer_s=50, last_answer_s=90)
SHEDDING = LIMITING._replace(is_shedding=True)
RESUMED, SILENT = LIMITING._replace(first_answer_s=99), SHEDDING._replace(last_answer_s=60)
LATE, TIMED_OUT = {"is_late": True}, {"is_late": True, "is_answered": False}
OUTAGE, FAILED = TIMED_OUT | {"is_outage": True}, {"is_answered": False}

# The state; the attempt's seconds, size, answers, pending calls and flags; the room and verdict.
TABLE = {
    "a long queue without a timeout": (None, 29, 1, 1, 9000, {}, None),
    "a late answer to a lone caller": (None, 40, 1, 1, 0, LATE, None),
    "one timeout among many answers": (None, 30, 0, 500, 400, TIMED_OUT, None),
    "timeouts in an outage": (None, 30, 1, 0, 300, OUTAGE, None),
    "the first late answer": (None, 40, 1, 1, 300, LATE, (1, "limits")),
    "the first timeout": (None, 30, 0, 100, 300, TIMED_OUT, (1, "limits")),
    "the answer to an attempt from before": (NEW, 60, 900, 900, 300, LATE, (1, "limits")),
    "a quick answer only doubles the room": (NEW, 0.001, 1, 1, 300, {}, (2, "limits")),
    "no time has passed": (NEW, 0, 1, 1, 300, {}, (2, "limits")),
    "a silent node": (NEW, 30, 1, 0, 300, TIMED_OUT, (1, "limits")),
    "a third of the limit, and one call": (LIMITING, 11, 11, 11, 300, {}, (11, "limits")),
    "slower calls": (LIMITING, 27.5, 11, 11, 300, {}, (8, "limits")),
    "faster calls": (LIMITING, 5.5, 11, 11, 300, {}, (16, "limits")),
    "one call of many weighs little": (LIMITING, 27.5, 1, 11, 300, {}, (11, "limits")),
    "a distant log": (LIMITING._replace(quickest_s=20), 20, 11, 11, 300, {}, (13, "limits")),
    "a quick failure is no measure": (LIMITING, 1, 11, 0, 300, FAILED, (11, "limits")),
    "late just after a pause": (RESUMED, 1, 1, 1, 99, LATE, (11, "limits")),
    "the second late answer": (LIMITING, 11, 11, 11, 300, LATE, (11, "sheds")),
    "a timeout between answers": (LIMITING, 30, 0, 30, 300, TIMED_OUT, (11, "sheds next")),
    "the surplus lasts": (SHEDDING, 11, 11, 11, 12, {}, (11, "sheds")),
    "all calls fit": (SHEDDING, 11, 11, 11, 11, {}, None),
    "the node falls silent": (SILENT, 30, 11, 0, 99, TIMED_OUT, (6, "limits")),
    "slow calls that only wait": (SHEDDING, 20, 1, 11, 99, {"parallel": 100}, None),
    "more of them than threads": (None, 30, 0, 9, 99, TIMED_OUT | {"parallel": 99}, (1, "limits")),
    "an outage begins": (SHEDDING, 30, 11, 0, 300, OUTAGE, None),
}
VERDICTS = {(False, -math.inf): "limits", (True, -math.inf): "sheds next", (True, 90): "sheds"}


@pytest.mark.parametrize("name", TABLE)
def test_the_state_after_an_attempt(name):
    before, took_s, *counts, flags, expected = TABLE[name]

    after = after_attempt(before, Attempt(100 - took_s, 100, *counts, **flags), 30)

    assert expected == (after and (after.room, VERDICTS[after.is_shedding, after.shed_before_s]))
