"""Reads the state that a node has in use, from any process and without the directory's lock."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

from dengine_sm._adapters.capabilities import engine_of
from dengine_sm.config import NodeConfig
from dengine_sm.contract import destroy_method
from dengine_sm.errors import StorageError
from dengine_sm.files import storage_errors
from dengine_sm.node._state.data_directory import DataDirectory, stored_by
from dengine_sm.plugins import Backend, find, structure_options
from dengine_sm.plugins._loader.load import ON, with_installed_names
from dengine_sm.plugins._loader.structure import check_shared_reader
from dengine_sm.storage._seal_and_scrub import may_read_unchecked
from dengine_sm.storage._shared import CheckedReader
from dengine_sm.storage.engine import Engine, View, shared_reader_method


class SharedRows:
    """Reads the rows in a node's storage files, while another process may be writing them.

    `open_shared_rows` makes it. Any thread may call the methods.

    Args:
        data_dir: the node's data directory.
        directory: the folder with the state's files.
        reader: the open reader of those files.
        is_in_use: reads the file `STATE`, and tells whether it names the reader's state.
    """

    def __init__(
        self, data_dir: Path, directory: Path, reader: CheckedReader, is_in_use: Callable[[], bool]
    ) -> None:
        self.directory = directory
        self.view: Callable[[], View] = reader.view
        """Returns a view of the present rows.

        It may raise the engine's own exceptions, and raises `StorageError` after `close`.
        """
        self.closed = threading.Event()
        self._reader = reader
        self._record = os.fspath(data_dir / "STATE")
        self._is_in_use = is_in_use
        self._confirmed: tuple[int, int] | None = None
        """The inode and change time of the file `STATE`, when it last named this reader's folder.

        That file names the storage folder that the node uses. While these two values stay the same,
        `is_current` need not read the file.
        """

    def close(self) -> None:
        """Close the reader. An open view keeps the files open until it is closed or dropped."""
        self.closed.set()
        self._reader.close()

    def is_current(self) -> bool:
        """Tell whether the node still uses these storage files. This usually costs one `stat`."""
        try:
            # The `stat` comes before the file is read. In the other order, a file that is replaced
            # in between would count as confirmed.
            status = os.stat(self._record)
            if (version := (status.st_ino, status.st_ctime_ns)) != self._confirmed:
                if not self._is_in_use():
                    return False
                self._confirmed = version
        except (FileNotFoundError, NotADirectoryError, PermissionError, StorageError):
            return False
        return True


def open_shared_rows(
    data_dir: Path, config: NodeConfig | None, *, is_readonly: bool = False
) -> SharedRows | None:
    """Open the state of a `Machine` for reading, whether or not a node runs.

    Args:
        data_dir: the node's data directory.
        config: the configuration, whose options are used if they are for the storage that holds the
            state.
        is_readonly: whether the caller is a read-only connection. It may belong to any user, and
            there may be no running node that has checked the files, so further checks apply.

    Returns:
        None if the storage has no shared readers.

    Raises:
        StorageError: there is no state, or it cannot be trusted until a node has started.
        PluginError, ConfigError: the storage does not load, or its options are wrong.
    """
    data_dir = data_dir.absolute()
    if not (name := stored_by(data_dir)):
        raise StorageError(f"{data_dir}: has no state that is recorded as sound", path=data_dir)

    _, is_on_plugin, storage = name.rpartition(ON)
    if not is_on_plugin:
        return None

    backend = find(Backend, storage)
    section = with_installed_names(config or NodeConfig()).state_machine
    is_configured = storage == (section.storage or section.backend)
    options = structure_options(backend, section.options if is_configured else {})
    sample = backend.create(data_dir, options)  # touches nothing (START-1)
    if shared_reader_method(engine_of(sample)) is None:
        return None

    needs_identity = destroy_method(sample) is not None

    def find_state() -> tuple[Path, int, int]:
        with storage_errors(data_dir, "find the state"):
            path = DataDirectory(data_dir).readable_state(name, backend.survives, needs_identity)
            status = path.stat()
        # The inode is part of the result, because a restore makes a new directory of the same name.
        return path, status.st_dev, status.st_ino

    state = find_state()
    engine = engine_of(backend.create(state[0], options))
    check_shared_reader(name, engine)
    if is_readonly:
        _require_safe(state[0], engine)

    reader = CheckedReader(state[0], engine)
    return SharedRows(data_dir, state[0], reader, lambda: find_state() == state)


def _require_safe(state: Path, engine: Engine) -> None:
    with storage_errors(state, "read"):
        # A reader may create lock files, and the node could not use those of another user.
        # The file STATE belongs to the user who has last started a node.
        owners = [path.stat().st_uid for path in (state, state.with_name("STATE"))]
        if os.geteuid() not in owners or not os.access(state, os.W_OK):
            raise StorageError(f"{state}: belongs to another user, or is not writable", path=state)
        if not may_read_unchecked(state, engine):
            raise StorageError(f"{state}: only a node could check these files", path=state)
