"""Before Python 3.13, `use_rocksdict` selects the other binding, and either opens both's states."""

from __future__ import annotations

import random
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest
from dengine_sm_rocksdb import Compression, RocksDBEngine, RocksDBOptions
from support.polling import until

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.errors import ConfigError
from dengine_sm.kv import Put, encode_command

KEYS = [b"%04d" % number for number in range(2000)]


@pytest.fixture
def both_bindings():
    pytest.importorskip("dengine_sm_rocksdb.on_python_rocksdb", exc_type=ImportError)
    pytest.importorskip("dengine_sm_rocksdb.on_rocksdict", exc_type=ImportError)


@pytest.fixture
def without_rocksdict(monkeypatch):
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    monkeypatch.delitem(sys.modules, "dengine_sm_rocksdb.on_rocksdict", raising=False)


def builder(directory: Path, **options) -> NodeBuilder:
    section = StateMachineSection("rocksdb", options)
    return NodeBuilder(NodeConfig(NodeSection(data_dir=directory), state_machine=section))


def opened(directory: Path, **options) -> closing[RocksDBEngine]:
    engine = RocksDBEngine(directory, RocksDBOptions(**options))
    engine.open()
    return closing(engine)


def was_opened_by_rocksdict(directory: Path) -> bool:
    return "rocksdb_version=6." not in max(directory.glob("OPTIONS-*")).read_text()


def change(engine: RocksDBEngine, rows: dict, rng: random.Random) -> None:
    """Put and delete rows, and write them to a table file."""
    for key in rng.sample(KEYS, 500):
        rows[key] = rng.randbytes(10) * 10 if rng.random() < 0.8 else None
        engine.write({key: rows[key]})
    engine.flush()


def compact(engine: RocksDBEngine, directory: Path) -> None:
    """Replace all table files."""
    before = {*directory.glob("*.sst")}
    engine._database._database.compact_range(None, None)
    until(lambda: before.isdisjoint(directory.glob("*.sst")))


def assert_has(engine: RocksDBEngine, rows: dict) -> None:
    present = sorted(row for row in rows.items() if row[1] is not None)
    assert engine.get_many(KEYS) == [*map(rows.get, KEYS)]
    with closing(engine.view()) as view:
        assert [*view.scan(b"", b"z")] == present


@pytest.mark.usefixtures("both_bindings")
@pytest.mark.parametrize("begins_with_rocksdict", [False, True])
@pytest.mark.parametrize(
    ("compression", "is_killed"),
    [(Compression.SNAPPY, False), (Compression.SNAPPY, True), (Compression.ZSTD, False)],
)
def test_each_binding_opens_what_the_other_has_compacted(
    tmp_path, compression, begins_with_rocksdict, is_killed
):
    rng = random.Random(0)
    rows = {}
    directory = tmp_path / "0"
    use_rocksdict = begins_with_rocksdict

    for turn in range(1, 4):
        with opened(directory, use_rocksdict=use_rocksdict, compression=compression) as engine:
            assert was_opened_by_rocksdict(directory) == use_rocksdict
            assert_has(engine, rows)

            change(engine, rows, rng)
            change(engine, rows, rng)
            compact(engine, directory)
            change(engine, rows, rng)

            if is_killed:
                engine.write({KEYS[0]: b"only in the memtable"})
                directory = shutil.copytree(directory, tmp_path / str(turn))
        use_rocksdict = not use_rocksdict


@pytest.mark.slow
@pytest.mark.usefixtures("both_bindings")
async def test_a_node_keeps_its_state_when_the_option_changes(tmp_path):
    states = set()

    for number, use_rocksdict in enumerate([False, True, False]):
        async with builder(tmp_path, use_rocksdict=use_rocksdict).build() as node:
            assert len((await node.scan(b"")).entries) == number
            await node.propose(encode_command(Put(b"%d" % number, b"value")))

        [state] = tmp_path.glob("state-*")
        states.add(state)
        assert was_opened_by_rocksdict(state) == use_rocksdict

    assert len(states) == 1


@pytest.mark.usefixtures("without_rocksdict")
def test_the_option_is_refused_without_its_binding(tmp_path):
    with pytest.raises(ConfigError, match=r"use_rocksdict.*cannot import.*extra \[rocksdict\]"):
        builder(tmp_path / "node", use_rocksdict=True).build()

    assert not (tmp_path / "node").exists()


def test_later_pythons_keep_zstd_and_the_newest_format(tmp_path, monkeypatch):
    module = pytest.importorskip("dengine_sm_rocksdb.on_rocksdict", exc_type=ImportError)
    monkeypatch.setattr(module, "HAS_TWO_BINDINGS", False)

    with opened(tmp_path, use_rocksdict=True, compression=Compression.ZSTD):
        stored = max(tmp_path.glob("OPTIONS-*")).read_text()

    assert " compression=kZSTD\n" in stored
    assert " format_version=5\n" not in stored
