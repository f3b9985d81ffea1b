"""What a node notes when it reads the `state` records of a shared log."""

import pytest

from dengine_sm._base.codec import encode
from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.log._records import (
    Activity,
    Duty,
    Position,
    RecordDecoder,
    pack_awaits,
    pack_duty,
    pack_state,
)
from dengine_sm.log.store import Record

MARK_INDEX = 7
SERVES = Duty("shop/1", Activity.SERVES)
SAVES = Duty("shop/1", Activity.SAVES)


@pytest.fixture
def decoder():
    """The decoder of a node that starts at a snapshot mark."""
    start = Position(sequence=1, index=MARK_INDEX)
    return RecordDecoder(start, MARK_INDEX + 1, 5, "own", LogClock(ManualClock(0)), {})


def read_states(decoder, *states):
    for data in states:
        position = decoder.position.sequence + 1
        decoder.read([Record(position, position, "state", data, 0)])


def test_a_host_reports_a_difference_without_changing_its_duty(decoder):
    read_states(decoder, pack_duty("a", SERVES), pack_duty("a", SERVES, "at entry 9"))

    assert decoder.difference_among(["a"]) == "at entry 9"


def test_only_a_changed_duty_moves_a_host_to_the_end(decoder):
    read_states(decoder, pack_duty("a", SERVES), pack_duty("b", SAVES), pack_duty("a", SAVES))
    assert [*decoder.duties] == ["b", "a"]

    read_states(decoder, pack_duty("b", SAVES))
    assert [*decoder.duties] == ["b", "a"]


def test_an_offer_of_release_0_16_says_that_its_node_awaits_the_snapshot(decoder):
    read_states(decoder, pack_awaits("a", MARK_INDEX), encode(["b", "offers", MARK_INDEX]))

    assert decoder.marks[MARK_INDEX].awaited_by == {"a", "b"}


@pytest.mark.parametrize("checksum", [bytes(32), bytes(32) + b"shop/1"], ids=["plain", "format"])
def test_the_first_node_with_a_checksum_uploads_the_snapshot(decoder, checksum):
    read_states(decoder, *(pack_state(node, MARK_INDEX, checksum) for node in ("a", "own")))

    mark = decoder.marks[MARK_INDEX]
    assert mark.uploader == "a"
    assert mark.checksum == checksum
    assert mark.told == {"a": checksum, "own": checksum}
