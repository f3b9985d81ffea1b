from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from dengine_sm_sqlite import SQLiteEngine, SQLiteOptions

from dengine_sm.conformance._harness.fork_server import open_files
from dengine_sm.errors import CorruptionError, PluginError

pytestmark = pytest.mark.free_threaded

ROWS = {b"%03d" % i: b"new" * 100 for i in range(300)}


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """Return the files of a process that was killed halfway through a checkpoint."""
    state = tmp_path / "state"
    state.mkdir()
    engine = SQLiteEngine(state)
    engine.open()
    engine.write(dict.fromkeys(ROWS, b"old" * 100))
    engine.close()
    engine.open()
    engine.write({b"000": b"between"})
    engine.write(ROWS)
    killed = shutil.copytree(state, tmp_path / "killed")
    engine.close()
    new, old = (folder / "state.sqlite" for folder in (state, killed))
    half = new.stat().st_size // 8192 * 4096
    old.write_bytes(new.read_bytes()[:half] + old.read_bytes()[half:])
    (killed / "checkpoint").write_text((state / "checkpoint").read_text()[:-1] + "0")
    return killed


def test_an_interrupted_checkpoint_is_repeated(killed: Path) -> None:
    engine = SQLiteEngine(killed)
    engine.open()

    view = engine.view()
    assert dict(view.scan(b"", None)) == ROWS
    view.close()
    engine.close()


def test_a_page_in_use_that_is_listed_as_free_is_refused(tmp_path: Path) -> None:
    engine, file = SQLiteEngine(tmp_path), tmp_path / "state.sqlite"
    engine.open()
    engine.write({**ROWS, b"large": bytes(50_000)})
    engine.write({b"large": None})
    engine.close()
    data = bytearray(file.read_bytes())
    free_list = (int.from_bytes(data[32:36], "big") - 1) * 4096
    data[free_list + 11] = 5  # the number of its first page
    file.write_bytes(data)

    with pytest.raises(CorruptionError, match="is damaged"):
        engine.open()


def flip_the_first_page(log: Path) -> None:
    log.write_bytes(log.read_bytes()[:100] + b"damage" + log.read_bytes()[106:])


@pytest.mark.parametrize(
    "damage", [Path.unlink, flip_the_first_page, lambda log: os.truncate(log, 3 * 4096)]
)
def test_an_interrupted_checkpoint_needs_the_whole_log(
    killed: Path, damage: Callable[[Path], object]
) -> None:
    damage(killed / "state.sqlite-wal")

    for _ in range(2):  # closing the database must not make it look right
        with pytest.raises(CorruptionError):
            SQLiteEngine(killed).open()


