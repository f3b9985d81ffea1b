"""Lets SIGTERM and Ctrl-C end a start that may wait minutes for other hosts.

The handlers of gunicorn and uvicorn only set a flag, which they read after the start.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType


@contextmanager
def ended_by_signals(exit_code: int = 128 + signal.SIGTERM) -> Iterator[None]:
    """Raise `SystemExit` at SIGTERM and `KeyboardInterrupt` at Ctrl-C, after the usual handlers.

    This does nothing outside the main thread, or for a signal that the program ignores.
    """
    with ExitStack() as stack:
        with suppress(ValueError):  # this is not the main thread
            stack.enter_context(_raising(signal.SIGTERM, SystemExit(exit_code)))
            stack.enter_context(_raising(signal.SIGINT, KeyboardInterrupt()))
        yield


class _Handler:
    """Stands in for a signal's handler while any start waits; async starts end in any order."""

    def __init__(self, number: signal.Signals) -> None:
        self.earlier = signal.getsignal(number)
        self.endings: list[BaseException] = []
        self.has_raised = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if callable(self.earlier):
            self.earlier(number, frame)
        if self.endings and not self.has_raised:  # a second signal must not interrupt the stop
            self.has_raised = True
            raise self.endings[0]


@contextmanager
def _raising(number: signal.Signals, ending: BaseException) -> Iterator[None]:
    current = signal.getsignal(number)
    if current in (signal.SIG_IGN, None):  # None is a handler in C, which cannot be put back
        yield
        return

    handler = current if isinstance(current, _Handler) else _Handler(number)
    signal.signal(number, handler)
    handler.endings.append(ending)
    try:
        yield
    except Exception:
        # Under gevent, the handler may have raised in the node's greenlet, and so closed the node.
        if handler.has_raised:
            raise ending from None
        raise
    finally:
        handler.endings.remove(ending)
        is_installed = signal.getsignal(number) is handler
        if not handler.endings and is_installed:
            signal.signal(number, handler.earlier)
