"""The library's only handler of SIGTERM and Ctrl-C in a user's program.

It is installed while a start listens for these signals, or while serving replaces the default
action of SIGTERM. Afterwards the earlier handler is put back, unless the program has set another.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from types import FrameType

from dengine_sm._base.system.first_process import is_default


class _Handler:
    """Replaces a signal's handler, and calls the earlier handler first.

    All its users share one instance for each signal, because they may end in any order.
    """

    def __init__(self, number: signal.Signals) -> None:
        self._number = number
        self.earlier = signal.getsignal(number)
        self.listeners: list[Callable[[int], object]] = []
        self.instead_of_default: Callable[[], None] | None = None
        self._has_told = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.instead_of_default is not None:
            self.instead_of_default()
            return

        if callable(self.earlier) and not is_default(self.earlier):
            self.earlier(number, frame)
        # Only the first signal is passed on, because a second exit would interrupt the first.
        if self.listeners and not self._has_told:
            self._has_told = True
            self.listeners[-1](number)

    def uninstall_if_unused(self) -> None:
        is_used = self.listeners or self.instead_of_default is not None
        is_installed = signal.getsignal(self._number) is self
        if is_installed and not is_used:
            signal.signal(self._number, self.earlier)


def _handler_of(number: signal.Signals) -> _Handler:
    current = signal.getsignal(number)
    return current if isinstance(current, _Handler) else _Handler(number)


@contextmanager
def listening_to(number: signal.Signals, listener: Callable[[int], object]) -> Iterator[None]:
    """Tell `listener` of the first such signal during the block, after the program's own handler.

    Raises:
        ValueError: this is not the main thread.
    """
    handler = _handler_of(number)
    if handler.earlier in (signal.SIG_IGN, None):  # None, a handler in C, cannot be put back
        yield
        return

    handler.listeners.append(listener)
    try:
        signal.signal(number, handler)
        yield
    finally:
        handler.listeners.remove(listener)
        handler.uninstall_if_unused()


def replace_default_of_sigterm(action: Callable[[], None]) -> None:
    """Have SIGTERM call `action`, if it has its default action. Call this in the main thread."""
    handler = _handler_of(signal.SIGTERM)
    if not is_default(handler.earlier):
        return

    _reset_in_forks()
    handler.instead_of_default = action
    with suppress(ValueError):  # only the main interpreter can handle signals
        signal.signal(signal.SIGTERM, handler)


def restore_default_of_sigterm() -> None:
    """Undo `replace_default_of_sigterm`. Call this in the main thread."""
    handler = _handler_of(signal.SIGTERM)
    handler.instead_of_default = None
    handler.uninstall_if_unused()


@cache
def _reset_in_forks() -> None:
    """Give each forked child the default action of SIGTERM back.

    Python forgets a signal that a child has caught before its fork hooks run. A child that is
    terminated right after its start would then live on. So SIGTERM is blocked during the fork.
    """
    forking = threading.local()

    def block() -> None:
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        forking.was_unblocked = signal.SIGTERM not in blocked

    def unblock() -> None:
        if getattr(forking, "was_unblocked", False):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def reset() -> None:
        handler = signal.getsignal(signal.SIGTERM)
        if isinstance(handler, _Handler):
            signal.signal(signal.SIGTERM, handler.earlier)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)
