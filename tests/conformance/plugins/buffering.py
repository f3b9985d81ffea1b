"""Engines that keep their writes in the process until a flush, as sled does."""

from __future__ import annotations

import pickle

from conformance.plugins.engines import DictEngine

from dengine_sm import Survives


class HasNoFlush(DictEngine):
    survives = Survives.KILL

    def __init__(self, directory):
        self.path = directory / "rows"

    def open(self):
        self.rows = pickle.loads(self.path.read_bytes()) if self.path.exists() else {}

    def close(self):
        self.save()

    def save(self):
        new = self.path.with_name("new")
        new.write_bytes(pickle.dumps(self.rows))
        new.replace(self.path)


class Buffers(HasNoFlush):
    def flush(self):
        self.save()


class FlushesNothing(HasNoFlush):
    def flush(self):
        pass


class EmptiesItsFileBeforeAWrite(HasNoFlush):
    """Buffers nothing, so a flush would not help it."""

    def write(self, rows):
        super().write(rows)
        self.path.unlink(missing_ok=True)
        self.save()


class RepeatsItsErrorInClose(Buffers):
    error = None

    def save(self):
        if self.error:
            raise self.error

        try:
            super().save()
        except OSError as exc:
            self.error = exc
            raise


class HidesTheErrorOfItsFlush(HasNoFlush):
    def flush(self):
        try:
            self.save()
        except OSError:
            raise RuntimeError("cannot save") from None
