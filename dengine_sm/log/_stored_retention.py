"""Stores a data directory's retention, so that a start without that setting deletes no history."""

from __future__ import annotations

import logging
import math
import os
from contextlib import suppress
from pathlib import Path

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.config import HistorySection, NodeConfig
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file, storage_errors, write_file
from dengine_sm.log._retention import covering, history_in

FOLDER = ".connect"
"""The folder of the files in a data directory."""
FILES = f"{FOLDER}/history", f"{FOLDER}/retention"
"""The two files that store the retention.

A data directory of 0.3.0 has only the first file. Processes of 0.15.0 write and expect both files.
"""

logger = logging.getLogger("dengine_sm.node")


class StoredRetention:
    """The retention that a data directory was last given; any process may read and write it."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir / FOLDER
        self._paths = [data_dir / name for name in FILES]

    def exists(self) -> bool:
        """Tell whether a retention was ever stored."""
        return all(map(os.path.exists, self._paths))

    def read(self) -> HistorySection:
        """Return the retention; if the two files differ, one that keeps what either keeps."""
        return covering(*map(_retention_in, self._paths))

    def write(self, retention: HistorySection) -> None:
        """Store a retention durably; if the disk refuses, log a warning."""
        try:
            with storage_errors(self._folder, "create"):
                self._folder.mkdir(mode=0o700, exist_ok=True)
            for path in self._paths:
                write_file(path, encode(retention.limits))
        except StorageError as exc:  # another process may be writing the same retention
            if retention != self.read():
                logger.warning("the retention of the history stays as it was: %s", exc)

    def inherit(self, retention: HistorySection) -> None:
        """Store the retention of the data's source, unless the directory has one of its own."""
        if retention != HistorySection() and not self.exists():
            self.write(retention)

    def delete(self) -> None:
        """Delete the retention of a restore that has failed."""
        if any(map(os.path.exists, self._paths)):
            for path in self._paths:
                path.unlink(missing_ok=True)
            with suppress(OSError):  # workers may have other files there
                self._folder.rmdir()

    def warn_of_zeros(self, config: NodeConfig) -> None:
        """Warn if a configuration has two limits of 0, which do not end the stored retention."""
        has_zeros = history_in(config) is None and config.history.is_given("max_age_s")
        if has_zeros and self.read() != config.history:
            warn_once(
                logger.name,
                "[history] with two limits of 0 keeps the stored retention. To end it, give only "
                "max_age_s = 0; in Python, write HistorySection(max_age_s=0), with the integer 0",
            )

    def written_ns(self) -> int:
        """Return when the retention was stored; 0 if that is not known."""
        try:
            return self._paths[-1].stat().st_mtime_ns
        except OSError:
            return 0


def _retention_in(path: Path) -> HistorySection:
    try:
        return HistorySection(*decode_prefix(read_file(path)))
    except StorageError as exc:  # while the file is unreadable, all history is kept
        is_absent = isinstance(exc.__cause__, FileNotFoundError | NotADirectoryError)
        return HistorySection(max_age_s=0.0 if is_absent else math.inf)
