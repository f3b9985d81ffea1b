"""Numbers the writes of an engine on a server, so that a lost write can be noticed.

A server may restart from its last save, or fail over to a replica that lags, while its client
library reconnects without an error. The older rows all have valid checksums, and the next write
would put a new log id on top of them.

So each write stores its number in one of two rows, in turn. Machines do not see these rows:

    Key (hex)           Value
    00 00 04 00         the number of the latest even write
    00 00 04 01         the number of the latest odd write

A write leaves the row of its predecessor alone. If that predecessor is lost, the two numbers are
therefore not consecutive, and nothing is written after that. Every check comes after the calls that
it covers, because the server may restart within a call, which its client library then repeats.

Each `open` begins a *run*, whose numbers skip far beyond those of all earlier runs. So a copy of
the data that an earlier run has left has lower numbers, even if that copy has had more writes. A
former primary server that returns may have such a copy. The server may also have lost a whole run,
so the state's directory records the latest one, as CBOR with a CRC-32:

    FIRST_WRITE         [1, the first number of the latest run]
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from dengine_sm._base.codec import decode, encode
from dengine_sm.errors import CorruptionError
from dengine_sm.files import make_directory, read_file, storage_errors, write_file
from dengine_sm.storage.engine import Engine, View

Get: TypeAlias = Callable[[bytes], bytes | None]

_ROWS = b"\0\0\4\0", b"\0\0\4\1"
_SKIPPED_WRITES = 1 << 32
"""How far `open` skips. Eight bytes have room for 2**32 such skips."""
_RECORD = "FIRST_WRITE"


def gone_back(evidence: str) -> CorruptionError:
    """Return the error for a database that has lost writes."""
    return CorruptionError(
        f"the database has gone back in time: {evidence}. Its server may have restarted from an "
        "earlier save, or failed over to a replica that lags"
    )


def _number_in(row: bytes | None) -> int:
    return int.from_bytes(row or b"", "big")


def _row_of(number: int) -> dict[bytes, bytes]:
    return {_ROWS[number % 2]: number.to_bytes(8, "big")}


def _begin_run(directory: Path, stored: int) -> int:
    """Record and return the first write number of a new run; `stored` is the server's latest."""
    recorded = _recorded_number(directory / _RECORD)
    if recorded is None:
        # The runs of 0.14.0 have left no record, and have begun at the clock's microseconds.
        recorded = time.time_ns() // 1000
    number = max(recorded, stored) + _SKIPPED_WRITES

    with storage_errors(directory, "create"):
        make_directory(directory)
    write_file(directory / _RECORD, encode([1, number]))
    return number


def _recorded_number(path: Path) -> int | None:
    """Return the first write number of the latest run; None if its record is missing or damaged."""
    if not path.exists():
        return None

    with suppress(CorruptionError, ValueError):
        match decode(read_file(path)):
            case [1, int(number)]:
                return number
    return None


def latest_write(get: Get, at_least: int = 0) -> int:
    """Return the number of the latest write in the rows that `get` reads; 0 if none has a number.

    Raises:
        CorruptionError: the previous write is missing, or the number is below `at_least`.
    """
    earlier, latest = sorted(_number_in(get(key)) for key in _ROWS)
    if latest and earlier != latest - 1:
        raise gone_back(f"it has write {latest}, but not the one before")
    if latest < at_least:
        raise gone_back(f"write {at_least} is missing")
    return latest


