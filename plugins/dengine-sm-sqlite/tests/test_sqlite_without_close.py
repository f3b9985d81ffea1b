"""An engine that is never closed leaves its files as a kill does."""

from __future__ import annotations

import gc
import os
import sqlite3
import subprocess
import sys
import warnings
from contextlib import closing
from pathlib import Path

import pytest
from dengine_sm_sqlite import SQLiteEngine

from dengine_sm.conformance._harness.fork_server import open_files
from dengine_sm.errors import CorruptionError
from dengine_sm.kv import KeyValueStateMachine

pytestmark = [pytest.mark.every_python, pytest.mark.newest_python, pytest.mark.free_threaded]

PROGRAM = """
import asyncio, atexit, os, sys, time
from pathlib import Path
from dengine_sm import Entry
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command
from dengine_sm_sqlite import SQLiteEngine

def start():
    directory = root / str(len(machines))
    engine = SQLiteEngine(directory)
    machines.append(machine := KeyValueStateMachine(directory, engine))
    machine.start()
    put(machine, 1)
    while time.time() < (directory / "state.sqlite").stat().st_mtime + 0.02:
        pass  # until a write would get another time from the file system's clock
    return machine, engine

def put(machine, index):
    entry = Entry(index, 1, 0, 0, encode_command(Put(b"key", b"%d" % index)))
    asyncio.run(machine.apply_chunk([entry]))

root, machines = Path(sys.argv[1]), []
start()[0].flush()
start()
view = start()[1].view()
rows = view.scan(b"", None)
next(rows)
reader = start()[1].open_shared_reader()
shared_view = reader.view()
stopped, _ = start()

if not os.fork():
    sys.exit()
os.wait()
for machine in machines:
    put(machine, 2)

atexit.register(stopped.stop)
atexit.register(put, stopped, 3)
if sys.argv[2] == "exception":
    raise RuntimeError("the end")
"""


def drop_an_open_engine(directory: Path, *, has_read: bool = False) -> None:
    engine = SQLiteEngine(directory)
    engine.open()
    engine.write({b"key": b"value"})
    if has_read:
        engine.get(b"key")
    # With an old time, any later write shows, however coarse the file system's clock is.
    os.utime(directory / "state.sqlite", (1, 1))
    engine._stamp.accept(engine._copied)

    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        del engine
        gc.collect()


@pytest.mark.parametrize("has_read", [False, True])
def test_a_collected_engine_leaves_a_state_that_opens(tmp_path: Path, has_read: bool) -> None:
    drop_an_open_engine(tmp_path, has_read=has_read)

    assert open_files(tmp_path) == []
    with closing(SQLiteEngine(tmp_path)) as engine:
        assert engine.is_as_written()
        engine.open()
        assert engine.get(b"key") == b"value"


def test_a_write_of_another_program_after_that_is_noticed(tmp_path: Path) -> None:
    drop_an_open_engine(tmp_path)
    with closing(sqlite3.connect(tmp_path / "state.sqlite")) as other, other:
        other.execute("UPDATE rows SET value = x'00' WHERE key = ?", [b"key"])

    with pytest.raises(CorruptionError, match="another program has written"):
        SQLiteEngine(tmp_path).open()


@pytest.mark.slow
@pytest.mark.full_exit
@pytest.mark.parametrize("ending", ["return", "exception"])
def test_states_open_after_an_exit_without_stop(tmp_path: Path, ending: str) -> None:
    """The machines are flushed, unflushed, viewed, shared, and stopped by an exit handler."""
    words = [sys.executable, "-W", "ignore", "-c", PROGRAM, tmp_path, ending]
    done = subprocess.run(words, capture_output=True, text=True, check=False)

    values = []
    for directory in sorted(tmp_path.iterdir()):
        machine = KeyValueStateMachine(directory, SQLiteEngine(directory))
        machine.start()
        values.append(machine.get(b"key"))
        machine.stop()

    assert values == [b"2", b"2", b"2", b"2", b"3"]
    assert done.stderr.splitlines()[-1:] == (
        [] if ending == "return" else ["RuntimeError: the end"]
    )
