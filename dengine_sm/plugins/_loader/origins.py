"""Remembers from which distribution each plugin of this process was imported.

The installed version may be a later one, because pip can upgrade a plugin while a node runs.
"""

from __future__ import annotations

import sys
from importlib.metadata import EntryPoint
from types import ModuleType
from weakref import WeakKeyDictionary

import attrs

from dengine_sm._base.installation import BUILT_IN_MODULES, distribution_label
from dengine_sm.plugins._loader.hooks import Backend, BackupBackend, LogBackend

_KINDS: dict[type, str] = {Backend: "backend", LogBackend: "log", BackupBackend: "backup target"}


@attrs.frozen
class PluginStatus:
    """A plugin that a node runs."""

    kind: str
    """`backend`, `log` or `backup target`."""
    name: str
    distribution: str
    """The name under which pip has installed it; its module if it has no metadata."""
    version: str
    """The version that the node has imported; empty if the plugin has no metadata."""

    def __str__(self) -> str:
        label = f"{self.distribution} {self.version}".strip()
        return f"{self.kind} {self.name} ({label})"


_first_labels = WeakKeyDictionary[ModuleType, str]()
_loaded: dict[tuple[type, str], PluginStatus] = {}
_entry_points: dict[tuple[type, str], EntryPoint] = {}


def note_origin(point: EntryPoint, kind: type, name: str) -> None:
    """Remember the entry point, distribution and version of the plugin that has registered `name`.

    A node shows the last two in its status, except for built-in backends and logs, and commands.
    """
    _entry_points[kind, name] = point
    if kind not in _KINDS or point.module in BUILT_IN_MODULES:
        return

    label = distribution_label(point.dist) if point.dist else point.module
    if isinstance(module := sys.modules.get(point.module), ModuleType):
        label = _first_labels.setdefault(module, label)

    distribution, _, version = label.partition(" ")
    _loaded[kind, name] = PluginStatus(_KINDS[kind], name, distribution, version)


def entry_point_of(kind: type, name: str) -> EntryPoint | None:
    """Return the entry point through which a name was last loaded; None if it never was."""
    return _entry_points.get((kind, name))


def origins_of(kind: type, name: str) -> tuple[PluginStatus, ...]:
    """Return the plugin that has registered a name, as a tuple of one item.

    The tuple is empty for a built-in backend or log, and for a name that was never loaded.
    """
    status = _loaded.get((kind, name))
    return () if status is None else (status,)
