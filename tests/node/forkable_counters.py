"""Machines that count their commands, and declare `has_forkable_state`, some of them wrongly."""

import mmap
import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path


class Gate:
    """Holds each `save` in a child back, in the folder that the variable `GATE` names."""

    def __init__(self):
        self._folder = Path(os.environ["GATE"])

    def close(self):
        (self._folder / "child").unlink(missing_ok=True)
        (self._folder / "closed").touch()

    def open(self):
        (self._folder / "closed").unlink()

    def child(self):
        """Return the id of the child that has reached the gate last, or None."""
        file = self._folder / "child"
        return int(file.read_text()) if file.exists() else None

    def go_through(self):
        (self._folder / "new").write_text(str(os.getpid()))
        (self._folder / "new").replace(self._folder / "child")
        while (self._folder / "closed").exists():
            time.sleep(0.005)


class Counter:
    snapshot_format = "counter/1"
    has_forkable_state = True

    def __init__(self):
        self.count = 0
        self._pid = os.getpid()

    def apply(self, command):
        self.count += 1
        return b"%d" % self.count

    def query(self, query):
        return b"%d" % self.count

    def save(self, path):
        if os.getpid() != self._pid:
            self.in_child()
        path.write_bytes(self.query(b""))

    def in_child(self):
        if "GATE" in os.environ:
            Gate().go_through()

    def load(self, path):
        self.count = int(path.read_bytes())


class InSqlite(Counter):
    def __init__(self):
        self._pid = os.getpid()
        self.db = sqlite3.connect(":memory:")
        self.db.execute("CREATE TABLE commands (command)")

    def apply(self, command):
        self.db.execute("INSERT INTO commands VALUES (?)", [command])

    def query(self, query):
        return b"%d" % self.db.execute("SELECT count(*) FROM commands").fetchone()

    def load(self, path):
        self.db.executemany("INSERT INTO commands VALUES (?)", [[b""]] * int(path.read_bytes()))


class InSharedMemory(Counter):
    def __init__(self):
        self._cells = mmap.mmap(-1, 8)
        super().__init__()

    @property
    def count(self):
        return int.from_bytes(self._cells[:])

    @count.setter
    def count(self, count):
        self._cells[:] = count.to_bytes(8)


class MergesBuffer(Counter):
    def __init__(self):
        super().__init__()
        self._buffer = []

    def apply(self, command):
        self._buffer.append(command)

    def query(self, query):
        return b"%d" % (self.count + len(self._buffer))

    def save(self, path):
        self.count += len(self._buffer)
        self._buffer = []
        super().save(path)


class WithFile(Counter):
    def __init__(self, directory):
        super().__init__()
        (directory / "rows").touch()


class WithLateFile(Counter):
    def __init__(self, directory):
        super().__init__()
        self._file = directory / "rows"

    def apply(self, command):
        self._file.touch()
        return super().apply(command)


class KeepsLoadedFile(InSqlite):
    def save(self, path):
        with closing(sqlite3.connect(path)) as copy:
            self.db.backup(copy)

    def load(self, path):
        self.db.close()
        self.db = sqlite3.connect(path)
