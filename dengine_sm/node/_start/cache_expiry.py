"""Deletes the cache directories of shared logs that no process has used for a week.

A cache that may be the last copy of its data stays: one whose log was found lost, one with a
diverged state, and the newest one that was set aside for each URL.
"""

import logging
import time
from contextlib import suppress
from pathlib import Path

from dengine_sm.errors import StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors
from dengine_sm.node._state.data_directory import DIVERGED, LAST_COPY, DataDirectory
from dengine_sm.plugins._locations.log_urls import CACHE_NAME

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
            if child.name not in ("LOCK", ".connect", LAST_COPY):
                child.rename(kept / child.name)

    logger.warning(
        "%s was deleted or replaced since this computer last used it; the cache of the earlier "
        "log is kept in %s. Delete that directory once you no longer need its data. If this log is "
        "replaced again, it expires within %d days",
        *(name, kept, _UNUSED_DAYS),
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
            if _may_be_last_copy(sibling):
                continue

            used_s = max(path.stat().st_mtime for path in (sibling, *sibling.glob("log/PLACE")))
            if used_s < limit_s:
                lock = DirectoryLock(sibling)
                lock.acquire()
                try:
                    remove_directory(sibling)
                finally:
                    lock.release()


def _may_be_last_copy(cache: Path) -> bool:
    if any((cache / name).exists() for name in (DIVERGED, LAST_COPY)):
        return True

    name, is_set_aside, _ = cache.name.partition("-old-")
    return bool(is_set_aside) and cache == max(cache.parent.glob(f"{name}-old-*"), default=None)
