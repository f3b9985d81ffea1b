"""Compares a storage engine with a dict, for a node's preflight check and the conformance kit.

The preflight check and the kit call the engine directly, because a state machine would answer from
its cache of recent rows.
"""

from __future__ import annotations

import inspect
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice, zip_longest
from typing import Any

from dengine_sm._base.reporting.library_errors import catchable
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.storage.engine import Engine, SharedReader, View

Changes = Mapping[bytes, bytes | None]

MOST_KEYS = 1024
"""A machine passes at most this many keys to `get_many`."""
_MOST_SHOWN = 5
_PART = (bytes, type(None))


class MismatchError(Exception):
    """Ends a check, because a result is wrong.

    The three arguments say what was checked, what was expected, and what was observed.
    """

    key: bytes | None = None
    """The key of the row that an engine has read wrongly, if there is one."""
    owner: object = None
    """The engine or the view whose read was wrong."""
    is_from_restart = False
    """Whether the same read of an engine was right just before a restart."""


class WriteCall(str):
    """The line for a write in the history of an engine's calls. It keeps the keys of the write."""

    keys: Sequence[bytes]


def expect_rows(read: str, expected: Iterable[Any], rows: Iterable[Any], view: View) -> None:
    """Raise `MismatchError` unless a view's scan gave the expected rows, and only `bytes`."""
    for expected_row, row in zip_longest(expected, rows):
        if _differs(expected_row, row, is_strict=True):
            raise _mismatch(read, expected_row, row, view, "scan")


def _differs(expected: Any, row: Any, is_strict: bool) -> bool:
    """Tell whether a row or a value differs from the expected one.

    With `is_strict`, an equal buffer that is not `bytes`, such as a `bytearray`, differs too.
    """
    if isinstance(expected, tuple) and row:  # a database driver may have its own class for rows
        row = tuple(row)
    parts = row if isinstance(row, tuple) else (row,)
    return expected != row or (is_strict and not all(isinstance(part, _PART) for part in parts))


def _mismatch(read: str, expected: Any, row: Any, owner: object, method: str) -> MismatchError:
    expected_text, observed_text = (
        "no more rows" if value is None and method == "scan" else brief(value)
        for value in (expected, row)
    )
    error = MismatchError(read, expected_text, observed_text + defined_at(owner, method))
    error.owner = owner
    keys = [pair[0] for pair in (expected, row) if isinstance(pair, tuple) and pair]
    error.key = min((key for key in keys if isinstance(key, bytes)), default=None)
    return error


def _shown(rows: Changes) -> str:
    """Return a write's rows as text for a message; for many rows, the first two and a count."""
    pairs = [f"{brief(key)}: {brief(value)}" for key, value in islice(rows.items(), _MOST_SHOWN)]
    if len(rows) <= _MOST_SHOWN:
        return f"{{{', '.join(pairs)}}}"

    deletes = [*rows.values()].count(None)
    longest = max(map(len, rows))
    size = f"{len(rows) - deletes} puts, {deletes} deletes, keys of up to {longest} bytes"
    return f"{{{pairs[0]}, {pairs[1]}, ...}}: {size}"


def brief(value: object) -> str:
    """Return a key, a value or a row as a short text for a message."""
    if isinstance(value, tuple):
        return f"({', '.join(map(brief, value))})"
    if isinstance(value, bytes) and len(value) > 24:
        return f"{value[:12]!r}...{value[-6:]!r} ({len(value)} bytes)"
    return repr(value)[:100]


