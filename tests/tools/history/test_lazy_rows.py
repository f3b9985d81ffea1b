"""`LazyRows` behaves like a dict, whenever its blocks are loaded and its rows leave the memory."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from random import Random

import pytest

from dengine_sm._tools.application import lazy_rows
from dengine_sm._tools.application.lazy_rows import LazyRows
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.storage import _rows
from dengine_sm.storage._snapshot_file import SnapshotBlocks, write_rows


@pytest.mark.parametrize("memory_bytes", [0, 3000, 1 << 30])
def test_reads_equal_those_of_a_dict(tmp_path, monkeypatch, memory_bytes):
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 4)
    monkeypatch.setattr(lazy_rows, "_MEMORY_BYTES", memory_bytes)
    keys = [b"%03d" % number for number in range(400)]
    model = OwnRows(dict.fromkeys(keys[5:-5:2], b"stored"))
    write_rows(tmp_path, model.items())
    random = Random(1)

    with (
        closing(sqlite3.connect(":memory:")) as database,
        closing(SnapshotBlocks(tmp_path)) as blocks,
    ):
        rows = LazyRows(database, blocks)
        for step in range(200):
            changes = {key: random.choice([None, b"%d" % step]) for key in random.sample(keys, 3)}
            rows.write(changes)
            model.write(changes)

            key = random.choice(keys)
            assert model.get(key) == rows.get(key)
            if step % 40 == 39:
                stop = b"%03d" % (int(key) + 20)
                assert [*model.scan(key, stop)] == [*rows.scan(key, stop)]

        assert [*map(model.get, keys)] == [*map(rows.get, keys)]
        assert [*model.scan(b"", None)] == [*rows.scan(b"", None)]
