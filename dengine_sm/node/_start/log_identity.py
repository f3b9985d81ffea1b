"""Checks which log is at a node's URL before the node opens it, and deletes unused caches."""

from __future__ import annotations

import logging
import time
from contextlib import suppress

from dengine_sm._base.threads import in_thread
from dengine_sm._locations.log_urls import CACHE_NAME, is_cache
from dengine_sm.config import NodeConfig
from dengine_sm.errors import CommitLogError, ConfigError, DataLossError, StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors
from dengine_sm.log._abilities import LogAbilities
from dengine_sm.log._local_metadata import LocalMetadata
from dengine_sm.node._state.data_directory import DIVERGED, DataDirectory

_UNUSED_DAYS = 7

logger = logging.getLogger("dengine_sm.node")


def replaced_log() -> DataLossError:
    """Return the error for a process that has used another log at the same URL."""
    return DataLossError(
        "the log at this URL was deleted or replaced while this process had it open; put it back, "
        "or start the process again to accept what is there now"
    )


def check_create(config: NodeConfig, abilities: LogAbilities) -> None:
    """Refuse `create = false` for a log that cannot tell whether it exists."""
    if not config.log.create and abilities.cluster is None:
        raise ConfigError(
            f"log.create: the log {config.log.engine!r} cannot tell whether it exists; for a data "
            "directory, set node.require_data"
        )


async def check_log_identity(
    config: NodeConfig, abilities: LogAbilities, directory: DataDirectory, known: str
) -> None:
    """Refuse to create a log where that is forbidden, and set the cache of another log aside.

    Args:
        config: the node's configuration.
        abilities: what the log can do; the log is not open yet.
        directory: the node's data directory, which is locked.
        known: the identity of the log that this process has used before, if any.
    """
    if is_cache(config):
        await in_thread(_delete_unused, directory)
    elif config.log.create:
        return
    check_create(config, abilities)
    if (asked := abilities.cluster) is None:
        return
    cached = LocalMetadata(directory.log).identity
    if config.log.create and not (known or cached):
        return
    try:
        found = await asked.find_identity(known or cached)
    except CommitLogError:
        # Opening the log checks the cached identity too, and its error names the cause.
        if config.log.create and cached:
            return
        raise
    if known and found != known:
        raise replaced_log()
    if not (found or config.log.create):
        raise CommitLogError(
            f"{asked.store.name} does not exist, and creating a log is forbidden here; check the "
            "URL, or let a service create it when it calls serve()",
            is_lasting=True,
        )
    if cached not in ("", found) and is_cache(config):
        await in_thread(_set_aside, directory, asked.store.name)


def _set_aside(directory: DataDirectory, name: str) -> None:
    """Move the cache of a replaced log aside, because it may be that log's last copy."""
    path = directory.path
    kept = path.with_name(f"{path.name}-old-{time.time_ns()}")
    with storage_errors(path, "set aside"):
        kept.mkdir(0o700)
        # The log's identity goes last, so that an interrupted move is repeated.
        for one in sorted(path.iterdir(), key=lambda one: one == directory.log):
            if one.name not in ("LOCK", ".connect"):
                one.rename(kept / one.name)
    logger.warning(
        "%s was deleted or replaced since this computer last used it; the cache of the earlier "
        "log is kept for %d days in %s",
        *(name, _UNUSED_DAYS, kept),
    )
    directory.close()
    directory.open(require_data=False)


def _delete_unused(directory: DataDirectory) -> None:
    """Delete caches that nobody uses any more, such as those of a URL with an earlier password."""
    limit_s = time.time() - _UNUSED_DAYS * 86_400
    for other in directory.path.parent.iterdir():
        with suppress(OSError, StorageError):  # in use, or another process is deleting it
            if other == directory.path or not CACHE_NAME.fullmatch(other.name):
                continue
            if (other / DIVERGED).exists():  # a diverged state may be the only right copy
                continue
            if max(one.stat().st_mtime for one in (other, *other.glob("log/PLACE"))) < limit_s:
                (lock := DirectoryLock(other)).acquire()
                try:
                    remove_directory(other)
                finally:
                    lock.release()
