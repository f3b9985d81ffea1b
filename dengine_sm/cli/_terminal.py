"""Escapes what a command prints to a terminal, since any text may come from a state machine.

What a machine prints itself is escaped too. Line breaks and tabs stay as they are.

Other modules escape tables, error messages and the log of `run`, even if they go to a pipe. A log
record takes one line, with its traceback indented below it. The later lines of an error message are
indented too.
"""

from __future__ import annotations

import codecs
import io
import re
import sys
import traceback
from typing import Any, TextIO

from dengine_sm._base.text import inputs


class _Escaping(io.BufferedIOBase):
    """A stream that writes to a terminal, and escapes control characters except newlines and tabs.

    It reports that it is not a terminal, so that no library adds colors.
    """

    def __init__(self, terminal: TextIO, encoding: str) -> None:
        self.terminal = terminal
        self._decode = codecs.getincrementaldecoder(encoding)("backslashreplace").decode

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.terminal.fileno()

    def write(self, data: Any) -> int:
        text = self._decode(data)
        self.terminal.write(re.sub("[^\n\t -~]+", lambda match: inputs.printable(match[0]), text))
        return len(data)

    def flush(self) -> None:
        self.terminal.flush()


def escaping(terminal: TextIO) -> TextIO:
    """Return a stream that writes text and bytes to a terminal, without control characters."""
    encoding = terminal.encoding or "utf-8"
    buffer: Any = _Escaping(terminal, encoding)
    return io.TextIOWrapper(buffer, encoding, "backslashreplace", write_through=True)


def terminal_of(stream: TextIO) -> TextIO | None:
    """Return the terminal that an `escaping` stream writes to; None for any other stream."""
    buffer = getattr(stream, "buffer", None)
    return buffer.terminal if isinstance(buffer, _Escaping) else None


def escape_terminals() -> None:
    """Escape standard output and error where they are terminals, until the process ends."""
    if sys.stdout and sys.stdout.isatty():
        sys.stdout = escaping(sys.stdout)
    if sys.stderr and sys.stderr.isatty():
        sys.stderr = escaping(sys.stderr)
        if sys.excepthook is sys.__excepthook__:  # the default hook has colors since Python 3.13
            sys.excepthook = traceback.print_exception