def test_an_sqlite_that_is_too_old_is_named(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version_info", (3, 31, 1))
    with pytest.raises(PluginError, match=r"needs SQLite 3\.32"):
        SQLiteEngine(tmp_path)


def test_checkpoint_bytes_bounds_the_log(tmp_path: Path) -> None:
    engine = SQLiteEngine(tmp_path, SQLiteOptions(checkpoint_bytes=64 << 10))
    engine.open()
    sizes = []
    for key, value in ROWS.items():
        engine.write({key: value})
        sizes.append((tmp_path / "state.sqlite-wal").stat().st_size)
    engine.close()

    assert 64 << 10 < max(sizes) < 128 << 10


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[SQLiteEngine]:
    engine = SQLiteEngine(tmp_path, SQLiteOptions(cache_bytes=1 << 20))
    engine.open()
    engine.write(ROWS)
    yield engine
    engine.close()


def test_a_full_database_is_not_taken_for_damage(engine: SQLiteEngine) -> None:
    engine._writer.execute("PRAGMA max_page_count = 1")

    with pytest.raises(OSError, match="full") as raised:
        engine.write({b"large": bytes(100_000)})

    assert raised.value.errno == errno.ENOSPC


def test_a_write_that_fails_halfway_changes_no_row(engine: SQLiteEngine) -> None:
    engine._writer.execute("PRAGMA max_page_count = 1")

    with pytest.raises(OSError, match="full"):
        engine.write({b"000": b"later", b"large": bytes(100_000)})

    assert engine.get(b"000") == ROWS[b"000"]


def test_cache_bytes_reaches_sqlite(engine: SQLiteEngine) -> None:
    with closing(engine.view()) as view:
        for connection in (engine._writer, view._connection):
            assert connection.execute("PRAGMA cache_size").fetchone() == (-1024,)


def test_a_view_is_pinned_before_its_first_read(engine: SQLiteEngine) -> None:
    with closing(engine.view()) as view:
        engine.write({b"000": b"later"})

        assert view.get(b"000") == ROWS[b"000"]


def test_an_unfinished_scan_does_not_pin_later_reads(engine: SQLiteEngine) -> None:
    with closing(engine.view()) as view:
        rows = view.scan(b"", None)
        next(rows)
    engine.write({b"000": b"later"})

    assert engine.get(b"000") == b"later"


def test_reads_reuse_one_connection_until_close(engine: SQLiteEngine) -> None:
    engine.get(b"000")
    connection = engine._reader._idle[0].connection
    engine.view().close()
    assert [one.connection for one in engine._reader._idle] == [connection]

    engine.close()
    engine.open()

    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")


def test_another_thread_reads_through_the_same_connection(engine: SQLiteEngine) -> None:
    engine.get(b"000")

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(engine.get, b"000").result() == ROWS[b"000"]


def test_an_open_view_keeps_no_idle_connection_from_closing(engine: SQLiteEngine) -> None:
    reader = engine.open_shared_reader()
    with closing(reader.view()) as view:
        reader.get(b"000")
        connection = reader._idle[0].connection

        reader.close()

        assert view.get(b"000") == ROWS[b"000"]
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            connection.execute("SELECT 1")


def test_a_closed_engine_leaves_no_open_file_and_no_log(tmp_path: Path) -> None:
    with closing(SQLiteEngine(tmp_path)) as engine:
        engine.open()
        engine.get(b"000")

    assert open_files(tmp_path) == []
    assert not (tmp_path / "state.sqlite-wal").exists()


def test_close_releases_the_connections_of_an_idle_thread(tmp_path: Path) -> None:
    """Free-threaded Python finalizes an object only when the thread that made it runs again."""
    engine = SQLiteEngine(tmp_path)
    engine.open()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(engine.write, {b"a": b"1"}).result()
        reader = engine.open_shared_reader()
        view = thread.submit(reader.view).result()
        assert thread.submit(engine.get, b"a").result() == b"1"

        reader.close()
        view.close()
        engine.close()

        assert open_files(tmp_path) == []


def test_a_file_cut_within_its_last_page_is_refused_and_closed(tmp_path: Path) -> None:
    engine, file = SQLiteEngine(tmp_path), tmp_path / "state.sqlite"
    engine.open()
    engine.write({b"large": b"v" * 50_000})
    engine.close()
    os.truncate(file, file.stat().st_size - 1000)

    with pytest.raises(CorruptionError, match="was cut"):
        engine.open()

    assert open_files(tmp_path) == []


def test_a_checkpoint_is_marked_before_it_begins(engine: SQLiteEngine, tmp_path: Path) -> None:
    def read_mark(sql: str) -> None:
        if "wal_checkpoint" in sql:
            marks.append((tmp_path / "checkpoint").read_text().split())

    marks: list[list[str]] = []
    engine._writer.set_trace_callback(read_mark)

    engine.close()
    read_mark("wal_checkpoint")
    engine.open()

    assert marks == [["1", "0"], ["1", "1"]]


def test_a_reader_that_leaves_during_close_costs_no_log(tmp_path: Path, monkeypatch) -> None:
    engine = SQLiteEngine(tmp_path)
    engine.open()
    reader = SQLiteEngine(tmp_path).open_shared_reader()
    view, copy_log = reader.view(), engine._copy_log
    engine.write(ROWS)
    monkeypatch.setattr(engine, "_copy_log", lambda: (copy_log(), view.close(), reader.close()))

    engine.close()

    with closing(SQLiteEngine(tmp_path)) as reopened:
        reopened.open()
        assert reopened.get(b"000") == ROWS[b"000"]


def test_a_shared_reader_sees_all_rows_of_an_interrupted_checkpoint(killed: Path) -> None:
    with closing(SQLiteEngine(killed).open_shared_reader()) as reader:
        assert {key: reader.get(key) for key in ROWS} == ROWS


def test_a_shared_reader_needs_the_log_of_an_interrupted_checkpoint(killed: Path) -> None:
    (killed / "state.sqlite-wal").unlink()

    with pytest.raises((CorruptionError, sqlite3.DatabaseError)) as raised:
        SQLiteEngine(killed).open_shared_reader()

    assert open_files(killed) == [], raised  # even while the traceback refers to the reader


def test_a_long_view_costs_one_wait_for_each_doubling_of_the_log(tmp_path: Path) -> None:
    engine, statements = SQLiteEngine(tmp_path, SQLiteOptions(checkpoint_bytes=64 << 10)), []
    engine.open()
    engine._writer.set_trace_callback(statements.append)
    with closing(engine), closing(engine.view()):
        while (tmp_path / "state.sqlite-wal").stat().st_size < 900 << 10:
            engine.write({b"key": os.urandom(10_000)})

    assert statements.count("PRAGMA wal_checkpoint(RESTART)") == 2


def test_only_the_wait_for_views_is_short(tmp_path: Path, monkeypatch) -> None:
    def wait_ms() -> int:
        return engine._writer.execute("PRAGMA busy_timeout").fetchone()[0]

    engine, waits = SQLiteEngine(tmp_path, SQLiteOptions(checkpoint_bytes=64 << 10)), []
    engine.open()
    engine.write({b"large": bytes(300 << 10)})
    copy_log = engine._copy_log
    monkeypatch.setattr(engine, "_copy_log", lambda *a: (waits.append(wait_ms()), copy_log(*a)))

    with closing(engine):
        engine.write({b"large": None})

        assert (waits, wait_ms()) == ([50], 5000)


def test_the_stamp_follows_checkpoints_and_hides_no_other_change(tmp_path: Path) -> None:
    engine = SQLiteEngine(tmp_path, SQLiteOptions(checkpoint_bytes=64 << 10))
    is_as_written, file = SQLiteEngine(tmp_path).is_as_written, tmp_path / "state.sqlite"
    assert not is_as_written()
    engine.open()
    engine.write(ROWS)
    engine.write(ROWS)
    assert is_as_written()
    engine.close()
    assert is_as_written()

    engine.open()
    while is_as_written():  # until the file system's clock has moved
        os.utime(file)
    engine.write(dict.fromkeys(ROWS, b"newer" * 100))
    engine.write(ROWS)
    assert not is_as_written()
    with pytest.raises(CorruptionError, match="another program has written"):
        SQLiteEngine(tmp_path).open()  # as after a kill
    engine.close()
    assert not is_as_written()


def test_a_close_without_a_checkpoint_hides_no_other_change(tmp_path: Path) -> None:
    with closing(SQLiteEngine(tmp_path)) as engine:
        engine.open()
        os.utime(tmp_path / "state.sqlite", (1, 1))

    assert not engine.is_as_written()


def test_an_overlong_stamp_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "stamp").write_bytes(b"damage" * 20)

    with closing(SQLiteEngine(tmp_path)) as engine:
        engine.open()

        assert engine.is_as_written()


def test_a_check_of_pages_ends_early_at_a_close(engine: SQLiteEngine, monkeypatch) -> None:
    def count_questions(is_closing: bool) -> int:
        questions: list[None] = []
        engine.check_pages(lambda: questions.append(None) or is_closing)
        return len(questions)

    monkeypatch.setattr("dengine_sm_sqlite._CHECK_STEPS", 100)

    assert count_questions(is_closing=True) < count_questions(is_closing=False)


def test_pages_are_checked_beside_the_writer_until_it_closes(tmp_path: Path, monkeypatch) -> None:
    engine, file = SQLiteEngine(tmp_path), tmp_path / "state.sqlite"
    engine.open()
    engine.write(ROWS)
    engine.close()
    data = bytearray(file.read_bytes())
    data[5 * 4096 + 7] += 1  # the fragmented bytes of a page
    file.write_bytes(data)
    engine.skip_next_check()
    engine.open()
    monkeypatch.setattr("dengine_sm_sqlite._CHECK_STEPS", 1)

    with closing(engine):
        engine.check_pages(lambda: True)
        with pytest.raises(CorruptionError, match="is damaged"):
            engine.check_pages(lambda: False)
