"""A pass over all rows works by block, with the checks and the bytes of a pass by row."""

from contextlib import closing
from random import Random

import pytest
from support.nodes import ENGINES, source_of

from dengine_sm import Entry
from dengine_sm.errors import CorruptionError
from dengine_sm.kv import Compact, Delete, Put, _history, encode_command
from dengine_sm.kv._all_rows import complete_rows
from dengine_sm.kv._history import HistoryRow, records_since
from dengine_sm.kv._state import AFTER_HISTORY, HISTORY, State
from dengine_sm.plugins._loader.source import snapshot_into
from dengine_sm.storage import _rows, _store
from dengine_sm.storage._rows import STATE, blocks_of, in_order, rows_of


def random_command(random):
    key = b"%02d" % random.randrange(40)
    match random.randrange(20):
        case 0:
            return Compact(random.randrange(1, 60))
        case 1 | 2:
            return Delete(key, b"%02d" % random.randrange(40))
    return Put(key, bytes(random.choice([0, 5, 200])))


async def apply(machine, commands, random):
    entries = [
        Entry(index, term=1, time_ms=0, elapsed_ms=0, data=encode_command(command))
        for index, command in enumerate(commands, 1)
    ]
    while entries:
        length = random.choice([1, 3, 30])
        await machine.apply_chunk(entries[:length])
        del entries[:length]


@pytest.fixture
def started(tmp_path):
    def started(backend):
        (directory := tmp_path / f"machine-{len(machines)}").mkdir()
        machines.append(machine := source_of(backend).create(directory))
        machine.start()
        return machine

    machines = []
    yield started
    for machine in machines:
        machine.stop()


def history_by_record(view):
    state = State.unpack(view.get(STATE))
    history = HistoryRow()
    for record in records_since(view, state, state.compacted):
        if history.add(*record):
            yield history.take_row()
    if history.revisions:
        yield history.take_row()


@pytest.mark.parametrize("seed", range(12))
async def test_the_history_is_regrouped_as_record_by_record(started, monkeypatch, seed):
    random = Random(seed)
    machine = started("memory")
    await apply(machine, [random_command(random) for _ in range(150)], random)
    monkeypatch.setattr(_history, "_HISTORY_ROW_RECORDS", random.choice([1, 2, 7, 1024]))
    monkeypatch.setattr(_history, "HISTORY_ROW_BYTES", random.choice([1, 39, 500, 1 << 20]))

    with closing(machine.storage_engine.view()) as view:
        observed = [row for row in rows_of(complete_rows(view)) if row[0].startswith(HISTORY)]

        assert [*history_by_record(view)] == observed
    assert observed[-1][0] < AFTER_HISTORY


def test_a_block_ends_with_the_row_that_reaches_a_limit(monkeypatch):
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 3)
    monkeypatch.setattr(_rows, "_BLOCK_BYTES", 10)
    rows = [(b"k", bytes(size)) for size in (0, 0, 0, 4, 4, 4, 3, 0, 50, 0)]

    assert [len(keys) for keys, _ in blocks_of(rows)] == [3, 2, 3, 1, 1]


@pytest.mark.parametrize("keys", [b"abbd", b"acbd", b"abdc", b"aacd"])
def test_rows_out_of_order_are_refused_within_and_between_blocks(monkeypatch, keys):
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 2)
    rows = [(bytes([key]), b"") for key in keys]

    with pytest.raises(CorruptionError, match="is out of order"):
        [*in_order(blocks_of(rows))]


@pytest.mark.parametrize("backend", sorted({*ENGINES} - {"file"}))
@pytest.mark.parametrize(("cache_bytes", "is_cached"), [(1 << 20, True), (20_000, False)])
async def test_an_install_fills_the_cache_only_if_the_snapshot_fits(
    tmp_path, started, monkeypatch, backend, cache_bytes, is_cached
):
    values = {b"%03d" % number: b"%200d" % number for number in range(100)}
    writer = started("memory")
    await apply(writer, [Put(*row) for row in values.items()], Random(0))
    (directory := tmp_path / "snapshot").mkdir()
    metadata = await snapshot_into(directory, writer)
    monkeypatch.setattr(_store, "_RECENT_BYTES", cache_bytes)
    machine = started(backend)

    await machine.apply_snapshot_from_file(metadata, directory)

    cache = machine._storage.store._recent
    assert (any(cache.generations), cache.is_complete) == (is_cached, is_cached)
    assert {key: machine.get(key) for key in values} == values

    put = Entry(101, term=1, time_ms=0, elapsed_ms=0, data=encode_command(Put(b"000", b"new")))
    await machine.apply_chunk([put])

    assert (machine.get(b"000"), machine.len()) == (b"new", len(values))
    assert any(cache.generations)
