"""The target under test: how the kit gets scratch backups, retries calls and hides secrets."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from dengine_sm.backup import (
    BackupTarget,
    ObjectExistsError,
    SupportsBulkDelete,
    SupportsListFrom,
    TargetUnavailableError,
)
from dengine_sm.conformance._log_store.subject import PLACEHOLDER
from dengine_sm.conformance._log_store.trial import random_name
from dengine_sm.errors import ConfigError, StorageError
from dengine_sm.files import storage_errors
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.targets import check_url, open_target, optional
from dengine_sm.plugins import without_secrets

Open = Callable[[str], BackupTarget]
URL = "kit://backup"
"""A placeholder for the backup URL in the configuration of the kit's nodes. The kit arranges that
this URL opens the backup target under test.
"""


class Retrying:
    """Wraps a target, and retries its calls while it is unavailable, as a node does.

    After `timeout_s`, a call gives up and raises the target's `TargetUnavailableError`.
    """

    name = URL
    timeout_s = 30.0

    def __init__(self, target: BackupTarget) -> None:
        self.target = target
        if (seeking := optional(target, SupportsListFrom)) is not None:
            self.list_from = partial(
                self._repeat, lambda *arguments: [*seeking.list_from(*arguments)]
            )
        if (bulk := optional(target, SupportsBulkDelete)) is not None:
            self.delete_many = partial(self._repeat, bulk.delete_many)

    def _repeat(self, call: Callable[..., Any], *arguments: Any) -> Any:
        deadline_s = time.monotonic() + self.timeout_s
        pause_s = 0.002
        while True:
            try:
                return call(*arguments)
            except TargetUnavailableError:
                if time.monotonic() > deadline_s:
                    raise
            pause_s = min(2 * pause_s, 0.8)
            time.sleep(pause_s)

    def create(self, name: str, data: bytes) -> None:
        try:
            self._repeat(self.target.create, name, data)
        # An earlier attempt, whose answer was lost, may have created the object.
        except ObjectExistsError:
            if self.read(name) != data:
                raise

    def read(self, name: str) -> bytes:
        data: bytes = self._repeat(self.target.read, name)
        return data

    def list(self, prefix: str) -> Sequence[str]:
        return [*self._repeat(lambda: [*self.target.list(prefix)])]

    def delete(self, name: str) -> None:
        self._repeat(self.target.delete, name)

    def close(self) -> None:
        self.target.close()


def open_scratch(url: str, name: str) -> BackupTarget:
    """Open a throwaway backup for a test, at `url` with `name` in place of `{scratch}`."""
    target = open_target(url.replace(PLACEHOLDER, name))
    if type(target) is DirectoryTarget:  # this target never creates its own directory
        with storage_errors(Path(target.name), "create"):
            Path(target.name).mkdir(0o700, exist_ok=True)
    return target


def probe(url: str) -> list[str]:
    """Check that a URL selects an empty backup if a random name replaces its `{scratch}`.

    The result is a list of the one name that was tried.

    Raises:
        PluginError: no plugin accepts the URL, or its target breaks the contract.
        ConfigError: the URL is wrong or unreachable, or selects a backup that may be in use.
    """
    if PLACEHOLDER not in url:
        raise ConfigError(
            f"the kit writes to the backups that it tests: expected {PLACEHOLDER} in the URL, as "
            f"in --backup 's3://bucket/{PLACEHOLDER}'. It stands for a new name"
        )

    name = random_name()
    check_url(url.replace(PLACEHOLDER, name))
    with closing(Retrying(open_scratch(url, name))) as target:
        target.timeout_s = 3
        try:
            if not target.list(""):
                return [name]
            problem = "a new scratch name selects a backup with objects; the kit wrote nothing"
        except (StorageError, OSError) as exc:
            problem = without_secrets(str(exc), url)

    raise ConfigError(f"cannot test this backup target: {problem}")
