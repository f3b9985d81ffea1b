"""What a node tells the system that runs it: log lines, and its state to systemd."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

from dengine_sm._base import inputs
from dengine_sm._base.json_text import dumps

LEVELS = ("debug", "info", "warning", "error")


def set_up_logging(level: str, form: str) -> None:
    """Log to standard error, as `text` or `json`; other libraries only from warnings on."""
    handler = logging.StreamHandler()
    text = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    handler.setFormatter(_JsonFormatter() if form == "json" else _TextFormatter(text))
    logging.basicConfig(handlers=[handler])
    logging.getLogger("dengine_sm").setLevel(level.upper())


class _TextFormatter(logging.Formatter):
    """One line a record, so that text of a user cannot pass for another record."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - of the base class
        """Return the first line of a record."""
        return inputs.printable(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        """Return that line, and a traceback indented below it."""
        return "\n  ".join(map(inputs.printable, super().format(record).split("\n")))


class _JsonFormatter(logging.Formatter):
    """One JSON object a line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line of a record."""
        fields = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = record.exc_text or self.formatException(record.exc_info)
        return dumps(fields)


def notify(state: str) -> None:
    """Tell systemd a state such as `READY=1`, if it has started this as `Type=notify`."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        if address[0] == "@":  # an abstract socket
            address = "\0" + address[1:]
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(state.encode(), address)


async def feed_watchdog() -> None:
    """Tell systemd that the event loop turns, if the unit has `WatchdogSec`."""
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid()):
        while period_us := int(os.environ.get("WATCHDOG_USEC", 0)):
            notify("WATCHDOG=1")
            await asyncio.sleep(period_us / 2_000_000)


@contextmanager
def sharing_the_interpreter() -> Iterator[None]:
    """Let other threads run while the main one is stuck in C, such as in a regular expression.

    Such code keeps the interpreter lock, but runs signal handlers. The thread that reports a
    hanging command needs that lock.
    """
    signal.signal(signal.SIGVTALRM, lambda *_: None)
    signal.siginterrupt(signal.SIGVTALRM, False)
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.05, 0.05)  # of CPU time
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
