from __future__ import annotations

import random
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from dengine_sm_rocksdb import Compression, RocksDBEngine, RocksDBOptions

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command


async def test_a_purged_log_reaches_the_state(tmp_path: Path) -> None:
    """A crash loses what is in no table file yet, and the log must have it."""
    config = NodeConfig(
        node=NodeSection(data_dir=tmp_path / "node"),
        state_machine=StateMachineSection(backend="rocksdb"),
        log=LogSection(options={"segment_bytes": 4096}),
    )
    async with NodeBuilder(config).build() as node:
        for key in (b"a", b"b", b"c"):
            await node.propose(encode_command(Put(key, bytes(5000))))
            await node.take_snapshot()
        first_index = node.status().first_index
        (state,) = (tmp_path / "node").glob("state-*")
        crashed = shutil.copytree(state, tmp_path / "crashed")

    machine = KeyValueStateMachine(crashed, RocksDBEngine(crashed))
    machine.start()

    assert machine.last_applied().index + 1 >= first_index > 1
    machine.stop()


@pytest.mark.parametrize("binding", ["on_python_rocksdb", "on_rocksdict"])
def test_both_bindings_pin_and_check_what_they_read(tmp_path: Path, binding: str) -> None:
    module = pytest.importorskip(f"dengine_sm_rocksdb.{binding}", exc_type=ImportError)
    rows = {b"%04d" % i: random.Random(i).randbytes(200) for i in range(1000)}
    database = module.Database(tmp_path)
    database.write(rows)
    cursor = database.cursor()
    database.write({b"0000": None, b"0001": b"new"})

    assert dict(cursor.rows(b"")) == rows
    assert (database.get(b"0000"), database.get(b"0001")) == (None, b"new")

    cursor.close()
    database.flush()
    database.close()
    table = max(tmp_path.glob("*.sst"))
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 1
    table.write_bytes(content)
    database = module.Database(tmp_path)
    cursor = database.cursor()
    with pytest.raises(Exception, match=r"[Cc]orruption"):
        list(cursor.rows(b""))
    with pytest.raises(Exception, match=r"[Cc]orruption"):
        list(map(database.get, rows))
    with pytest.raises(Exception, match=r"[Cc]orruption"):
        database.get_many(list(rows))
    cursor.close()
    database.close()


@pytest.mark.parametrize("binding", ["on_python_rocksdb", "on_rocksdict"])
@pytest.mark.parametrize("compression", Compression)
def test_both_bindings_follow_the_options(tmp_path: Path, binding: str, compression) -> None:
    module = pytest.importorskip(f"dengine_sm_rocksdb.{binding}", exc_type=ImportError)
    options = RocksDBOptions(compression=compression, write_buffer_bytes=3 << 20)
    database = module.Database(tmp_path, options)
    database.write({b"key": bytes(100_000)})
    database.flush()
    database.close()

    is_plain = max(tmp_path.glob("*.sst")).stat().st_size > 100_000
    assert is_plain == (compression is Compression.NONE)
    assert f"write_buffer_size={3 << 20}" in max(tmp_path.glob("OPTIONS-*")).read_text()


def test_the_engine_passes_its_options_on(tmp_path: Path) -> None:
    engine = RocksDBEngine(tmp_path, RocksDBOptions(write_buffer_bytes=3 << 20))
    engine.open()
    engine.close()

    assert f"write_buffer_size={3 << 20}" in max(tmp_path.glob("OPTIONS-*")).read_text()


def test_writes_have_no_log_and_flushes_leave_no_checkpoint(tmp_path: Path) -> None:
    engine = RocksDBEngine(tmp_path)
    engine.open()
    with closing(engine):
        engine.write({b"key": bytes(1000)})
        assert sum(log.stat().st_size for log in tmp_path.glob("*.log")) == 0
        engine.flush()
        assert not (tmp_path / "flushed").exists()

        (tmp_path / "flushed").mkdir()  # as a kill within a flush leaves it
        engine.flush()


def test_zstd_falls_back_with_a_warning(tmp_path: Path, caplog) -> None:
    module = pytest.importorskip("dengine_sm_rocksdb.on_python_rocksdb", exc_type=ImportError)

    module.Database(tmp_path, RocksDBOptions(compression=Compression.ZSTD)).close()

    assert "using 'lz4'" in caplog.text


@pytest.mark.slow
def test_a_missing_binding_is_named() -> None:
    code = "import sys; sys.modules.update(rocksdb=None, rocksdict=None); import dengine_sm_rocksdb"

    errors = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stderr

    assert "ModuleNotFoundError: this Python has no binding of RocksDB" in errors
