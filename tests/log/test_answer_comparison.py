"""Checksums of answers are compared whatever the chunks, and only where a state has all of them."""

import zlib
from random import Random

import pytest

from dengine_sm import ApplyResult, Outcome
from dengine_sm.log import _answer_comparison
from dengine_sm.log._answer_comparison import AnswerComparison, Told, checksums_of
from dengine_sm.log._records import pack_answers

EMPTY, REJECTION = object(), object()


class State:
    def __init__(self, has_values=True):
        self.verdicts = []
        self.comparison = AnswerComparison(has_values, lambda *one: self.verdicts.append(one))

    def apply(self, first, answers):
        results = [
            ApplyResult(0, Outcome.REJECTED, b"%d" % id(self))
            if one is REJECTION
            else ApplyResult(0, Outcome.APPLIED, b"%d" % id(self) if one is EMPTY else one)
            for one in answers
        ]
        commands = [b"" if one is EMPTY else b"command" for one in answers]
        self.comparison.add(first, commands, checksums_of(results))
        return self

    def told(self, after=0, cuts=()):
        return self.comparison.to_tell("a", after, cuts)

    def agrees(self, other):
        for told in other.told():
            self.comparison.hear(told)
        return [is_equal for _, is_equal in self.verdicts]


def test_the_stored_form():
    told = State().apply(7, [EMPTY, b"12", REJECTION, None, EMPTY]).told()
    words = [zlib.crc32(b"12"), 1, 2, 3]
    checksum = zlib.crc32(b"".join(one.to_bytes(4, "little") for one in words))
    data = b"\x83aaianswers/1\x81\x84\x08\x0b\x1a" + checksum.to_bytes(4, "big") + b"\xf5"

    assert pack_answers(told) == data
    assert told == [Told(8, 11, checksum, True, "a")]


@pytest.mark.parametrize("seed", range(20))
def test_one_changed_answer_is_found_in_any_chunks_and_order(seed):
    rng, kinds = Random(seed), [b"a", b"b", b"", None, REJECTION]
    answers = rng.choices(kinds, k=30)
    told = State().apply(1, answers).told(cuts=rng.sample(range(30), 5))
    at = rng.randrange(30)
    answers[at] = rng.choice([one for one in kinds if one is not answers[at]])
    state, applied, unheard = State(), 0, [*told]

    while unheard or applied < 30:
        if unheard and rng.random() < 0.5:
            state.comparison.hear(unheard.pop(rng.randrange(len(unheard))))
        elif chunk := answers[applied : applied + rng.randint(1, 7)]:
            state.apply(applied + 1, chunk)
            applied += len(chunk)

    assert sorted(state.verdicts) == [(one, not one.first <= at + 1 <= one.last) for one in told]


def test_a_range_ends_at_each_cut_and_begins_with_a_command():
    state = State().apply(1, [b"a", EMPTY, EMPTY, b"b", b"c", EMPTY])

    assert [one[:2] for one in state.told(cuts=[0, 1, 2, 4, 9])] == [(1, 1), (4, 4), (5, 6)]
    assert state.told(after=5) == []


def test_a_state_compares_nothing_from_before_its_snapshot():
    state = State().apply(1, [b"wrong"]).apply(3, [b"c"])

    assert state.agrees(State().apply(1, [b"a", b"b", b"c"])) == []
    assert state.agrees(State().apply(3, [b"c"])) == [True]


def test_a_machine_with_an_answer_limit_compares_its_outcomes():
    def limited(*answers):
        return State(has_values=False).apply(1, answers)

    assert limited(b"a", None).agrees(limited(None, b"b")) == [True]
    assert limited(b"a", None).agrees(limited(None, REJECTION)) == [False]
    assert limited(b"a").agrees(State().apply(1, [b"a"])) == []


def test_only_the_latest_answers_stay_in_memory(monkeypatch):
    monkeypatch.setattr(_answer_comparison, "_KEPT", 10)
    state = State()
    for index in range(1, 101):
        state.apply(index, [b"%d" % index])

    [told] = state.told()

    assert (80 <= told.first <= 91, told.last) == (True, 100)
    assert state.agrees(State().apply(91, [b"%d" % one for one in range(91, 101)])) == [True]