class ModelledEngine:
    """An engine, and the rows that it must have. A read that differs raises `MismatchError`.

    Args:
        create: constructs the engine, always on the same directory.
        note: gets a line for each call, before the call is made.
        is_strict: whether to demand more than equal rows: `bytes` and no other buffers, a list
            from `get_many`, and an unchanged argument of `write`. The kit does; a node does not.
    """

    def __init__(
        self,
        create: Callable[[], Engine],
        note: Callable[[str], None] = lambda line: None,
        *,
        is_strict: bool = True,
    ) -> None:
        self.engine = create()
        self.rows: dict[bytes, bytes] = {}
        self.written: set[bytes] = set()
        """The keys of all writes, including the writes that failed."""
        self.written_bytes = 0
        """The size of the keys and values in all writes that have succeeded, across restarts."""
        self.note = note
        self.rows_compared = 0
        """The number of rows compared so far. A watchdog reads it to tell a slow engine from a hung
        engine.
        """
        self.called: tuple[object, str] = self.engine, ""
        """The owner and the name of the method that was called last."""
        self.last_line = ""
        """The line that `note` got for the method that was called last."""
        self.restarts = 0
        self.suspects: Sequence[bytes] = ()
        """Keys that a restart is suspected to change. If there are any, `reopen` compares them and
        all rows both before and after the restart.
        """
        self._create = create
        self._is_strict = is_strict
        self._unclosed: dict[object, Any] = {}
        """The engine and the views that still have to be closed, in the order of opening.

        Each is stored under its wrapper: the engine under `self`, and a view under its
        `ModelledView`.
        """

    def method(
        self, owner: object, name: str, arguments: str = "", *, written: Iterable[bytes] = ()
    ) -> Any:
        """Record a call that is about to be made, and return the method to call.

        `owner` is the engine, a view or a shared reader. `written` has the keys of a write.
        """
        self.called = owner, name
        line = f"{type(owner).__name__}.{name}({arguments})"
        if written:
            line = WriteCall(line)
            line.keys = [*written]
        self.last_line = line
        self.note(line)

        method = getattr(owner, name)
        if inspect.iscoroutinefunction(method):
            raise TypeError("expected def, observed async def")
        return method

    def expect(self, read: str, expected: Iterable[Any], rows: Iterable[Any]) -> None:
        """Raise `MismatchError` unless a read has returned the expected rows or values."""
        for expected_row, row in zip_longest(expected, rows):
            self.rows_compared += 1
            if _differs(expected_row, row, self._is_strict):
                raise _mismatch(read, expected_row, row, *self.called)

    def expect_values(
        self, read: str, owner: object, rows: Mapping[bytes, bytes], keys: Iterable[bytes]
    ) -> None:
        """Raise `MismatchError` unless the `get` of an engine or a view agrees with `rows`."""
        for key in keys:
            value = self.method(owner, "get", brief(key))(key)
            self.rows_compared += 1
            if _differs(rows.get(key), value, self._is_strict):
                error = _mismatch(read, rows.get(key), value, *self.called)
                error.key = key
                raise error

    def open(self) -> None:
        """Open the engine."""
        self.method(self.engine, "open")()
        self._unclosed[self] = self.engine

    def release(self, model: object) -> None:
        """Close the engine of this object, or the view of a `ModelledView`, if it is still open."""
        if model in self._unclosed:
            self.method(self._unclosed.pop(model), "close")()

    def close(self) -> None:
        """Close the views, and then the engine."""
        for model in reversed([*self._unclosed]):
            self.release(model)

    def abandon(self) -> None:
        """Close everything after a failure, and ignore further errors."""
        while self._unclosed:
            with suppress(Exception), catchable():
                self._unclosed.popitem()[1].close()

    def reopen(self) -> None:
        """Close the engine, and open a new instance."""
        if self.suspects:
            self.compare(self.suspects)

        self.close()
        self.engine = self._create()
        self.restarts += 1
        self.open()
        if self.suspects:
            try:
                self.compare(self.suspects)
            except MismatchError as exc:
                exc.is_from_restart = True
                raise

    def write(self, rows: Changes) -> None:
        """Write rows to the engine, and then to the dict of expected rows."""
        deleted = [key for key, value in rows.items() if value is None]
        self.written.update(rows)

        engine_write = self.method(self.engine, "write", _shown(rows), written=rows)
        given = dict(rows)
        engine_write(given)
        if self._is_strict and given != rows:  # a state machine uses the rows after the write
            observed = f"changed{defined_at(*self.called)}"
            raise MismatchError("the argument of Engine.write()", "unchanged", observed)

        self.written_bytes += sum(len(key) + len(value or b"") for key, value in rows.items())
        self.rows.update(rows)  # type: ignore[arg-type]  # None is removed below
        for key in deleted:
            del self.rows[key]

    def flush(self) -> None:
        """Flush the engine."""
        self.method(self.engine, "flush")()

    def view(self, reader: SharedReader | None = None) -> ModelledView:
        """Open a view of the engine, or of the shared `reader`, with the rows that it must show."""
        view = ModelledView(self, self.method(self.engine if reader is None else reader, "view")())
        if not hasattr(view.view, "scan"):
            observed = brief(view.view) + defined_at(*self.called)
            raise MismatchError(
                "the result of view()", "an object with get, scan and close", observed
            )
        self._unclosed[view] = view.view
        return view

    def opening_of(self, view: object) -> str | None:
        """Return the line of the call history that has opened a view; None if it is not open.

        The result is the very object that `note` got, so the caller can find it by identity.
        """
        models = (model for model, unclosed in self._unclosed.items() if unclosed is view)
        return next((model.opening for model in models if isinstance(model, ModelledView)), None)

    def get(self, keys: Sequence[bytes]) -> None:
        """Read keys with the engine's `get`, and compare the values with the expected ones."""
        self.expect_values("a value of Engine.get()", self.engine, self.rows, keys)

    def get_many(self, keys: Sequence[bytes]) -> None:
        """Read keys with the engine's `get_many`, and compare the values with the expected ones."""
        is_few = len(keys) <= _MOST_SHOWN
        shown = f"[{', '.join(map(brief, keys))}]" if is_few else f"{len(keys)} keys"
        values = self.method(self.engine, "get_many", shown)([*keys])
        if not self._is_strict:
            values = [*values]

        if len(values) != len(keys):
            observed = f"{len(values)}{defined_at(*self.called)}"
            raise MismatchError("length of Engine.get_many()", f"{len(keys)} values", observed)
        expected = [(key, self.rows.get(key)) for key in keys]
        self.expect("a row of Engine.get_many()", expected, zip(keys, values, strict=True))

    def compare(self, keys: Sequence[bytes]) -> None:
        """Check `keys` with `get`, `get_many` and a view's `get`, and check a scan of all rows."""
        self.get(keys)
        self.get_many(keys[:MOST_KEYS])
        with self.view() as view:
            view.get(keys)
            view.scan()


