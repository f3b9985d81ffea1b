from __future__ import annotations

import errno
import mmap
import random
import resource
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import lmdb
import pytest
from dengine_sm_lmdb import LMDBEngine, LMDBOptions
from support.effort import EFFORT

from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.conformance._harness.fork_server import open_files
from dengine_sm.errors import CorruptionError, StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node import Node, NodeBuilder


def test_a_file_that_was_cut_is_refused(tmp_path: Path) -> None:
    engine = LMDBEngine(tmp_path)
    engine.open()
    engine.write({b"%d" % i: bytes(1000) for i in range(100)})
    engine.close()
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes()[:-4096])

    with pytest.raises(CorruptionError, match="was cut"):
        engine.open()


def test_a_damaged_page_is_refused_or_does_no_harm(tmp_path: Path) -> None:
    engine, file = LMDBEngine(tmp_path), tmp_path / "data.mdb"
    rows = {b"%d" % i: bytes(100) for i in range(100)}
    engine.open()
    for _ in range(3):  # so that there are free pages
        engine.write(rows)
    engine.close()
    sound, rng = file.read_bytes(), random.Random(1)
    longer = dict.fromkeys(rows, bytes(150))

    for page in range(2 * mmap.PAGESIZE, len(sound), mmap.PAGESIZE):  # behind the two roots
        # The last one is a flag that makes the next write lose rows.
        for at, damage in [(0, bytes(4096)), (16, rng.randbytes(4080)), (11, b"\x40")]:
            file.write_bytes(sound[: page + at] + damage + sound[page + at + len(damage) :])
            with suppress(CorruptionError):
                engine.open()
                with closing(engine):
                    engine.write(longer)
                    with closing(engine.view()) as view:
                        assert list(view.scan(b"", None)) == sorted(longer.items())


def test_keys_of_any_length_keep_their_order(tmp_path: Path) -> None:
    rng, engine, expected = random.Random(1), LMDBEngine(tmp_path), {}
    lengths = [1, *range(459, 463), *range(509, 513), *range(920, 924), 1383, 5000]
    tails = [b"", b"\0", b"z", b"z" * 600]
    keys = [byte * n + tail for byte in (b"\0", b"k") for n in lengths for tail in tails]
    engine.open()
    with closing(engine):
        for _ in range(150 * EFFORT):
            rows = {key: rng.choice([None, b"", rng.randbytes(3)]) for key in rng.sample(keys, 9)}
            engine.write(rows)
            expected = {key: value for key, value in (expected | rows).items() if value is not None}
            start, stop = rng.choice([b"", *keys]), rng.choice([None, rng.choice(keys)])
            with closing(engine.view()) as view:
                inside = [row for row in expected.items() if start <= row[0] < (stop or b"\xff")]
                assert list(view.scan(start, stop)) == sorted(inside)
                assert [*map(view.get, rows)] == engine.get_many([*rows]) == [*rows.values()]
        engine.write(dict.fromkeys(keys))

    with lmdb.open(str(tmp_path)) as environment:
        assert environment.stat()["entries"] == 0


def test_a_newer_layout_of_long_keys_is_refused(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path)) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"\0\0dengine-long/2/row", b"")

    engine = LMDBEngine(tmp_path)
    with pytest.raises(StorageError, match="unknown format 'dengine-long/2'"):
        engine.open()

    assert open_files(tmp_path) == []


@pytest.mark.parametrize("lib_version", [0, 1])
@pytest.mark.parametrize(("has_room", "code"), [(False, errno.ENOSPC), (True, errno.EIO)])
def test_a_partial_write_is_an_error_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_room: bool, code: int, lib_version: int
) -> None:
    lmdb.open(str(tmp_path), lib_version=lib_version).close()  # the file selects LMDB's version
    monkeypatch.setattr("dengine_sm_lmdb.has_room", lambda _: has_room)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    engine = LMDBEngine(tmp_path)
    engine.open()

    with closing(engine):
        resource.setrlimit(resource.RLIMIT_FSIZE, (10 * mmap.PAGESIZE, limits[1]))
        try:
            with pytest.raises(OSError, match="mdb_txn_commit") as raised:
                engine.write({b"large": bytes(20 * mmap.PAGESIZE)})
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)

        assert raised.value.errno == code
        assert engine.get(b"large") is None


def test_another_error_of_a_write_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    engine = LMDBEngine(tmp_path)
    engine.open()

    with closing(engine), pytest.raises(lmdb.BadValsizeError):
        engine.write({b"": b"a key is never empty"})


def test_commits_do_not_sync(tmp_path: Path) -> None:
    engine = LMDBEngine(tmp_path)
    engine.open()
    with closing(engine):
        assert not engine._environment.flags()["sync"]


def test_max_readers_limits_the_views(tmp_path: Path) -> None:
    engine = LMDBEngine(tmp_path, LMDBOptions(max_readers=4))
    engine.open()
    with closing(engine), pytest.raises(lmdb.ReadersFullError):
        [engine.view() for _ in range(10)]


@pytest.mark.slow
async def test_a_key_limit_in_the_log_holds_until_it_is_raised(tmp_path: Path) -> None:
    def node_with(**options: int) -> Node:
        section = StateMachineSection("lmdb", options)
        config = NodeConfig(node=NodeSection(data_dir=tmp_path), state_machine=section)
        return NodeBuilder(config).build()

    key, accepted = b"k" * 65536, []
    for options in ({"max_key_bytes": 500}, {}, {"max_key_bytes": 65536}):
        async with node_with(**options) as node:
            accepted.append((await node.propose(encode_command(Put(key, b"1", 10**9)))).succeeded)

    assert accepted == [False, False, True]
    async with node_with() as node:
        assert (await node.scan(b"k")).entries == ((key, b"1"),)


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="has no shared readers")

DIES_IN_A_COMMIT = """
import lmdb, os, sys
environment = lmdb.open(sys.argv[1])
locks = os.open(sys.argv[1] + "/lock.mdb", os.O_RDWR)
header = os.pread(locks, 64, 0)
with environment.begin(write=True) as transaction:
    transaction.put(b"key", b"new")
holds_the_lock = environment.begin(write=True)
os.pwrite(locks, header, 0)  # the data file has the commit, and the lock file does not yet
os._exit(0)
"""


def fill(directory: Path) -> LMDBEngine:
    with closing(LMDBEngine(directory)) as engine:
        engine.open()
        engine.write({b"key": b"old", b"large": bytes(50_000)})
    return engine


@on_linux
def test_a_commit_that_a_killed_writer_did_not_publish_shows_at_open(tmp_path: Path) -> None:
    engine = fill(tmp_path)
    with closing(LMDBEngine(tmp_path).open_shared_reader()) as reader:
        subprocess.run([sys.executable, "-c", DIES_IN_A_COMMIT, tmp_path], check=True)
        assert reader.view().get(b"key") == b"old"

        engine.open()

        with closing(engine):
            assert engine.get(b"key") == reader.view().get(b"key") == b"new"


@on_linux
def test_a_shared_reader_refuses_a_file_that_was_cut(tmp_path: Path) -> None:
    engine, file = fill(tmp_path), tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes()[:-4096])

    with pytest.raises(CorruptionError, match="was cut"):
        engine.open_shared_reader()

    assert open_files(tmp_path) == []
