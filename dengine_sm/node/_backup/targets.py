"""Turns a path or a URL into a backup target."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path
from typing import TypeVar, cast
from urllib.parse import unquote, urlsplit

from dengine_sm._base.signatures import methods_of, mismatches
from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import directory_path, expanded
from dengine_sm.backup import (
    MAX_DELETED_NAMES,
    BackupTarget,
    SupportsBulkDelete,
    SupportsListFrom,
)
from dengine_sm.errors import ConfigError
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.plugins import (
    BackupBackend,
    find_by_scheme,
    without_secrets,
)
from dengine_sm.plugins._loader.backup_target import check_strictly, load_target

T = TypeVar("T")

SUPPLIED: ContextVar[Mapping[str, Callable[[], BackupTarget]]] = ContextVar("SUPPLIED")
"""Factories of targets that no plugin registers, by URL. The conformance kit uses this to give a
node the target of a test's fixture.
"""


def open_target(where: str | os.PathLike[str]) -> BackupTarget:
    """Return the target for a directory or a URL; this touches no network and creates nothing.

    Raises:
        ConfigError: the path or the URL is malformed.
        PluginError: no installed plugin has the scheme, or its target breaks the contract.
    """
    where = os.fspath(where)
    if supplied := SUPPLIED.get({}).get(where):
        return supplied()

    scheme = inputs.scheme(where).partition("+")[0]
    url = inputs.unquote(where)
    try:
        if scheme in ("", "file"):
            return DirectoryTarget(_directory(url if scheme else where))
        return load_target(scheme, url)
    except (ValueError, ConfigError) as exc:
        text = without_secrets(f"the backup target is wrong: {exc}", url)

    # The error is raised outside the `except` block, so that it has no context that quotes the URL.
    raise ConfigError(text)


def _directory(text: str) -> Path:
    if inputs.scheme(text):
        url = urlsplit(text)
        if url.netloc not in ("", "localhost") or url.query or url.fragment or not url.path:
            raise ValueError("expected file:///ABSOLUTE/PATH, with three slashes")
        return Path(unquote(url.path))
    if not inputs.unquote(text):
        raise ValueError("expected a directory or a URL, observed an empty text")
    return directory_path(expanded(text))


def plugin_name(where: str) -> str:
    """Return the name of the plugin that handles a backup's URL; `directory` for a path."""
    scheme = inputs.scheme(where).partition("+")[0]
    return "directory" if scheme in ("", "file") else find_by_scheme(BackupBackend, scheme).name


def check_url(where: str) -> None:
    """Check a backup target more strictly than a node does.

    This also refuses a target that has no `delete` or shows a password, which a node tolerates.

    Raises:
        ConfigError, PluginError: see `open_target`.
    """
    with closing(open_target(where)) as target:
        check_strictly(plugin_name(where), target, where)


def optional(target: BackupTarget, protocol: Callable[..., T]) -> T | None:
    """Return `target` if it implements an optional protocol, such as bulk deletion; else None.

    The method's signature has to fit, because a target may use the same name for another purpose. A
    method that is only forwarded by `__getattr__` does not count. The target may be a wrapper that
    renames objects, and a forwarded call would skip the renaming.
    """
    [(name, expected)] = methods_of(cast("type", protocol)).items()
    if inspect.getattr_static(target, name, expected) is expected:
        return None
    return None if mismatches(expected, getattr(target, name)) else cast("T", target)


def list_from(target: BackupTarget, prefix: str, after: str) -> Sequence[str]:
    """Return the object names that start with `prefix` and sort after `after`.

    If the target has no `list_from` of its own, this filters the result of its `list`.
    """
    if (seeking := optional(target, SupportsListFrom)) is not None:
        return seeking.list_from(prefix, after)
    return [name for name in target.list(prefix) if name > after]


def delete_many(target: BackupTarget, names: Sequence[str]) -> None:
    """Delete objects in any order: in bulk if the target supports that, and else one by one."""
    if (bulk := optional(target, SupportsBulkDelete)) is not None:
        for offset in range(0, len(names), MAX_DELETED_NAMES):
            bulk.delete_many(names[offset : offset + MAX_DELETED_NAMES])
    else:
        for name in names:
            target.delete(name)
