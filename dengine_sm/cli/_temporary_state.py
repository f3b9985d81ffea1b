"""Lets a command that builds a second state announce it, and remove it also at a signal."""

from __future__ import annotations

import _thread
import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import NoReturn

import click

from dengine_sm._base.system.first_process import is_default
from dengine_sm._base.system.termination import is_main_thread
from dengine_sm.plugins._loader.source import MachineSource

_GRACE_S = 5.0
"""How long the removal may take. It waits for the machine's running call, which may never end."""
_REPEAT_S = 0.5
"""Signals within this time count as one, because `uv run` and shells deliver each one twice."""
_SIGNALLED = 128
"""A shell reports this plus the number of the signal that has ended a process."""


@contextmanager
def second_state(source: MachineSource) -> Iterator[None]:
    """Announce a second state on a server, and let SIGTERM and SIGHUP run the block's clean-up.

    Like any handler in Python, this one waits for a call into C that holds the GIL.
    """
    if source.destroys:
        click.echo(
            f"note: {source.name!r} keeps its state on a server. The replay builds a second state "
            "there, which needs as much room, and removes it afterwards",
            err=True,
        )

    handler = _Exit()
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if is_main_thread() and is_default(signal.getsignal(number)):
                stack.callback(signal.signal, number, signal.signal(number, handler))
        yield


class _Exit:
    """Raises `SystemExit` at the first signal; a later one, or `_GRACE_S`, ends the process."""

    def __init__(self) -> None:
        self._began_s: float | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._began_s is None:
            self._began_s = time.monotonic()
            # `Thread.start` would wait for locks, which the interrupted code may hold.
            _thread.start_new_thread(_end_after_grace, (number,))
            raise SystemExit(_SIGNALLED + number)

        if time.monotonic() > self._began_s + _REPEAT_S:
            _end_process(number)


def _end_after_grace(number: int) -> NoReturn:
    time.sleep(_GRACE_S)
    _end_process(number)


def _end_process(number: int) -> NoReturn:
    with suppress(OSError):  # the terminal may be gone
        os.write(2, b"warning: the replay's second state may be left, in TMPDIR or on its server\n")
    os._exit(_SIGNALLED + number)
