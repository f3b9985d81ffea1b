"""Finds a plugin by its entry point, and imports only the one that was named.

A *plug* is an object that a plugin registers, such as a `Backend`, and its class is its *kind*.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.metadata import EntryPoint, distributions

from dengine_sm._base.installation import (
    bundled_plugins,
    entry_points_of,
    install_command,
    installed_entry_points,
    metadata_path,
    missing_binding,
)
from dengine_sm.errors import (
    BackendConflictError,
    BackendNotFoundError,
    ConfigError,
    PluginError,
)
from dengine_sm.plugins._loader.hooks import GROUP, Backend, BackupBackend, LogBackend
from dengine_sm.plugins._loader.importing import (
    HOOKS,
    Installed,
    Plug,
    UrlPlug,
    distribution_of,
    implied_points,
    list_plugs,
    load_plugs,
    taking_scheme,
)

BUNDLED_SCHEMES: Mapping[type, Mapping[str, str]] = {
    LogBackend: {
        "postgres": "postgres",
        "postgresql": "postgres",
        "etcd": "etcd",
        "peers": "etcd",
        "nats": "nats",
    },
    BackupBackend: {"s3": "s3", "gs": "s3", "az": "s3"},
}
"""The plugin of this project for each scheme, so that an error can say what to install."""
_BUILT_IN_NAMES: Mapping[type, Sequence[str]] = {
    Backend: ("file", "memory"),
    LogBackend: ("embedded",),
}
_PEERS = "peers"
"""The name and the scheme of the etcd plugin's second log, and the extra that it needs."""


def installed(kind: type[Plug]) -> list[Installed]:
    """List the plugs of one kind, such as `Backend`, that the installed plugins register.

    A plugin that does not load is listed with its error.
    """
    return list_plugs(kind, installed_entry_points(GROUP))


# Finding a plug by its name


def find(kind: type[Plug], name: str) -> Plug:
    """Return what a plugin registers under a name, normally without importing any other plugin.

    Raises:
        PluginError: no plugin has this name, two have it for this kind, or it does not load.
    """
    points = _points_named(kind, name)
    _refuse_conflict(name, [distribution_of(point) for point in points])

    plugs = [plug for point in points or implied_points(name) for plug in load_plugs(point, kind)]
    if not plugs:
        raise _not_found(kind, name, points)
    return plugs[0]


def _points_named(kind: type[Plug], name: str) -> list[EntryPoint]:
    """Return the entry points that compete for a name; more than one is a conflict."""
    points = [point for point in installed_entry_points(GROUP) if point.name == name]
    if len(points) <= 1:
        return points

    # Plugs of different kinds, such as a backend and a log, may have the same name.
    return [point for point in points if not _has_only_other_kinds(point, kind)] or points[:1]


def _has_only_other_kinds(point: EntryPoint, kind: type[Plug]) -> bool:
    with suppress(PluginError):
        return not load_plugs(point, kind) and any(load_plugs(point, other) for other in HOOKS)
    return False


def _refuse_conflict(name: str, owners: list[str]) -> None:
    if len(owners) > 1:
        text = f"{name!r} is registered by {' and '.join(sorted(owners))}; uninstall one"
        raise BackendConflictError(text, name=name, distributions=sorted(owners))


def installed_spelling(kind: type[Plug], name: str) -> str:
    """Correct the letter case of a backend's or a log's name to that of the installed plugin.

    `name` is returned unchanged unless exactly one installed name matches it when case is ignored.
    """
    if name in _BUILT_IN_NAMES.get(kind, ()):
        return name  # this spares most starts a look at each installed distribution

    other_names = installed_entry_points(GROUP).names - {name}
    if name.lower() not in map(str.lower, other_names):
        return name

    # The names of the entry points are not enough, because one may register another kind of plug.
    similar = {item.name for item in installed(kind) if item.name.lower() == name.lower()}
    return similar.pop() if len(similar) == 1 else name


# Finding a plug by its URL


def find_by_scheme(kind: type[UrlPlug], scheme: str) -> UrlPlug:
    """Return the commit log or the backup target that takes the URLs of a scheme.

    Raises:
        ConfigError: two plugins take the scheme.
        PluginError: no plugin takes the scheme, or the plugin of that name does not load.
    """
    plugs = _with_scheme(kind, scheme)
    if not plugs:
        raise _scheme_not_found(kind, scheme)

    if len(plugs) > 1:
        names = " and ".join(repr(plug.name) for plug in plugs)
        raise ConfigError(f"the {_short_noun(kind)}s {names} both take {scheme}://; uninstall one")
    return plugs[0]


