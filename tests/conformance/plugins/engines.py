"""Sound storage engines with habits that a test kit could mistake for faults."""

from __future__ import annotations

import os
import shutil
import uuid
from bisect import bisect_left
from functools import partial
from itertools import islice
from pathlib import Path

from conformance.plugins.machines import JournalEngine
from dengine_sm_sqlite import SQLiteEngine

from dengine_sm import Survives
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.files import sync_path
from dengine_sm.kv import Engine, KeyValueStateMachine


class DictView:
    def __init__(self, engine):
        self.engine, self.rows = engine, engine.rows

    def get(self, key):
        return self.rows.get(key)

    def scan(self, start, stop):
        keys = sorted(self.rows)
        end = None if stop is None else bisect_left(keys, stop)
        return ((key, self.rows[key]) for key in keys[bisect_left(keys, start) : end])

    def close(self):
        pass


class DictEngine(Engine):
    """Replaces its dict with each write."""

    survives = Survives.NOTHING
    View: type = DictView

    def open(self):
        self.rows = {}

    def close(self):
        pass

    def get(self, key):
        return self.rows.get(key)

    def view(self):
        return self.View(self)

    def write(self, rows):
        merged = self.rows | rows
        for key in [key for key, row in rows.items() if row is None]:
            del merged[key]
        self.rows = merged


class OnDisk(SQLiteEngine):
    survives = Survives.KILL


class Paged(OnDisk):
    """Fetches a scan in pages, as a client of a database server does."""

    page_rows = 10_000

    def view(self):
        view = super().view()
        view.scan = partial(self.pages, view.scan)
        return view

    def pages(self, scan, start, stop):
        rows = scan(start, stop)
        while page := list(islice(rows, self.page_rows)):
            yield from page


class CreatedInSteps(JournalEngine):
    """As LevelDB, it does not open after a power failure within its very first `open`."""

    survives = Survives.POWER_LOSS

    def open(self):
        if hasattr(self, "path"):
            mark = self.path.with_name("CURRENT")
            if not mark.exists():
                mark.write_text("journal")
                sync_path(mark.parent)
                sync_path(mark)
            if not mark.read_text():
                raise ValueError("CURRENT is empty")
        super().open()


class OnAServer(SQLiteEngine):
    """Its directory has only an id; the rows are in a directory that stands for a server."""

    survives = Survives.KILL

    def __init__(self, directory):
        self.id_file = directory / "id"

    def table(self):
        return Path(os.environ["TEST_SERVER"], self.id_file.read_text())

    def open(self):
        if not self.id_file.exists():
            self.id_file.with_name("new").write_text(uuid.uuid4().hex)
            self.id_file.with_name("new").rename(self.id_file)
        self.table().mkdir(exist_ok=True)
        super().__init__(self.table())
        super().open()

    def destroy_state(self):
        if self.id_file.exists():
            shutil.rmtree(self.table(), ignore_errors=True)


def subject_of(engine: type) -> Subject:
    """Return a key-value machine on an engine, here and in other processes."""

    def create(directory):
        machine = KeyValueStateMachine(directory, engine(directory))
        if hasattr(engine, "destroy_state"):
            machine.destroy_state = machine.storage_engine.destroy_state
        return machine

    return Subject(create, engine.survives, load=partial(subject_of, engine))
