"""Identifies what a data directory holds, before anything in it is locked or written.

A damaged file is ignored here, because the code that reads it later may fall back to another file,
or rebuild the state. An intact file of an unknown version must stop the node instead: replaying or
replacing it would lose data.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from dengine_sm._base.system.shortage import is_shortage, matching, suppress_unless_shortage
from dengine_sm.errors import DataLossError, SnapshotError, SnapshotFormatError, StorageError
from dengine_sm.files import read_file, storage_errors
from dengine_sm.log._embedded import check_version
from dengine_sm.node._first_release import UPGRADING
from dengine_sm.node._state.data_directory import DataDirectory, _read_record
from dengine_sm.snapshots import describe

_DIGITS = "[0-9]" * 20
_SEGMENTS = f"log/{_DIGITS}.log"
_SNAPSHOTS = f"snapshots/{_DIGITS}-{_DIGITS}"
_OWN = (_SEGMENTS, _SNAPSHOTS, "log/SYNCED", "log/NODE")


def _has(data_dir: Path, *patterns: str) -> bool:
    with storage_errors(data_dir, "open"):
        return any(matching(data_dir, pattern) for pattern in patterns)


def _is_own(data_dir: Path) -> bool:
    """Tell whether a directory has files that a node wrote, in the present layout.

    Another program may have a file named `STATE` too, so that file counts only if its checksum is
    valid.
    """
    if _has(data_dir, *_OWN):
        return True
    for name in ("STATE", "STATES"):
        with suppress_unless_shortage(StorageError):
            if read_file(data_dir / name):
                return True
    return False


def is_first_release(data_dir: Path) -> bool:
    """Tell whether a data directory still has to be converted from the first release's layout.

    The first release is the 0.1 preview of commit d706cf8. An interrupted conversion counts too.
    """
    if _has(data_dir, f"{UPGRADING}/log"):
        return True
    # This file decides even beside files of the present layout, because a node of a cluster writes
    # its new files before the old ones are moved away.
    with suppress(OSError):
        if (data_dir / "log" / "IDENTITY").read_bytes().startswith(b"DSMC"):
            return True
    old_patterns = (
        "log/META",
        "log/entries/*.seg",
        "snapshots/snapshot-*.dsnap",
        "state_machine/LOCK",
    )
    return _has(data_dir, *old_patterns) and not _is_own(data_dir)


def refuse_foreign(data_dir: Path) -> None:
    """Raise `DataLossError` if a directory has files, but none that a node has written."""
    with storage_errors(data_dir, "open"):
        if DataDirectory(data_dir).is_empty() or _is_own(data_dir):
            return
        names = ", ".join(sorted(repr(path.name) for path in data_dir.iterdir())[:4])
    raise DataLossError(
        f"{data_dir}: not a data directory of dengine-sm: it holds {names}, and the commit log is "
        "missing; expected a node's directory or an empty one; nothing was changed",
        path=data_dir,
    )


def stored_formats(data_dir: Path) -> dict[Path, str]:
    """Check the versions of STATE, log and snapshots; return the machine formats that they name.

    Raises:
        StorageError, SnapshotError: a version is unknown.
    """
    formats = {}
    if record := _read_record(data_dir):
        formats[data_dir / "STATE"] = record.format
    elif _has(data_dir, "STATE"):
        refuse_foreign(data_dir)  # a node would overwrite another program's file STATE

    with storage_errors(data_dir, "open"):
        for path in data_dir.glob(_SEGMENTS):
            # A running node may have purged the file; taking the lock will report that node.
            with suppress(FileNotFoundError):
                check_version(path)

        for path in sorted(data_dir.glob(_SNAPSHOTS)):
            try:
                formats[path] = describe(path).metadata.format
            except SnapshotFormatError:
                raise
            except (SnapshotError, StorageError) as exc:
                if is_shortage(exc):
                    raise

    return {path: name for path, name in formats.items() if name}
