"""Notices user code that does not return, while it runs and after a restart."""

from __future__ import annotations

import logging
import os
import struct
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from dengine_sm._base.concurrency.frames import current_frames
from dengine_sm._base.reporting.log_lines import HAS_LINES

_POLL_S = 0.25
_FIRST_REPORT_S = 2.0
_FRAMES = 12
_NOTE = struct.Struct(">QQ8s")
_ATTEMPTS = 2

logger = logging.getLogger("dengine_sm.application")


class Watchdog:
    """Logs the name and stack of a command that runs for long, from a thread of its own."""

    def __init__(self) -> None:
        self.running: tuple[str, int] | None = None
        """The name and the thread id of the running command, or None. Each call sets a new tuple,
        by which the watching thread tells two calls apart.
        """
        self.is_asleep = False
        """Whether the watching thread sleeps. After setting `running`, a caller has to read this
        flag, and to call `wake` if the flag is set.
        """
        self._closed = threading.Event()
        self._woken = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the watching thread, unless it is running."""
        if self._thread is None:
            self._closed.clear()
            self._thread = threading.Thread(
                target=self._watch, name="dengine-sm-watch", daemon=True
            )
            self._thread.start()

    def close(self) -> None:
        """End the thread."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._closed.set()
            self._woken.set()
            thread.join()

    def wake(self) -> None:
        """Wake the watching thread, so that it looks at `running` again."""
        self.is_asleep = False
        self._woken.set()

    @contextmanager
    def converting(self) -> Iterator[None]:
        """Watch a block that converts stored values, as if the block were a running command."""
        self.running = "that converts the state", threading.get_ident()
        self.wake()
        try:
            yield
        finally:
            self.running = None

    def note_progress(self) -> None:
        """Restart the clock for the running code, which has made progress and so does not hang."""
        if running := self.running:
            # A new tuple looks like a new call to the watching thread.
            self.running = running[0], running[1]

    def _watch(self) -> None:
        seen = None
        since_s = 0.0
        report_s = _FIRST_REPORT_S
        while not self._closed.wait(_POLL_S):
            if self.running is not seen:
                seen = self.running
                since_s = time.monotonic()
                report_s = _FIRST_REPORT_S
            elif seen and (took_s := time.monotonic() - since_s) >= report_s:
                logger.error(
                    "the command %s has run for %.0f s, and all others wait for it. If it never "
                    "ends, kill the node and start it again. It is at:\n%s",
                    seen[0],
                    took_s,
                    _stack_of(seen[1]),
                    extra=HAS_LINES,
                )
                report_s *= 4

            if seen is None:
                self._sleep()

    def _sleep(self) -> None:
        """Wait until a command begins, or the watchdog closes.

        `is_asleep` is set before `running` is read. So a command that begins meanwhile is either
        seen here, or sees the flag and wakes this thread.
        """
        self._woken.clear()
        self.is_asleep = True
        if self.running is None and not self._closed.is_set():
            self._woken.wait()
        self.is_asleep = False


def _stack_of(thread: int) -> str:
    with current_frames() as tops:
        calls = [*islice(traceback.walk_stack(tops[thread]), _FRAMES)] if thread in tops else []
    return "".join(traceback.StackSummary.extract(reversed(calls)).format()).rstrip()


class TimerNote:
    """A file that names the running timer, and counts how often this code has begun that timer.

    After a restart, the file reveals a timer during which the process is killed again and again.

    The file is not synced, because it only has to outlive a killed process. If the file is lost,
    the timer merely gets another attempt.
    """

    def __init__(self, path: Path, code: bytes) -> None:
        self._path = path
        self._fd = -1
        self._code = code
        self.running = 0
        self.slowest = 0.0, 0
        """A pair for the slowest timer since the last reset: its seconds, and its timer number."""
        self._began_s = 0.0
        self._unfinished = 0
        self._attempts = 0

        with suppress(OSError, struct.error):
            unfinished, attempts, noted_code = _NOTE.unpack(path.read_bytes())
            if noted_code == code:
                self._unfinished = unfinished
                self._attempts = attempts

    @property
    def hung(self) -> int | None:
        """The number of the timer during which the process has died repeatedly, or None."""
        return self._unfinished if self._attempts >= _ATTEMPTS else None

    def write(self, number: int) -> None:
        """Record in the file that the timer `number` begins; 0 means that the timer has ended."""
        earlier_s = self._began_s
        self._began_s = time.monotonic()
        if self.running and not number:
            self.slowest = max(self.slowest, (self._began_s - earlier_s, self.running))
        self.running = number
        attempts = self._attempts + 1 if number == self._unfinished else 1
        with suppress(OSError):
            if self._fd < 0:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._fd, _NOTE.pack(number, attempts if number else 0, self._code), 0)

    def forget(self) -> None:
        """Reset the count of attempts, after the timer that hung has been quarantined."""
        self._unfinished = self._attempts = 0
        self.write(0)

    def close(self) -> None:
        """Close the file; later writes, from an abandoned evaluation's thread, have no effect."""
        # The path changes first, because `write` opens the path again once `_fd` is reset.
        self._path = Path(os.devnull)
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)
