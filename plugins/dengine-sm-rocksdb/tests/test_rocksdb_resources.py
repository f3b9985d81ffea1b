"""RocksDB runs with the configured options, and leaks neither memory nor files."""

from __future__ import annotations

import ctypes
import json
import random
import re
from contextlib import closing
from functools import cache
from pathlib import Path

import attrs
import pytest
from dengine_sm_rocksdb import Compression, RocksDBEngine, RocksDBOptions

from dengine_sm.kv import KeyValueOptions

pytestmark = pytest.mark.usefixtures("binding_module")

MIB = 1 << 20
FIRST = {
    "block_cache_bytes": 256 * MIB,
    "write_buffer_bytes": 8 * MIB,
    "compression": Compression.LZ4,
    "bloom_bits_per_key": 16,
}
CHANGED = {
    "block_cache_bytes": 128 * MIB,
    "write_buffer_bytes": 4 * MIB,
    "compression": Compression.NONE,
    "bloom_bits_per_key": 6,
}
FIXED = {
    "row_cache": 64 * MIB,
    "max_log_file_size": MIB,
    "keep_log_file_num": 4,
    "arena_block_size": 64 << 10,
    "manifest_preallocation_size": 64 << 10,
}
COMPRESSIONS = {"kLZ4Compression": Compression.LZ4, "kNoCompression": Compression.NONE}
ROWS = {b"%04d" % number: b"value" for number in range(2000)}


def opened(directory: Path, **options) -> closing[RocksDBEngine]:
    directory.mkdir(exist_ok=True)
    engine = RocksDBEngine(directory, RocksDBOptions(**options))
    engine.open()
    return closing(engine)


def options_in_force(directory: Path, options: dict) -> dict:
    """Start an engine, and return its options as RocksDB's own files show them."""
    with opened(directory, **options) as engine:
        engine.write(ROWS)
        engine.flush()

    stored = dict(re.findall(r"(?m)^\s*(\w+)=(.*)$", max(directory.glob("OPTIONS-*")).read_text()))
    log = (directory / "LOG").read_text()
    stored["row_cache"] = re.search(r"Options.row_cache: (\d+)", log)[1]
    filter_bytes = int(re.search(r'"filter_size": (\d+)', log)[1])

    return {
        "block_cache_bytes": int(re.search(r"capacity : (\d+)", log)[1]),
        "write_buffer_bytes": int(stored["write_buffer_size"]),
        "compression": COMPRESSIONS[stored["compression"]],
        "bloom_bits_per_key": round(filter_bytes * 8 / len(ROWS)),
        **{name: int(stored[name]) for name in FIXED},
    }


def test_each_start_has_its_options(tmp_path):
    own = attrs.fields_dict(RocksDBOptions).keys() - attrs.fields_dict(KeyValueOptions).keys()
    assert own == {*FIRST, "use_rocksdict"}

    for options in (FIRST, FIRST, CHANGED | {"bloom_bits_per_key": 0}, CHANGED):
        assert options | FIXED == options_in_force(tmp_path, options)


def test_a_state_that_has_lost_its_options_gets_them_back(tmp_path, binding_module):
    if not hasattr(binding_module, "Rdict"):
        pytest.skip("only rocksdict reads the options of an earlier start")

    # Release 0.12.0 opened its database in this way.
    for _ in range(2):
        old = binding_module.Rdict(str(tmp_path), binding_module.Options(raw_mode=True))
        old[b"old"] = b"row"
        old.close()

    assert options_in_force(tmp_path, FIRST) == FIRST | FIXED
    config = json.loads((tmp_path / "rocksdict-config.json").read_text())
    assert config == {"raw_mode": True, "prefix_extractors": {}}
    with opened(tmp_path) as engine:
        assert engine.get(b"old") == b"row"


def test_few_log_files_are_kept(tmp_path):
    for number in range(20):
        (tmp_path / f"LOG.old.{number}").touch()

    for _ in range(5):
        with opened(tmp_path):
            pass

    assert len(list(tmp_path.glob("LOG*"))) == 4


def test_a_full_log_file_is_replaced(tmp_path, binding_module, monkeypatch):
    monkeypatch.setattr(binding_module, "LOG_FILE_BYTES", 1)  # each line fills the file

    with opened(tmp_path) as engine:
        before = set(tmp_path.glob("LOG.old.*"))
        engine.write(ROWS)
        engine.flush()

    after = set(tmp_path.glob("LOG.old.*"))
    assert after - before
    assert len(after) <= 4


def test_no_database_reads_the_cached_rows_of_another(tmp_path):
    """The databases have the same keys, in table files with the same numbers."""

    def fill_and_read(engine, value):
        engine.write({b"key": value})
        engine.flush()
        with closing(engine.view()) as view:
            assert [engine.get(b"key"), engine.get(b"key"), view.get(b"key")] == [value] * 3

    with opened(tmp_path / "a") as first, opened(tmp_path / "b") as second:
        fill_and_read(first, b"first")
        fill_and_read(second, b"second")
        assert first.get(b"key") == b"first"

    (tmp_path / "a").rename(tmp_path / "earlier")
    with opened(tmp_path / "a") as third:
        fill_and_read(third, b"third")


class _Mallinfo(ctypes.Structure):
    _fields_ = (
        ("first_counts", ctypes.c_size_t * 4),
        ("hblkhd", ctypes.c_size_t),
        ("middle_counts", ctypes.c_size_t * 2),
        ("uordblks", ctypes.c_size_t),
        ("last_counts", ctypes.c_size_t * 2),
    )


def allocated_bytes() -> int:
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None) or pytest.skip("needs glibc 2.33")
    mallinfo.restype = _Mallinfo
    counts = mallinfo()
    return counts.uordblks + counts.hblkhd


@pytest.fixture
def small_row_cache(binding_module, monkeypatch):
    monkeypatch.setattr(binding_module, "ROW_CACHE_BYTES", MIB)
    if shared := getattr(binding_module, "_row_cache", None):
        monkeypatch.setattr(binding_module, "_row_cache", cache(shared.__wrapped__))


@pytest.mark.usefixtures("small_row_cache")
def test_a_closed_engine_keeps_no_cache(tmp_path):
    rows = {b"%d" % number: random.Random(number).randbytes(10_000) for number in range(200)}
    engines = []
    sizes = []

    for number in range(5):
        with opened(tmp_path / str(number)) as engine:
            engine.write(rows)
            engine.flush()
            assert all(map(engine.get, rows))
        engines.append(engine)
        sizes.append(allocated_bytes())

    assert sizes[-1] - sizes[1] < MIB


def test_scans_leak_no_memory(tmp_path):
    sizes = []

    with opened(tmp_path) as engine:
        engine.write(ROWS)
        for _ in range(2):
            for key in ROWS:
                with closing(engine.view()) as view:
                    assert next(view.scan(key, key + b"\0")) == (key, b"value")
                    assert len(list(view.scan(key, key + b"\1"))) == 1
            sizes.append(allocated_bytes())

    assert sizes[1] - sizes[0] < 16 * len(ROWS)
