from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from dengine_sm_sqlite import SQLiteEngine, SQLiteOptions

from dengine_sm.errors import CorruptionError, PluginError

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
    for key, value in ROWS.items():
        engine.write({key: value})
    size = (tmp_path / "state.sqlite-wal").stat().st_size
    engine.close()

    assert size < 128 << 10
