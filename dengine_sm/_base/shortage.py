"""Tells a shortage of file descriptors, memory or threads from damage.

Much code takes a file that it cannot read for damaged or missing, and goes on without it. During a
shortage that would rebuild a sound state, or pass over a sound snapshot.
"""

from __future__ import annotations

import errno
import fnmatch
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dengine_sm._base.platform import has_free_descriptors
from dengine_sm.errors import DEngineError, StorageError

_NUMBERS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_TEXTS = (
    *map(os.strerror, _NUMBERS),
    *("can't start new thread", "out of memory", "MemoryError", "bad_alloc"),
    *("PyObject pointer is null", "(*writer).obj.is_null()"),  # the panics of cbor2
)
_ABOUT_DATA = (DEngineError, ValueError, LookupError, TypeError, AssertionError)
"""The errors whose messages are not searched, because they may quote the user's data."""
_SPARE_DESCRIPTORS = 16
"""With fewer free descriptors, any failure of a library may be due to the shortage. The number is
more than 0, because a library that fails closes the files that it has opened so far.
"""


def _reported(error: BaseException | None) -> BaseException | None:
    """Return the first of an error and its causes that reports a shortage."""
    seen = set[int]()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, MemoryError) or getattr(error, "errno", None) in _NUMBERS:
            return error
        # Libraries often have only the system's message.
        if not isinstance(error, _ABOUT_DATA) and any(one in str(error) for one in _TEXTS):
            return error
        error = error.__cause__ or error.__context__
    return None


def is_shortage(error: BaseException | None) -> bool:
    """Tell whether an error, or one that caused it, reports a shortage."""
    return _reported(error) is not None


def raise_if_shortage(error: BaseException, place: Path | str) -> None:
    """Raise a plain `StorageError` if a shortage may have caused an error at `place`.

    Call this before an error of an engine or a machine is taken for damage. Some libraries hide the
    cause, as SQLite does, so this also looks at how many descriptors the process has left.
    """
    path, cause = place if isinstance(place, Path) else None, error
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
    """Return what `directory.glob(pattern)` yields, but raise a shortage.

    Only the last part of `pattern` may have wildcards. Since Python 3.13, `glob` takes a
    directory that it cannot open for an empty one.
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
