"""Keeps what a plugin prints at its import out of the JSON or TOML output of the command line.

Only the command line turns this on; a program's standard output is its own.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Hashable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress

_STDOUT = 1
_STDERR = 2

_diverted: set[Hashable] | None = None
"""What has been imported during the present command; None outside the command line."""
_has_imported = False


def has_imported() -> bool:
    """Tell whether this process has begun to import a plugin, or a module that the user named."""
    return _has_imported


@contextmanager
def diverting_import_output(*, is_on: bool = True) -> Iterator[None]:
    """Enable the redirection by `importing` during a block, or disable it if `is_on` is false."""
    global _diverted

    before = _diverted
    _diverted = set() if is_on else None
    try:
        yield
    finally:
        _diverted = before


@contextmanager
def importing(what: Hashable) -> Iterator[None]:
    """Send what a block prints while it imports `what` to standard error, not standard output.

    This has an effect only within `diverting_import_output`, and only the first time for each
    `what`. A later block is left alone, because it may run in a thread while the command prints
    its result.
    """
    global _has_imported

    _has_imported = True
    if _diverted is None or what in _diverted or sys.stderr is None:
        yield
        return

    _diverted.add(what)
    with ExitStack() as stack:
        with suppress(OSError):  # the process has no such descriptor
            stack.enter_context(_diverted_descriptor())
        if not _is_own_stdout():
            stack.enter_context(redirect_stdout(sys.stderr))
        yield


def _is_own_stdout() -> bool:
    """Tell whether `sys.stdout` writes to the standard output of the process.

    If so, `importing` does not replace that object, because a plugin may keep a reference to it.
    """
    with suppress(AttributeError, OSError, ValueError):
        return sys.stdout.fileno() == _STDOUT
    return False


@contextmanager
def _diverted_descriptor() -> Iterator[None]:
    """Point the descriptor of standard output at standard error during the block.

    This diverts the output of Python, of native code and of child processes alike.
    """
    _flush_python_output()
    original = os.dup(_STDOUT)
    try:
        os.dup2(_STDERR, _STDOUT)
        yield
    finally:
        _flush_python_output()
        _flush_native_output()
        os.dup2(original, _STDOUT)
        os.close(original)


def _flush_python_output() -> None:
    for stream in (sys.stdout, sys.__stdout__):
        if stream is not None:
            with suppress(OSError, ValueError):
                stream.flush()


def _flush_native_output() -> None:
    with suppress(ImportError, OSError, AttributeError):  # a Python may lack ctypes
        import ctypes

        ctypes.CDLL(None).fflush(None)
