"""The file `.options`, in which a directory notes which options of its backend a node has set.

The file has only the options' names, because a value may be a secret. A missing or damaged file
means that the options are unknown. `_admin/missing_options.py` decides what a tool does if its own
configuration lacks one of these options.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.shortage import suppress_unless_shortage
from dengine_sm._loader.load import DEFAULT_STORAGE, ON
from dengine_sm._loader.options import SetOptions
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file, write_file
from dengine_sm.node._state.data_directory import OPTIONS, DataDirectory, stored_by

_VERSION = 1

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class NotedOptions:
    """Options that the last node in a directory had set to other values than their defaults."""

    backend: str
    names: frozenset[str]

    def __bool__(self) -> bool:
        return bool(self.names)

    def __str__(self) -> str:
        noun = "option" if len(self.names) == 1 else "options"
        return f"the {noun} {', '.join(sorted(self.names))} of {self.backend!r}"

    def missing_in(self, options: SetOptions) -> NotedOptions:
        """Return those of these options that are not set in `options`, and so have their defaults.

        If `options` is for another backend, all of these options are missing.
        """
        is_same_backend = options.backend == self.backend
        return attrs.evolve(self, names=self.names - options.changed) if is_same_backend else self


def noted_in(data_dir: Path) -> NotedOptions | None:
    """Return the options that the last node in a directory had set; None if they are unknown."""
    noted = _read(data_dir)

    # In a directory whose backend 0.13.0 or earlier has switched, the file names the old backend.
    backend = stored_by(data_dir).rpartition(ON)[2]
    return noted if noted is not None and backend in ("", noted.backend) else None


def _read(data_dir: Path) -> NotedOptions | None:
    with suppress_unless_shortage(StorageError, ValueError):
        match decode(read_file(data_dir / OPTIONS)):
            case [int(version), str(backend), list(names)] if version == _VERSION:
                return NotedOptions(backend, frozenset(map(str, names)))
    return None


def warn_of_missing(directory: DataDirectory, options: SetOptions) -> None:
    """Warn if a starting node lacks options that the last node in its directory had set.

    This is only a warning, because an operator may have removed the options on purpose.
    """
    if directory.is_new or directory.is_restored:
        # The file may be left from earlier data, because `rm -r DATA/*` skips names with a dot.
        _forget(directory.path)
        return

    noted = noted_in(directory.path)
    is_switch = noted is not None and options.backend not in ("", noted.backend)
    if noted is None or is_switch:  # a change of backend has a warning of its own
        return

    if missing := noted.missing_in(options):
        logger.warning(
            "%s: the last node had set %s, but this node has not. Unless you have removed that on "
            "purpose, stop this node, and give its configuration file as --target, or to connect",
            directory.path,
            missing,
        )


def note(data_dir: Path, options: SetOptions) -> None:
    """Write to the file `.options` which options a node that has started has set.

    Without a backend, or for one in `DEFAULT_STORAGE`, the file is removed instead. A failed write
    is ignored, so that a full disk does not keep the node from serving.
    """
    if options.backend in ("", *DEFAULT_STORAGE):
        _forget(data_dir)
        return

    noted = NotedOptions(options.backend, options.changed)
    if noted != _read(data_dir):
        with suppress(StorageError):
            write_file(data_dir / OPTIONS, encode([_VERSION, noted.backend, sorted(noted.names)]))


def _forget(data_dir: Path) -> None:
    with suppress(OSError):
        (data_dir / OPTIONS).unlink()