def _with_scheme(kind: type[UrlPlug], scheme: str) -> list[UrlPlug]:
    # The plugin is usually named after its scheme, and then no other plugin has to be imported.
    likely_name = _PEERS if scheme == _PEERS else BUNDLED_SCHEMES[kind].get(scheme, scheme)
    with suppress(BackendNotFoundError):
        likely_plug = find(kind, likely_name)
        if scheme in likely_plug.schemes:
            return [likely_plug]

    return taking_scheme(scheme, installed(kind))


def is_backup_scheme(scheme: str) -> bool:
    """Tell whether the URLs of a scheme name backup targets rather than commit logs."""
    if scheme in BUNDLED_SCHEMES[BackupBackend]:
        return True
    if scheme in BUNDLED_SCHEMES[LogBackend]:
        return False  # no plugin has to be imported

    return bool(taking_scheme(scheme, installed(BackupBackend)))


# Errors


def _not_found(kind: type[Plug], name: str, points: Sequence[EntryPoint]) -> PluginError:
    names = [item.name for item in installed(kind)]
    text = f"no {HOOKS[kind].noun} named {name!r}; installed: {', '.join(names) or 'none'}"

    hint = _hint_for_installed(kind, name, points) if points else _hint_for_missing(name, names)
    return BackendNotFoundError(text + hint, name=name, installed=names)


def _hint_for_installed(kind: type[Plug], name: str, points: Sequence[EntryPoint]) -> str:
    """Return a hint for a plugin that is installed, but registers nothing of the wanted kind.

    The hint says what the plugin registers instead, or which hook it lacks.
    """
    nouns = [
        hook.noun for other, hook in HOOKS.items() for point in points if load_plugs(point, other)
    ]
    if nouns:
        return f". {name!r} is a {' and a '.join(nouns)}"

    return (
        f". The plugin {name!r} ({distribution_of(points[0])}) registers none: expected a "
        f"function {HOOKS[kind].name} with @hookimpl that returns {kind.__name__}({name!r}, ...)"
    )


def _hint_for_missing(name: str, installed_names: Sequence[str]) -> str:
    """Return the likeliest remedy for a name that no entry point has; it may be empty."""
    if hint := _hint_on_metadata(name):
        return hint

    if obstacle := missing_binding(name):
        return f". {obstacle}. There, install it with: {install_command(plugin=name)}"
    if name in bundled_plugins():
        return f". Install it with: {install_command(plugin=name)}"

    if similar := difflib.get_close_matches(name, installed_names, 1):
        return f". Did you mean {similar[0]!r}?"
    if not any(distributions(name="dengine-sm")):
        return ". If this is a bundle, keep the plugin's .dist-info directory in it"
    return ""


def _scheme_not_found(kind: type[UrlPlug], scheme: str) -> PluginError:
    plugs: list[UrlPlug] = [item.plug for item in installed(kind) if item.plug]
    known = ", ".join(f"{name}://" for plug in plugs for name in plug.schemes)
    text = f"no installed {_short_noun(kind)} takes {scheme}:// (installed: {known or 'none'})"

    if plugin := BUNDLED_SCHEMES[kind].get(scheme):
        command = install_command(plugin=plugin, extra=_PEERS if scheme == _PEERS else "")
        text += f". Install dengine-sm-{plugin} with: {command}"
    else:
        text += _hint_on_metadata()
    return BackendNotFoundError(
        text, name=plugin or scheme, installed=[item.name for item in plugs]
    )


def _short_noun(kind: type[UrlPlug]) -> str:
    return HOOKS[kind].noun.removeprefix("commit ")


def _hint_on_metadata(name: str | None = None) -> str:
    """Return a hint about a misspelt entry point group, or a damaged `entry_points.txt`.

    The hint is appended to the message for a plugin that was not found. It may be empty.
    """
    by_path = {
        metadata_path(distribution): entry_points_of(distribution)
        for distribution in distributions()
    }
    readable_points = [point for points in by_path.values() for point in points or ()]

    for point in readable_points:
        if name in (None, point.name) and _is_misspelt_group(point.group):
            return (
                f". {distribution_of(point)} has the entry point {point.name!r} in the group "
                f"{point.group!r}: write [project.entry-points.{GROUP}], and install it again"
            )

    damaged_paths = [path for path, points in by_path.items() if points is None]
    return "".join(
        f". {path}/entry_points.txt is damaged: install that again" for path in damaged_paths
    )


def _is_misspelt_group(group: str) -> bool:
    if group == GROUP:
        return False

    lower = group.lower()
    is_close = bool(difflib.get_close_matches(lower, [GROUP], cutoff=0.8))
    return is_close or re.match("d.?engine", lower) is not None
