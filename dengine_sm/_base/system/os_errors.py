"""Makes the text of an `OSError` say which files, and which missing feature, it is about."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOLCK, errno.EINVAL)
"""The errors with which a file system refuses a call that it does not implement."""


def missing_feature_in(message: str) -> str:
    """Return advice if a library's message may mean that the file system lacks a feature."""
    numbers = errno.ENOLCK, errno.ENODEV, errno.ENOTSUP, errno.ENOSYS, errno.EPERM
    if any(os.strerror(number) in message for number in numbers):
        return " (this backend may need a file system with file locks, mmap or hard links)"
    return ""


def note_need(error: OSError, feature: str, *, may_be_denied: bool = False) -> None:
    """Add to an error's text that the file system needs `feature`, if the error suggests so.

    `may_be_denied` says that some file systems report the missing feature as a missing permission.
    """
    if error.errno in UNSUPPORTED or (may_be_denied and error.errno == errno.EPERM):
        error.strerror = f"{error.strerror} (this needs a file system with {feature})"


@contextmanager
def needing(feature: str, *, may_be_denied: bool = False) -> Iterator[None]:
    """Run a block that needs a `feature` of the file system, such as file locks.

    If the block raises an `OSError` that suggests a missing feature, `note_need` adds the name of
    the feature to the error's text.
    """
    try:
        yield
    except OSError as exc:
        note_need(exc, feature, may_be_denied=may_be_denied)
        raise


def reason_of(error: OSError, path: Path) -> str:
    """Return the text of an `OSError` with the files that it names, unless it names only `path`."""
    named = (error.filename, error.filename2)
    files = [os.fsdecode(name) for name in named if isinstance(name, str | bytes | os.PathLike)]
    if not error.strerror or files in ([], [str(path)]):
        return str(error.strerror or error)
    return f"{error.strerror}: {' -> '.join(map(repr, files))}"
