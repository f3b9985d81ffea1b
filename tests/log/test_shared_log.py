"""How a shared log turns records into entries; the plugins test it on real stores."""

from __future__ import annotations

import random

from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.log._records import Position, RecordDecoder, pack_commands, pack_mark
from dengine_sm.log.contract import Committed, SnapshotMark
from dengine_sm.log.store import Record


def test_entries_are_the_same_from_every_position() -> None:
    rng = random.Random(7)
    records = []
    for sequence in range(1, 200):
        # Clocks of different nodes: they differ, and jump.
        times = rng.randrange(1000) + sequence, rng.randrange(100) + sequence
        commands = [b"%d/%d" % (sequence, at) for at in range(rng.randrange(4))]
        data, stored_ms = pack_commands(0, times, commands), rng.randrange(300) + sequence
        records.append(Record(sequence, sequence, "log", data, stored_ms))

    def count_from(start: Position, first_index: int) -> tuple[list[object], list[Position]]:
        clock = LogClock(ManualClock(0))
        counting = RecordDecoder(start, first_index, 5, "node", clock, {})
        entries: list[object] = []
        positions = []
        for record in records[start.sequence :]:
            for item in counting.read([record]):
                assert isinstance(item, Committed)
                entries += item.entries
            positions.append(counting.position)
        return entries, positions

    whole, positions = count_from(Position(), 1)

    assert [entry.index for entry in whole] == list(range(1, len(whole) + 1))
    times = [(entry.time_ms, entry.elapsed_ms) for entry in whole]
    assert times == sorted(times) and len(set(times)) > 10
    for position in positions:
        first_index = rng.randint(position.index + 1, len(whole) + 1)
        assert count_from(position, first_index)[0] == whole[first_index - 1 :]


def test_a_mark_counts_only_if_its_node_had_read_the_last_one() -> None:
    command = "log", pack_commands(0, (0, 0), [b"x"])
    marks = [pack_mark(1), pack_mark(1), pack_mark(2), pack_mark(5), b""]  # 6286cdb's are empty
    stored = [one for mark in marks for one in (command, ("mark", mark))]
    records = [Record(at, at, *one, 0) for at, one in enumerate(stored, 1)]

    def marked_after(start: Position) -> list[int]:
        counting = RecordDecoder(start, start.index + 1, 5, "node", LogClock(ManualClock(0)), {})
        items = counting.read(records[start.sequence :])
        return [one.index for one in items if isinstance(one, SnapshotMark)]

    assert marked_after(Position()) == [1, 3, 5]
    assert marked_after(Position(2, 1)) == [3, 5]
