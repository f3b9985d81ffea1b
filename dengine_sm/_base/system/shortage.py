"""Recognizes errors that come from a shortage of file descriptors, memory or threads.

Much code takes a file that it cannot read for damaged or missing, and goes on without it. During a
shortage, that code would rebuild a sound state, or skip a sound snapshot.
"""

from __future__ import annotations

import errno
import fnmatch
import gc
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dengine_sm._base.system.platform import IS_FREE_THREADED, has_free_descriptors
from dengine_sm.errors import DEngineError, StorageError

_NUMBERS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_MEMORY_TEXTS = (
    *(os.strerror(errno.ENOMEM), "out of memory", "MemoryError", "bad_alloc"),
    *("PyObject pointer is null", "(*writer).obj.is_null()"),  # the panics of cbor2
)
_NO_THREAD = "can't start new thread"
_TEXTS = (*map(os.strerror, _NUMBERS), *_MEMORY_TEXTS, _NO_THREAD)
_ABOUT_DATA = (DEngineError, ValueError, LookupError, TypeError, AssertionError)
"""The errors whose messages are not searched, because they may quote the user's data."""
_SPARE_DESCRIPTORS = 16
"""With fewer free descriptors, any failure of a library may be due to the shortage. The number is
more than 0, because a library that fails closes the files that it has opened so far.
"""
_WITHOUT_MEMORY = (MemoryError, SystemError)
"""Python raises `SystemError` if it had no memory left to pass a `MemoryError` on to a caller."""
_RESERVE_BYTES = (52 if IS_FREE_THREADED else 20) << 20
"""This is enough for the stacks of two threads, and for the objects that a stop creates.

Free-threaded Python takes memory from the system in segments of 32 MiB, so it needs one more.
"""

_reserve: list[mmap.mmap] = []


def _reported(error: BaseException | None) -> BaseException | None:
    """Return the first exception in an error's chain of causes that reports a shortage, or None.

    The search begins with the error itself.
    """
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, MemoryError) or getattr(error, "errno", None) in _NUMBERS:
            return error
        # Libraries often have only the system's message.
        if not isinstance(error, _ABOUT_DATA) and any(text in str(error) for text in _TEXTS):
            return error
        error = error.__cause__ or error.__context__
    return None


def is_shortage(error: BaseException | None) -> bool:
    """Tell whether an error, or one that caused it, reports a shortage."""
    return _reported(error) is not None


def lack_of_memory(error: BaseException) -> str:
    """Return a phrase such as "memory ran out" if an error or one of its causes reports that.

    Otherwise, the result is empty.
    """
    shortage = _reported(error)
    if isinstance(shortage, MemoryError) or getattr(shortage, "errno", None) == errno.ENOMEM:
        return "memory ran out"
    if _NO_THREAD in str(shortage):  # a thread needs memory for its stack
        return "memory or threads ran out"
    return "memory ran out" if any(text in str(shortage) for text in _MEMORY_TEXTS) else ""


def keep_reserve() -> None:
    """Set memory aside for the stop after a `MemoryError`, once for the process.

    Without memory, a thread cannot hand its error to the event loop, and Python waits forever for a
    new thread that cannot begin. The reserve counts against the process's memory limit, but uses no
    physical memory, because its pages are never touched.
    """
    if not _reserve:
        with suppress(OSError):
            _reserve.append(mmap.mmap(-1, _RESERVE_BYTES, mmap.MAP_PRIVATE))


def _unmap_reserve() -> None:
    """Close the mapping; dropping it in another thread is not enough on free-threaded Python."""
    if not _reserve:  # raising an `IndexError` would need memory
        return

    try:  # noqa: SIM105 - `suppress` would need memory
        _reserve.pop().close()
    except IndexError:  # another thread was faster
        pass


def free_reserve(error: BaseException) -> None:
    """Free the memory that `keep_reserve` has set aside, if `error` may mean that memory ran out.

    An exception handler calls this before it allocates anything.
    """
    if isinstance(error, _WITHOUT_MEMORY):
        _unmap_reserve()


def release_memory(error: BaseException) -> None:
    """Free as much memory as possible, if an error says that memory ran out.

    This frees what `keep_reserve` has set aside, and drops the tracebacks of the error and its
    causes. The frames in those tracebacks hold the objects that have filled the memory. They may
    also hold a read view, and closing the state would wait forever for that view.
    """
    free_reserve(error)
    if not lack_of_memory(error):
        return

    _unmap_reserve()
    errors = [error]
    for current in errors:
        current.__traceback__ = None
        causes = current.__cause__, current.__context__
        errors += [cause for cause in causes if cause is not None and cause not in errors]
    gc.collect()


def require_memory(size_bytes: int) -> None:
    """Raise `MemoryError` unless the process may allocate `size_bytes`.

    The test only maps the memory, and touches none of its pages.
    """
    try:
        mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE).close()
    except OSError as exc:
        raise MemoryError(f"{size_bytes} bytes are not available") from exc


def raise_if_shortage(error: BaseException, place: Path | str) -> None:
    """Raise a plain `StorageError` if a shortage may have caused an error at `place`.

    Call this before an error of an engine or a machine is taken for damage. Some libraries hide the
    cause, as SQLite does, so this also looks at how many descriptors the process has left.
    """
    path = place if isinstance(place, Path) else None
    cause = error
    if (shortage := _reported(error)) is None:
        if has_free_descriptors(_SPARE_DESCRIPTORS):
            return
        shortage = cause = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        cause.__cause__ = error
    elif type(error) is StorageError:
        raise error

    text = str(shortage) or "out of memory"
    if shortage is not error:
        text = str(error) if text in str(error) else f"{text}, which may have caused: {error}"

    raise StorageError(text if str(place) in text else f"{place}: {text}", path=path) from cause


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the paths that match a pattern, like `directory.glob`, but raise during a shortage.

    Since Python 3.13, `glob` takes a directory that it cannot open for an empty one. This function
    does so too, unless the error reports a shortage. Only the last part of `pattern` may have
    wildcards.
    """
    path = directory / pattern
    with suppress_unless_shortage(OSError):
        return [path.parent / name for name in fnmatch.filter(os.listdir(path.parent), path.name)]
    return []


@contextmanager
def suppress_unless_shortage(*errors: type[Exception]) -> Iterator[None]:
    """Ignore some errors of a block, as `contextlib.suppress` does, but never a shortage."""
    try:
        yield
    except errors as exc:
        if is_shortage(exc):
            raise