class NumberedEngine(Engine):
    """Wraps an engine, numbers its writes, and confirms after each that the previous one is there.

    Reads confirm nothing by themselves; their caller uses one of the `confirm` methods afterwards.
    """

    def __init__(self, directory: Path, engine: Engine) -> None:
        self._directory = directory
        self._engine = engine
        self.max_key_bytes = engine.max_key_bytes
        self.has_checksums = engine.has_checksums

        self.written = 0
        """The number of the latest write that is known to follow all earlier ones."""
        self.loss: CorruptionError | None = None
        """The error that has reported a lost write. It is repeated until the next `open`."""
        self._is_in_doubt = False
        """Whether the server may have a write after `written`, because a call has failed."""
        self._writing = threading.RLock()

    def __getattr__(self, name: str) -> object:
        """Keep the engine's optional members visible."""
        if name == "__deepcopy__":  # the engine's own method would return no wrapper
            raise AttributeError(name)
        return getattr(self._engine, name)

    def __getstate__(self) -> dict[str, object]:
        """Leave out the lock, so that a machine can be pickled or copied."""
        return {name: value for name, value in vars(self).items() if name != "_writing"}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        self._writing = threading.RLock()

    def open(self) -> None:
        """Open the engine; raise `CorruptionError` if rows were written on top of a lost write."""
        self.written = 0
        self.loss = None
        self._is_in_doubt = True

        self._engine.open()
        try:
            # The rows that 0.12.0 or earlier wrote have no write numbers. This write distinguishes
            # the present rows from all older states of such a database.
            self.write({})
            self._skip_forward()
        except BaseException:
            self._engine.close()
            raise

    def _skip_forward(self) -> None:
        """Raise the write number far ahead; the module's docstring says why.

        Both rows are set in one write, so that their numbers are consecutive even after a kill.
        That would hide an earlier lost write, so a confirmed write has to come first. This write
        needs no confirmation itself: no caller has read a row yet, and the next confirmation
        notices its loss.
        """
        number = _begin_run(self._directory, self.written)
        self._engine.write(_row_of(number - 1) | _row_of(number))
        self.written = number

    def close(self) -> None:
        """Close the engine."""
        self._engine.close()

    def flush(self) -> None:
        """Flush the engine."""
        self._engine.flush()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self._engine.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return self._engine.get_many(keys)

    def view(self) -> View:
        """Pin the present state."""
        return _WithoutNumbers(self._engine.view())

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows; raise `CorruptionError` if the previous write is lost."""
        with self._writing:
            self._require_no_loss()
            if self._is_in_doubt:
                self._resolve_doubt()

            number = self.written + 1
            self._is_in_doubt = True
            self._engine.write({**rows, **_row_of(number)})
            self._expect(self._engine.get, number - 1)

            self.written = number
            self._is_in_doubt = False

    def _resolve_doubt(self) -> None:
        """Ask the server for its latest write, so that no two writes share a number."""
        try:
            self.written = latest_write(self._engine.get, self.written)
        except CorruptionError as exc:
            self.loss = exc
            raise

    def confirm(self) -> None:
        """Raise `CorruptionError` if any read so far may have returned rows that are too old."""
        self._expect(self._engine.get, self._settled())

    def confirm_finished(self) -> None:
        """Do what `confirm` does for a single read, without waiting for a write that is under way.

        Waiting is needless, because a single row cannot mix two states. And the running write does
        not change the row that holds the number `written`, which is the row that is checked.
        """
        self._expect(self._engine.get, self.written)

    def confirm_view(self, get: Get, written_before: int) -> None:
        """Do what `confirm` does, for the reads of a view.

        Args:
            get: reads a row from the view.
            written_before: the value of `written` before the view was opened.
        """
        try:
            self._expect(get, written_before)
        except CorruptionError:
            # If the server has lost all rows, the catalog reports that as damage. The confirmation
            # then raises an error that names the real cause.
            self.confirm()
            raise

        # If there was a write since the view was opened, the server has to be asked too. The view
        # may take the write number from the old values that it keeps in this process, while it
        # still reads the unchanged rows from the server.
        if self._settled() != written_before:
            self.confirm()

    def _settled(self) -> int:
        """Wait for any running write, because a read may have seen it; then return `written`."""
        with self._writing:
            self._require_no_loss()
            return self.written

    def _expect(self, get: Get, number: int) -> None:
        """Raise `CorruptionError` if write `number` is lost, or if a loss was noticed earlier.

        The write is lost if its row, read with `get`, holds a lower number.
        """
        if number and _number_in(get(_ROWS[number % 2])) < number:
            self.loss = self.loss or gone_back(f"write {number} is missing")
        self._require_no_loss()

    def _require_no_loss(self) -> None:
        if self.loss is not None:
            raise CorruptionError(str(self.loss))


class _WithoutNumbers:
    """A view whose scans skip the two rows with write numbers.

    `build_catalog` deletes all rows in their part of the key space that a scan finds.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self.get = view.get
        self.close = view.close

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        rows = self._view.scan(start, stop)
        return rows if start > _ROWS[1] else (row for row in rows if row[0] not in _ROWS)
