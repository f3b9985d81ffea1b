"""Temporary directories. A container with a read-only root may have no place for one."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from dengine_sm._base.system.shortage import raise_if_shortage
from dengine_sm.errors import ConfigError, DEngineError, StorageError

_NOWHERE = Path(os.devnull, "no temporary directory can be made, set TMPDIR")


@contextmanager
def temporary_directory(prefix: str = "dengine-sm-", parent: Path | None = None) -> Iterator[Path]:
    """Yield a temporary directory, or raise a `ConfigError` that says how to provide one."""
    try:
        directory = TemporaryDirectory("", prefix, parent, ignore_cleanup_errors=True)
    except OSError as exc:
        raise_if_shortage(exc, "cannot make a temporary directory")
        raise no_temporary_directory(exc) from exc
    with directory as path:
        yield Path(path)


def no_temporary_directory(cause: OSError) -> ConfigError:
    """Return the error for work that needs a temporary directory, and cannot make one."""
    return ConfigError(
        f"a temporary directory is needed; set TMPDIR to a writable one ({cause.strerror})"
    )


@contextmanager
def scratch_directory(prefix: str = "dengine-sm-", fallback: Path | None = None) -> Iterator[Path]:
    """Yield a temporary directory for code that usually writes nothing to it.

    If the system has no temporary directory, the directory is made in `fallback`. If that fails
    too, this yields a path under which every write fails. If the block then raises a
    `StorageError` about that path, it is replaced by one that says why no directory was made.
    """
    with ExitStack() as stack:
        refusals: list[DEngineError] = []
        for parent in dict.fromkeys([None, fallback]):
            try:
                path = stack.enter_context(temporary_directory(prefix, parent))
                break
            except DEngineError as exc:
                refusals.append(exc)
        else:
            path = _NOWHERE

        try:
            yield path
        except StorageError as exc:
            if refusals and str(_NOWHERE) in str(exc):
                raise StorageError(str(refusals[0])) from refusals[0].__cause__
            raise
