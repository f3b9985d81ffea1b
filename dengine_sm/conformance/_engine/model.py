"""A storage engine beside a dict: every read is compared with what was written.

The checks call the engine directly, because a machine answers from its cache of recent rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import zip_longest
from typing import Any

from dengine_sm.storage.engine import Engine, ExternalEngine, Reader, View

Changes = Mapping[bytes, bytes | None]

MOST_KEYS = 1024
"""Keys that a machine passes to `get_many` at once."""


class MismatchError(Exception):
    """A read differs from the model; the arguments are the read, expected and observed."""


def engine_of(machine: Any) -> Any:
    """Return the storage engine of a machine; None if it has none, or adapts an old store."""
    engine = getattr(machine, "storage_engine", None)
    return None if isinstance(engine, ExternalEngine) else engine


def brief(value: object) -> str:
    """Return a key, a value or a row in a few characters."""
    if isinstance(value, tuple):
        return f"({', '.join(map(brief, value))})"
    if isinstance(value, bytes) and len(value) > 24:
        return f"{value[:12]!r}...{value[-6:]!r} ({len(value)} bytes)"
    return repr(value)[:100]


def expect_same(read: str, expected: Any, observed: Any) -> None:
    """Raise `MismatchError` unless a read returned the expected value or row, as `bytes`."""
    parts = observed if isinstance(observed, tuple) else (observed,)
    if expected != observed or not all(part is None or isinstance(part, bytes) for part in parts):
        raise MismatchError(read, brief(expected), brief(observed))


def expect_rows(read: str, expected: Iterable[tuple[bytes, bytes]], rows: Iterable[Any]) -> None:
    """Compare the rows of a scan."""
    for one, row in zip_longest(expected, rows):
        if one != row or type(row[0]) is not bytes or type(row[1]) is not bytes:
            expect_same(read, one, row and tuple(row))


class ModelledView:
    """A view, and the rows that it must show."""

    def __init__(self, view: View, rows: Mapping[bytes, bytes], note: Callable[[str], None]):
        self.view = view
        self.rows = dict(rows)
        self.keys = sorted(rows)
        self._note = note
        self._is_open = True

    def between(self, start: bytes, stop: bytes | None) -> list[tuple[bytes, bytes]]:
        """Return the rows that a scan must yield."""
        end = None if stop is None else bisect_left(self.keys, stop)
        return [(key, self.rows[key]) for key in self.keys[bisect_left(self.keys, start) : end]]

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> None:
        """Compare a range."""
        self._note(f"View.scan({brief(start)}, {brief(stop)})")
        expect_rows("a row of View.scan()", self.between(start, stop), self.view.scan(start, stop))

    def get(self, keys: Iterable[bytes]) -> None:
        """Compare single rows."""
        _expect_values("View", self.view, self.rows, keys, self._note)

    def close(self) -> None:
        """Close the view, once."""
        if self._is_open:
            self._is_open = False
            self._note("View.close()")
            self.view.close()


class ModelledEngine:
    """An engine, and the rows that it must have.

    Args:
        create: constructs the engine, always on the same directory.
        note: gets a line for each call, before it is made.
    """

    def __init__(
        self, create: Callable[[], Engine], note: Callable[[str], None] = lambda line: None
    ) -> None:
        self.engine = create()
        self.rows: dict[bytes, bytes] = {}
        self.note = note
        self._create = create
        self._views: list[ModelledView] = []
        self._is_open = False

    def open(self) -> None:
        """Open the engine."""
        self.note("Engine.open()")
        self.engine.open()
        self._is_open = True

    def close(self) -> None:
        """Close the views and the engine, if it is open."""
        while self._views:
            self._views.pop().close()
        if self._is_open:
            self._is_open = False
            self.note("Engine.close()")
            self.engine.close()

    def abandon(self) -> None:
        """Close whatever can be closed, after a failure."""
        for _ in range(len(self._views) + 1):
            with suppress(Exception):
                self.close()

    def reopen(self) -> None:
        """Close the engine, and open a new instance."""
        self.close()
        self.engine = self._create()
        self.open()

    def write(self, rows: Changes) -> None:
        """Write to the engine, then to the model."""
        deleted = [key for key, value in rows.items() if value is None]
        longest = max(map(len, rows), default=0)
        self.note(
            f"Engine.write({len(rows) - len(deleted)} puts, {len(deleted)} deletes, "
            f"keys of up to {longest} bytes)"
        )
        given = dict(rows)
        self.engine.write(given)
        if given != rows:  # the machine goes on to use them
            raise MismatchError("the argument of Engine.write()", "unchanged", "changed")
        self.rows.update(given)  # type: ignore[arg-type]  # None is removed below
        for key in deleted:
            del self.rows[key]

    def flush(self) -> None:
        """Flush the engine."""
        self.note("Engine.flush()")
        self.engine.flush()

    def view(self) -> ModelledView:
        """Pin the present state."""
        self.note("Engine.view()")
        self._views.append(ModelledView(self.engine.view(), self.rows, self.note))
        return self._views[-1]

    def get(self, keys: Iterable[bytes]) -> None:
        """Compare single rows."""
        _expect_values("Engine", self.engine, self.rows, keys, self.note)

    def get_many(self, keys: Sequence[bytes]) -> None:
        """Compare rows that are read together."""
        self.note(f"Engine.get_many({len(keys)} keys)")
        values = self.engine.get_many(list(keys))
        if len(values) != len(keys):
            raise MismatchError("length of Engine.get_many()", str(len(keys)), str(len(values)))
        for key, value in zip(keys, values, strict=True):
            expect_same("a row of Engine.get_many()", (key, self.rows.get(key)), (key, value))

    def compare(self, keys: Sequence[bytes]) -> None:
        """Read some keys in every way, and scan all rows."""
        self.get(keys)
        self.get_many(keys[:MOST_KEYS])
        with closing(self.view()) as view:
            view.get(keys)
            view.scan()
        self._views.pop()


def _expect_values(
    name: str,
    reader: Reader,
    rows: Mapping[bytes, bytes],
    keys: Iterable[bytes],
    note: Callable[[str], None],
) -> None:
    note(f"{name}.get(several keys)")
    for key in keys:
        expect_same(f"a row of {name}.get()", (key, rows.get(key)), (key, reader.get(key)))