class ModelledView:
    """A view, and the rows that it must show."""

    def __init__(self, engine: ModelledEngine, view: View) -> None:
        self.view = view
        self.opening = engine.last_line
        self._engine = engine
        self._rows = dict(engine.rows)
        self._keys = sorted(engine.rows)

    def __enter__(self) -> ModelledView:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        # After an error, `abandon` closes the view, so that the failed call stays the last one
        # recorded.
        if error_type is None:
            self.close()

    def between(self, start: bytes, stop: bytes | None) -> list[tuple[bytes, bytes]]:
        """Return the rows that a scan must yield."""
        end = None if stop is None else bisect_left(self._keys, stop)
        return [(key, self._rows[key]) for key in self._keys[bisect_left(self._keys, start) : end]]

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> None:
        """Scan a range of the view, and compare the rows with the expected ones."""
        rows = self._engine.method(self.view, "scan", f"{brief(start)}, {brief(stop)}")(start, stop)
        self._engine.expect("a row of View.scan()", self.between(start, stop), rows)

    def begin_scan(self) -> Callable[[int | None], None]:
        """Begin to scan all rows, and return a function that continues the scan.

        The function compares the given number of further rows, or all remaining rows for None.
        """
        expected = iter(self.between(b"", None))
        rows = iter(self._engine.method(self.view, "scan", "b'', None")(b"", None))
        read = "a row of a continued scan"
        return lambda count: expect_rows(
            read, islice(expected, count), islice(rows, count), self.view
        )

    def get(self, keys: Sequence[bytes]) -> None:
        """Read keys with the view's `get`, and compare the values with the expected ones."""
        self._engine.expect_values("a value of View.get()", self.view, self._rows, keys)

    def close(self) -> None:
        """Close the view, unless it is closed."""
        self._engine.release(self)
