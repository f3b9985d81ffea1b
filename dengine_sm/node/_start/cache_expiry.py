"""Deletes the cache directories of shared logs that no process has used for a week."""

import logging
import time
from contextlib import suppress

from dengine_sm._locations.log_urls import CACHE_NAME
from dengine_sm.errors import StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors
from dengine_sm.node._state.data_directory import DIVERGED, DataDirectory

_UNUSED_DAYS = 7

logger = logging.getLogger("dengine_sm.node")


def set_aside(directory: DataDirectory, name: str) -> None:
    """Empty a data directory whose shared log was deleted or replaced, but keep its files.

    The directory is this host's cache of that log, and may now be the last copy of the data. So the
    files are moved to a new directory beside it.
    """
    path = directory.path
    kept = path.with_name(f"{path.name}-old-{time.time_ns()}")
    with storage_errors(path, "set aside"):
        kept.mkdir(0o700)
        # The folder `log/`, which has the log's identity, is moved last. After an interruption, the
        # next start then still sees the old identity, and repeats the move.
        for child in sorted(path.iterdir(), key=lambda candidate: candidate == directory.log):
            if child.name not in ("LOCK", ".connect"):
                child.rename(kept / child.name)

    logger.warning(
        "%s was deleted or replaced since this computer last used it; the cache of the earlier "
        "log is kept for %d days in %s",
        *(name, _UNUSED_DAYS, kept),
    )
    directory.close()
    directory.open(require_data=False)


def delete_unused(directory: DataDirectory) -> None:
    """Delete the cache directories beside `directory` that no process has used for a week.

    Each URL of a shared log has its own cache directory on this host. So one is left behind
    whenever a URL changes, as with a new password.
    """
    limit_s = time.time() - _UNUSED_DAYS * 86_400
    for sibling in directory.path.parent.iterdir():
        with suppress(OSError, StorageError):  # in use, or another process is deleting it
            if sibling == directory.path or not CACHE_NAME.fullmatch(sibling.name):
                continue
            if (sibling / DIVERGED).exists():  # a diverged state may be the only right copy
                continue

            used_s = max(path.stat().st_mtime for path in (sibling, *sibling.glob("log/PLACE")))
            if used_s < limit_s:
                lock = DirectoryLock(sibling)
                lock.acquire()
                try:
                    remove_directory(sibling)
                finally:
                    lock.release()
