"""Imports the plugin of an entry point, and asks its hooks what it registers.

A *plug* is an object that a plugin registers, such as a `Backend`, and its class is its *kind*.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from importlib.metadata import EntryPoint
from importlib.util import find_spec
from types import ModuleType
from typing import Any, NamedTuple, TypeVar

import attrs
import pluggy

from dengine_sm._base.installation import (
    BUILT_IN_MODULES,
    distribution_label,
    installed_entry_points,
)
from dengine_sm._base.reporting.import_output import importing
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.signatures import signature_of
from dengine_sm._base.version import VERSION
from dengine_sm.errors import (
    BackendLoadError,
    PluginError,
)
from dengine_sm.plugins._loader import hooks
from dengine_sm.plugins._loader.hooks import GROUP, Backend, BackupBackend, CliCommand, LogBackend
from dengine_sm.plugins._loader.origins import note_origin

Plug = TypeVar("Plug", Backend, LogBackend, BackupBackend, CliCommand)
"""A *plug* is an object that a plugin registers, and its class is its *kind*."""
UrlPlug = TypeVar("UrlPlug", LogBackend, BackupBackend)
"""A plug that a URL can select."""


class _Hook(NamedTuple):
    """The hook that returns the plugs of one kind."""

    name: str
    noun: str
    """The word that messages use for what this hook provides, such as "commit log"."""


HOOKS: Mapping[type, _Hook] = {
    Backend: _Hook("dengine_sm_backends", "backend"),
    LogBackend: _Hook("dengine_sm_commit_logs", "commit log"),
    BackupBackend: _Hook("dengine_sm_backup_targets", "backup target"),
    CliCommand: _Hook("dengine_sm_commands", "command"),
}


@attrs.frozen
class Installed:
    """An entry point of a plugin, and one object that it registers."""

    name: str
    distribution: str
    """The name and the version of the distribution that has the entry point."""
    plug: Any = None
    """The `Backend`, `LogBackend` or the like; None if the plugin does not load."""
    error: PluginError | None = None
    """Why the plugin does not load; None if it does."""


def implied_points(name: str) -> list[EntryPoint]:
    """Return an entry point for the module `dengine_sm_NAME`, if that module exists.

    A program that was bundled without its `.dist-info` directories has no entry points.
    """
    module = f"{GROUP}_{name.replace('-', '_')}"
    if not (module.isidentifier() and find_spec(module)):
        return []
    return [EntryPoint(name, module, GROUP)]


def list_plugs(kind: type[Plug], points: Iterable[EntryPoint]) -> list[Installed]:
    """Import the plugins of some entry points, and list their plugs of one kind.

    A plugin that does not load is listed with its error.
    """
    listed = []
    for point in sorted(points, key=lambda point: point.name):
        item = partial(Installed, distribution=distribution_of(point))
        try:
            listed += [item(plug.name, plug=plug) for plug in load_plugs(point, kind)]
        except PluginError as exc:
            listed.append(item(point.name, error=exc))

    return listed


def taking_scheme(scheme: str, listed: Iterable[Installed]) -> list[Any]:
    """Return the listed logs or backup targets that take the URLs of a scheme."""
    return [item.plug for item in listed if item.plug and scheme in item.plug.schemes]


def load_plugs(point: EntryPoint, kind: type[Plug]) -> list[Plug]:
    """Import the plugin of an entry point, and return its plugs of one kind.

    Only plugs with the name of this entry point are returned, because a module may have several
    entry points.
    """
    hook = HOOKS[kind].name
    is_built_in = point.value in BUILT_IN_MODULES

    # A hook may import further modules of its plugin.
    with nullcontext() if is_built_in else importing((point.value, hook)):
        plugs: list[Any] = _call_hook(point, hook)

    for plug in plugs:
        if not isinstance(plug, kind):
            problem = f": {hook} returned {plug!r:.80}, expected {kind.__name__}"
            raise _load_error(point, problem)

    _require_entry_points(point, plugs)
    plugs = [plug for plug in plugs if plug.name == point.name]

    for plug in plugs:
        note_origin(point, kind, plug.name)
    return plugs


def _call_hook(point: EntryPoint, hook: str) -> list[Any]:
    """Register the plugin of an entry point with pluggy, and return what a hook gives."""
    manager = pluggy.PluginManager(GROUP)
    manager.add_hookspecs(_specifications())

    try:
        plugin = point.load()
        _skip_annotations(plugin)
        manager.register(plugin, name=point.name)
        manager.check_pending()  # this refuses misspelt hooks

        plugs = [plug for returned in getattr(manager.hook, hook)() for plug in returned]
        if isinstance(plugin, type):  # the entry point names a `Machine`
            plugs = [attrs.evolve(plug, name=point.name) for plug in plugs]
    except (Exception, SystemExit) as exc:
        problem = f" does not load: {type(exc).__name__}: {exc}{raised_at(exc)}"
        raise _load_error(point, problem) from exc

    if point.attr and not manager.get_hookcallers(plugin):
        raise _load_error(
            point,
            f": its entry point names {point.value!r}, expected a module with a "
            f"@hookimpl function such as {hook}: define that if it is missing, "
            f'write {point.name} = "{point.module}", and install the plugin again',
        )
    return plugs


def _specifications() -> ModuleType:
    """Return a module with only the hooks, because pluggy inspects every name that `dir` lists.

    For any other kind of object, `dir` also lists the members of `object`.
    """
    module = ModuleType(hooks.__name__)
    for hook in HOOKS.values():
        setattr(module, hook.name, getattr(hooks, hook.name))
    return module


def _skip_annotations(plugin: object) -> None:
    """Keep pluggy from evaluating the annotations of a plugin's hooks on Python 3.14 and later.

    Each hook gets a `__signature__` whose annotations are text, which pluggy then uses.
    """
    names = dir(plugin) if sys.version_info >= (3, 14) else []
    for name in names:
        member = inspect.getattr_static(plugin, name, None)
        hook = member.__func__ if isinstance(member, classmethod | staticmethod) else member
        if inspect.isfunction(hook) and hasattr(hook, f"{GROUP}_impl"):
            vars(hook)["__signature__"] = signature_of(hook)


def _require_entry_points(point: EntryPoint, plugs: Sequence[Plug]) -> None:
    """Raise `PluginError` if a plugin registers a name that no entry point has.

    A plugin without a distribution's metadata, as in a bundle, is never refused.
    """
    other_names = {plug.name for plug in plugs} - {point.name}
    if not (other_names and point.dist):
        return

    # The entry points are read after the plugin's import, because that import may add some.
    if refused_names := other_names - installed_entry_points(GROUP).names:
        listed = ", ".join(map(repr, sorted(refused_names)))
        problem = f" registers {listed}, expected an entry point of that name for each"
        raise _load_error(point, problem)


def distribution_of(point: EntryPoint) -> str:
    """Return the name and version of an entry point's distribution, or else its module."""
    if point.dist:
        return distribution_label(point.dist)
    return f"dengine-sm {VERSION}" if point.module in BUILT_IN_MODULES else point.module


def _load_error(point: EntryPoint, problem: str) -> PluginError:
    """Return an error that names a plugin, and goes on with `problem`."""
    distribution = distribution_of(point)
    text = f"plugin {point.name!r} ({distribution}){problem}"
    return BackendLoadError(text, name=point.name, distribution=distribution)
