"""Gives SIGTERM its usual effect in the first process of a container.

Linux drops a signal that has its default action there, so `docker stop` would have to kill a
command that has no handler yet.
"""

from __future__ import annotations

import os
import signal
from types import FrameType

TERMINATED = 128 + signal.SIGTERM
"""The exit code that a shell reports for a process that SIGTERM has ended."""


def obey_sigterm() -> None:
    """If this is process 1, let SIGTERM end it at once, until another handler is installed."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, _end_process)


def is_default(handler: object) -> bool:
    """Tell whether a result of `signal.getsignal` is the default action, or stands for it."""
    return handler in (signal.SIG_DFL, _end_process)


def _end_process(number: int, frame: FrameType | None) -> None:
    # A forked child inherits this handler, and ends by the signal itself.
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(TERMINATED)
