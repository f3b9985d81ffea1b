"""How a mirror empties the WAL of an SQLite file that readers keep open."""

import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from mirror.destinations import Destination, serving
from support.applications import program
from support.cli import cli
from support.migrations import FILL, OLD
from support.polling import until

from dengine_sm._mirror import sqlite

VISITS = "SELECT value FROM visits"


@pytest.fixture
def do(lite, data, monkeypatch):
    monkeypatch.setattr(sqlite, "_WAL_BYTES", 100_000)
    with serving(program(OLD), data) as do:
        do(FILL)
        lite.follow(data)
        yield do


@pytest.fixture
def wal(lite):
    return Path(f"{lite.where}-wal")


@contextmanager
def overlapping_readers(lite):
    """Keep a transaction open at all times, and each one for longer than SQLite waits."""
    has_begun, done = threading.Event(), threading.Event()

    def read():
        with lite.connect() as one, lite.connect() as other:
            while not done.wait(1.5 * sqlite._BUSY_S):
                one.rollback()
                one.execute("BEGIN").execute(VISITS).fetchall()
                one, other = other, one
                has_begun.set()

    with ThreadPoolExecutor() as pool:
        reader = pool.submit(read)
        try:
            until(has_begun.is_set)
            yield
        finally:
            done.set()
    reader.result()


def test_the_file_is_complete_after_a_stop_beside_an_idle_reader(lite, do, tmp_path):
    with lite.connect() as reader:
        reader.execute(VISITS).fetchall()
        do("self.visits = 41")
        lite.catch_up()
        lite.close()
        copied = shutil.copy(lite.where, tmp_path / "copied")

    assert Destination(copied).sql(VISITS) == [(41,)]


def test_an_erasure_ends_beside_overlapping_readers(lite, do, data):
    do(f"self.customers[1].street = {(private := secrets.token_hex())!r}")
    lite.catch_up()
    with overlapping_readers(lite):
        do("del self.customers[1]")
        cli("purge", "--target", data, "--yes")

        until(lambda: do("self.visits += 1") and not lite.step())

        assert not lite.has_trace_of(private)


def test_the_wal_shrinks_beside_overlapping_readers(lite, do, wal):
    def shrinks():
        before = wal.stat().st_size
        do("self.visits += 1")
        lite.step()
        return wal.stat().st_size < before

    with overlapping_readers(lite):
        until(shrinks)


def test_a_long_reader_is_not_awaited_at_every_commit(lite, do, wal, monkeypatch):
    sizes, empty = [], sqlite.Sqlite._empty_wal
    monkeypatch.setattr(sqlite, "_ATTEMPTS", 1)
    monkeypatch.setattr(
        sqlite.Sqlite, "_empty_wal", lambda self: sizes.append(wal.stat().st_size) or empty(self)
    )
    with lite.transaction(VISITS):
        until(lambda: do("self.visits += 1") and not lite.step() and len(sizes) == 2)

    assert sizes[1] > 1.5 * sizes[0]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_deleted_wal_loses_no_commit(lite, do, wal, is_replaced):
    wal.unlink()
    if is_replaced:
        wal.touch()  # The next reader does so.
    do("self.visits = 41")
    lite.catch_up()

    assert lite.sql(VISITS) == [(41,)]
    assert lite.sql("SELECT count(*) FROM customers") == [(2,)]


def test_a_forgotten_cursor_warns_until_it_is_closed(lite, do, wal, prompt, monkeypatch, caplog):
    monkeypatch.setattr(sqlite, "_ATTEMPTS", 1)
    with lite.transaction(VISITS):
        until(lambda: do("self.visits += 1") and not lite.step() and lite.about("warning"))
        lite.step()
        assert f"{wal} grows until a reader" in lite.about("warning")
        assert caplog.text.count("grows until a reader") == 1

    lite.step()

    assert lite.about("warning") is None
    assert wal.stat().st_size < sqlite._WAL_BYTES


def test_the_warning_ends_beside_overlapping_readers(lite, do, prompt, monkeypatch):
    monkeypatch.setattr(sqlite, "_AGAIN_S", 0)
    with overlapping_readers(lite):
        with monkeypatch.context() as patch, lite.transaction(VISITS):
            patch.setattr(sqlite, "_ATTEMPTS", 1)
            until(lambda: do("self.visits += 1") and not lite.step() and lite.about("warning"))

        until(lambda: not lite.step() and not lite.about("warning"))


def test_no_private_file_stays_where_a_reader_can_create_its_own(lite, wal, data, old):
    lite.where.parent.chmod(0o777)

    lite.once(data)

    assert not wal.exists()


def test_a_reader_who_may_not_write_reads_a_stopped_mirror(data, old):
    reads = f"""import os, sqlite3
if os.geteuid() == 0:
    os.setuid(65534)
print(sqlite3.connect("file:copy.sqlite?mode=ro", uri=True).execute({VISITS!r}).fetchall())"""
    with tempfile.TemporaryDirectory() as root:  # Another user cannot enter pytest's directory.
        copy = Destination(Path(root, "copy.sqlite"))
        copy.once(data)
        copy.where.chmod(0o644)
        copy.once(data)
        Path(root).chmod(0o555)

        assert subprocess.check_output([sys.executable, "-c", reads], cwd=root) == b"[(0,)]\n"
