"""Descriptors that a forked child must not keep: locks, listening sockets and connections.

A copy in a child would keep a directory locked, or a peer waiting, after the parent has died.
"""

from __future__ import annotations

import io
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Protocol, TypeVar
from weakref import WeakSet


class Descriptor(Protocol):
    """An object that owns a file descriptor, such as a socket or a file."""

    def fileno(self) -> int:
        """Return the number of the descriptor, or -1 after it was closed."""
        ...


D = TypeVar("D", bound=Descriptor)


class _File(io.FileIO):
    def fileno(self) -> int:
        return -1 if self.closed else super().fileno()


class _Uninherited:
    def __init__(self) -> None:
        self.descriptors: WeakSet[Descriptor] = WeakSet()
        self.lock = threading.RLock()
        """Held during a fork, and from opening a descriptor until it is in `descriptors`. A child
        would otherwise inherit a descriptor that it does not know about.
        """
        os.register_at_fork(
            before=lambda: self.lock.acquire(),
            after_in_parent=lambda: self.lock.release(),
            after_in_child=self._drop,
        )

    def _drop(self) -> None:
        self.lock = threading.RLock()
        all_numbers = [descriptor.fileno() for descriptor in self.descriptors]
        numbers = [number for number in all_numbers if number >= 0]
        self.descriptors.clear()
        if numbers:
            # The descriptors are redirected to /dev/null instead of closed. Their Python objects
            # close these numbers later. If the numbers were free until then, another file could get
            # one of them, and would be closed by mistake.
            null = os.open(os.devnull, os.O_RDONLY)
            for number in numbers:
                with suppress(OSError):
                    os.dup2(null, number, inheritable=False)
            os.close(null)


_uninherited = cache(_Uninherited)


def drop_inherited() -> None:
    """Close the parent's descriptors after a fork that has skipped Python's hooks."""
    _uninherited()._drop()


def uninherited(create: Callable[[], D]) -> D:
    """Open a descriptor that is closed in every forked child; `create` must not block."""
    registry = _uninherited()
    with registry.lock:
        descriptor = create()
        registry.descriptors.add(descriptor)
    return descriptor


def uninherited_file(path: os.PathLike[str], mode: str) -> io.FileIO:
    """Open a file that is closed in every forked child, so that no child keeps its lock."""
    return uninherited(lambda: _File(path, mode))
