"""A retry of a record on etcd has later times, and differs in nothing else."""

import pytest

from dengine_sm._base.option_names import NotedOptions
from dengine_sm.log._option_notes import pack_trailer
from dengine_sm.log._records import SEAL, delayed_record, pack_commands
from dengine_sm.log._version_entries import VersionEntry
from dengine_sm.log.store import Record

BATCHES = {
    "commands": ([b"pay", b""], []),
    "envelopes": ([b"pay", bytes(16) + b"pay"], [1]),
    "names of options": ([b"pay"], [], pack_trailer(NotedOptions("points", frozenset({"rate"})))),
    "a version entry": ([VersionEntry(b"pay")], []),
}


def sent_at(elapsed_ms, batch="commands"):
    """Return the record that a node sends at an elapsed time; its wall clock is far ahead."""
    wall_ms = 1_700_000_000_000 + elapsed_ms
    return Record(0, 7, "log", pack_commands(7, (wall_ms, elapsed_ms), *BATCHES[batch]), wall_ms)


@pytest.mark.parametrize("batch", BATCHES)
def test_a_retry_is_the_record_that_would_have_been_sent_later(batch):
    assert delayed_record(sent_at(1000, batch), 300) == sent_at(1300, batch)


@pytest.mark.parametrize(
    ("ahead_ms", "moved_ms"), [(-5000, 300), (100, 200), (300, 0), (63_000, 0)]
)
def test_the_time_of_entries_does_not_move_past_the_writers_clock(ahead_ms, moved_ms):
    wall_ms = 1_700_000_000_000
    record = Record(0, 7, "log", pack_commands(7, (wall_ms + ahead_ms, 1000), [b"pay"]), wall_ms)

    delayed = delayed_record(record, 300)

    assert delayed.data == pack_commands(7, (wall_ms + ahead_ms + moved_ms, 1300), [b"pay"])
    assert delayed.stored_ms == wall_ms + 300


@pytest.mark.parametrize("longest_ms", [23, 2**8 - 1, 2**16 - 1, 2**32 - 1])
def test_a_record_keeps_all_its_times_if_its_size_would_change(longest_ms):
    record = sent_at(longest_ms - 1)

    assert delayed_record(record, 1) == sent_at(longest_ms)
    assert delayed_record(record, 2) == record


@pytest.mark.parametrize(
    ("kind", "data"), [("log", b""), ("log", b"hello, world"), ("log", SEAL), ("state", b"DSM2")]
)
def test_a_record_without_commands_stays_as_it_is(kind, data):
    record = Record(0, 7, kind, data, 5000)

    assert delayed_record(record, 300) == record
