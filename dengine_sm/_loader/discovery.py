"""Finds a plugin by its entry point, and imports only the one that was named."""

from __future__ import annotations

import difflib
import inspect
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import EntryPoint, distributions
from importlib.util import find_spec
from typing import Any, TypeVar

import attrs
import pluggy

from dengine_sm._base.defaults import keeps_defaults
from dengine_sm._base.installation import (
    bundled_plugins,
    distribution_label,
    entry_points_of,
    install_command,
    installed_entry_points,
    metadata_path,
    missing_binding,
)
from dengine_sm._base.signatures import signature_of
from dengine_sm._base.source_lines import raised_at
from dengine_sm._base.version import VERSION
from dengine_sm._loader import hooks
from dengine_sm._loader.hooks import GROUP, Backend, BackupBackend, CliCommand, LogBackend
from dengine_sm._loader.options import structure_options
from dengine_sm.errors import (
    BackendConflictError,
    BackendLoadError,
    BackendNotFoundError,
    ConfigError,
    PluginError,
)

Plug = TypeVar("Plug", Backend, LogBackend, BackupBackend, CliCommand)
UrlPlug = TypeVar("UrlPlug", LogBackend, BackupBackend)
_HOOKS: Mapping[type, tuple[str, str]] = {
    Backend: ("dengine_sm_backends", "backend"),
    LogBackend: ("dengine_sm_commit_logs", "commit log"),
    BackupBackend: ("dengine_sm_backup_targets", "backup target"),
    CliCommand: ("dengine_sm_commands", "command"),
}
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


@keeps_defaults
@attrs.frozen
class Installed:
    """An entry point of a plugin, and one object that it registers."""

    name: str
    distribution: str
    """The name and the version of the distribution that has the entry point."""
    plug: Any = None
    """The `Backend`, `LogBackend` or the like; None if the plugin does not load."""
    error: PluginError | None = None
    entry_point: str = attrs.field(default="", eq=False)
    """The entry point, written as `name = module`."""


def installed(kind: type[Plug]) -> list[Installed]:
    """List what all plugins register of a kind; a broken plugin is listed with its error."""
    return _listed(kind, _points_in_force(kind))


def _listed(kind: type[Plug], points: Iterable[EntryPoint]) -> list[Installed]:
    found = []
    for point in sorted(points, key=lambda one: one.name):
        item = partial(
            Installed,
            distribution=_distribution(point),
            entry_point=f"{point.name} = {point.value}",
        )
        try:
            found += [item(plug.name, plug=plug) for plug in _load(point, kind)]
        except PluginError as exc:
            found.append(item(point.name, error=exc))
    return found


def find(kind: type[Plug], name: str) -> Plug:
    """Return what a plugin registers under a name; imports no other plugin.

    Raises:
        PluginError: no plugin has this name, two have it for this kind, or it does not load.
    """
    candidates = _points_in_force(kind) if name == _PEERS else installed_entry_points(GROUP)
    points = [one for one in candidates if one.name == name]
    if len(points) > 1:  # a backend and a log may have one name
        points = [one for one in points if not _has_only_others(one, kind)] or points[:1]
    _refuse_conflict(name, [*map(_distribution, points)])
    if points:
        plugs = [plug for plug in _load(points[0], kind) if plug.name == name]
    else:  # a backend written for contract version 1 needs no entry point of its own
        by_owner: dict[str, Any] = {
            one.distribution: one.plug for one in installed(kind) if one.name == name and one.plug
        }
        _refuse_conflict(name, [*by_owner])
        plugs = [*by_owner.values()] or _without_metadata(kind, name)
    if not plugs:
        raise _not_found(kind, name, points)
    return plugs[0]


def _without_metadata(kind: type[Plug], name: str) -> list[Plug]:
    """Find a plugin that has no entry point; see `_implied_points`."""
    plugs = [plug for point in _implied_points(name) for plug in _load(point, kind)]
    return [plug for plug in plugs if plug.name == name]


def _implied_points(name: str) -> list[EntryPoint]:
    """Return an entry point for the module `dengine_sm_NAME`, if that module exists.

    A program that was bundled without its `.dist-info` directories has no entry points.
    """
    module = f"{GROUP}_{name.replace('-', '_')}"
    if not (module.isidentifier() and find_spec(module)):
        return []
    return [EntryPoint(name, module, GROUP)]


def find_by_scheme(kind: type[UrlPlug], scheme: str) -> UrlPlug:
    """Return the commit log or the backup target that takes the URLs of a scheme.

    Raises:
        ConfigError: two plugins take the scheme.
        PluginError: no plugin takes the scheme, or the plugin of that name does not load.
    """
    found = _with_peers_scheme(kind) if scheme == _PEERS else _with_scheme(kind, scheme)
    if not found:
        raise _scheme_not_found(kind, scheme)

    if len(found) > 1:
        what = _HOOKS[kind][1].removeprefix("commit ")
        names = " and ".join(repr(one.name) for one in found)
        raise ConfigError(f"the {what}s {names} both take {scheme}://; uninstall one")
    return found[0]


def _with_scheme(kind: type[UrlPlug], scheme: str) -> list[UrlPlug]:
    # The plugin is usually named after its scheme, and then no other plugin has to be imported.
    with suppress(BackendNotFoundError):
        likely = find(kind, BUNDLED_SCHEMES[kind].get(scheme, scheme))
        if scheme in likely.schemes:
            return [likely]

    return _taking(scheme, installed(kind))


def _taking(scheme: str, listed: Iterable[Installed]) -> list[Any]:
    """Return the listed logs or backup targets that take the URLs of a scheme."""
    return [one.plug for one in listed if one.plug and scheme in one.plug.schemes]


def is_backup_url(scheme: str, url: str) -> bool:
    """Tell whether a URL names a backup, where it could also name a log."""
    if scheme in BUNDLED_SCHEMES[BackupBackend]:
        return True

    may_be_backup = scheme == _PEERS and _is_for_a_rival_backup(url)
    if scheme in BUNDLED_SCHEMES[LogBackend] and not may_be_backup:
        return False  # no plugin has to be imported

    return bool(_taking(scheme, installed(BackupBackend)))


def _scheme_not_found(kind: type[UrlPlug], scheme: str) -> PluginError:
    what = _HOOKS[kind][1].removeprefix("commit ")
    plugs: list[UrlPlug] = [one.plug for one in installed(kind) if one.plug]
    known = [f"{name}://" for one in plugs for name in one.schemes]
    text = f"no installed {what} takes {scheme}:// (installed: {', '.join(known) or 'none'})"

    if plugin := BUNDLED_SCHEMES[kind].get(scheme):
        command = install_command(plugin=plugin, extra=_PEERS if scheme == _PEERS else "")
        text += f". Install dengine-sm-{plugin} with: {command}"
    else:
        text += _misplaced()
    return BackendNotFoundError(text, name=plugin or scheme, installed=[one.name for one in plugs])


def _has_only_others(point: EntryPoint, kind: type[Plug]) -> bool:
    with suppress(PluginError):
        return not _load(point, kind) and any(_load(point, other) for other in _HOOKS)
    return False


def installed_spelling(kind: type[Plug], name: str) -> str:
    """Return the one installed name that differs only in letter case; otherwise `name`."""
    other_names = installed_entry_points(GROUP).names - {name}
    if name.lower() not in map(str.lower, other_names):
        return name
    # An entry point may be for another kind, and a backend for contract version 1 may have none.
    similar = {one.name for one in installed(kind) if one.name.lower() == name.lower()}
    return similar.pop() if len(similar) == 1 else name


def _refuse_conflict(name: str, owners: list[str]) -> None:
    if len(owners) > 1:
        text = f"{name!r} is registered by {' and '.join(sorted(owners))}; uninstall one"
        raise BackendConflictError(text, name=name, distributions=sorted(owners))


def _load(point: EntryPoint, kind: type[Plug]) -> list[Plug]:
    """Import an entry point's plugin, and return its objects of one kind, such as `Backend`.

    An object is left out if its name is that of another entry point.
    """
    error = partial(BackendLoadError, name=point.name, distribution=_distribution(point))
    hook = _HOOKS[kind][0]
    where = f"plugin {point.name!r} ({_distribution(point)})"
    manager = pluggy.PluginManager(GROUP)
    manager.add_hookspecs(hooks)
    try:
        plugin = point.load()
        _skip_annotations(plugin)
        manager.register(plugin, name=point.name)
        manager.check_pending()  # refuses misspelt hooks
        plugs = [plug for returned in getattr(manager.hook, hook)() for plug in returned]
        if isinstance(plugin, type):  # a `Machine`, which the entry point names
            plugs = [attrs.evolve(plug, name=point.name) for plug in plugs]
    except (Exception, SystemExit) as exc:
        text = f"{where} does not load: {type(exc).__name__}: {exc}{raised_at(exc)}"
        raise error(text) from exc
    if point.attr and not manager.get_hookcallers(plugin):
        raise error(
            f"{where}: its entry point names {point.value!r}, expected a module with a "
            f"@hookimpl function such as {hook}: define that if it is missing, "
            f'write {point.name} = "{point.module}", and install the plugin again'
        )
    for plug in plugs:
        if not isinstance(plug, kind):
            text = f"{where}: {hook} returned {plug!r:.80}, expected {kind.__name__}"
            raise error(text)
    others = {plug.name for plug in plugs} - {point.name}
    points = _other_points() if others else []
    hidden = others - {one.name for one in points}
    old = {plug.name for plug in plugs if hasattr(plug.factory, "durability_for")}
    if hidden - old and point.dist:
        names = ", ".join(map(repr, sorted(hidden - old)))
        raise error(f"{where} registers {names}, expected an entry point of that name for each")
    return [plug for plug in plugs if plug.name in {point.name, *hidden}]


def _skip_annotations(plugin: object) -> None:
    """Give pluggy the signatures of a plugin's hooks, or it would evaluate their annotations."""
    for name in dir(plugin) if sys.version_info >= (3, 14) else ():
        member = inspect.getattr_static(plugin, name, None)
        hook = member.__func__ if isinstance(member, classmethod | staticmethod) else member
        if inspect.isfunction(hook) and hasattr(hook, f"{GROUP}_impl"):
            vars(hook)["__signature__"] = signature_of(hook)


def _distribution(point: EntryPoint) -> str:
    if point.dist:
        return distribution_label(point.dist)
    return f"dengine-sm {VERSION}" if point.module == "dengine_sm.builtin" else point.module


def _not_found(kind: type[Plug], name: str, points: Sequence[EntryPoint]) -> PluginError:
    names = [one.name for one in installed(kind)]
    hook, what = _HOOKS[kind]
    text = f"no {what} named {name!r}; installed: {', '.join(names) or 'none'}"
    others = [other for plug, (_, other) in _HOOKS.items() for one in points if _load(one, plug)]
    if others:
        text += f". {name!r} is a {' and a '.join(others)}"
    elif points:
        text += (
            f". The plugin {name!r} ({_distribution(points[0])}) registers none: expected a "
            f"function {hook} with @hookimpl that returns {kind.__name__}({name!r}, ...)"
        )
    elif misplaced := _misplaced(name):
        text += misplaced
    elif obstacle := missing_binding(name):
        text += f". {obstacle}. There, install it with: {install_command(plugin=name)}"
    elif name in bundled_plugins():
        text += f". Install it with: {install_command(plugin=name)}"
    elif near := difflib.get_close_matches(name, names, 1):
        text += f". Did you mean {near[0]!r}?"
    elif not any(distributions(name="dengine-sm")):
        text += ". If this is a bundle, keep the plugin's .dist-info directory in it"
    return BackendNotFoundError(text, name=name, installed=names)


def _misplaced(name: str | None = None) -> str:
    """Return a hint about a misspelt entry point group, or a damaged `entry_points.txt`.

    The hint is appended to the message for a plugin that was not found. It may be empty.
    """
    found = {metadata_path(one): entry_points_of(one) for one in distributions()}
    for point in (point for points in found.values() for point in points or ()):
        group = point.group.lower()
        if point.group == GROUP or name not in (None, point.name):
            continue
        if re.match("d.?engine", group) or difflib.get_close_matches(group, [GROUP], cutoff=0.8):
            return (
                f". {_distribution(point)} has the entry point {point.name!r} in the group "
                f"{point.group!r}: write [project.entry-points.{GROUP}], and install it again"
            )
    damaged = [path for path, points in found.items() if points is None]
    return "".join(f". {path}/entry_points.txt is damaged: install that again" for path in damaged)


# The precedence of `peers`
#
# An upgrade of the etcd plugin adds the entry point `peers`, but a plugin of another project may
# already have that name or scheme. The rule is that such a *rival* keeps what it has, and the
# bundled plugin gets the rest. It holds for each kind separately: a backend named `peers` leaves
# the bundled log and the bundled command in place.

_PEERS = "peers"
_BUNDLED_PEERS = "dengine_sm_etcd.peers"


def _rivals(kind: type[Plug]) -> list[Installed]:
    """List what the plugins of other projects register, and import none of this project's."""
    own = {GROUP, *(f"{GROUP}_{name}" for name in bundled_plugins())}
    points = [one for one in _other_points() if one.module.partition(".")[0] not in own]
    rivals = _listed(kind, points)

    if all(one.name != _PEERS for one in points):
        implied = _listed(kind, _implied_points(_PEERS))
        rivals += [one for one in implied if one.name == _PEERS]
    return rivals


def _other_points() -> list[EntryPoint]:
    """Return the installed entry points, except the bundled `peers`."""
    return [one for one in installed_entry_points(GROUP) if one.module != _BUNDLED_PEERS]


def _points_in_force(kind: type[Plug]) -> list[EntryPoint]:
    """Return the installed entry points, without the bundled `peers` if a rival has its name."""
    if any(one.name == _PEERS for one in _rivals(kind)):
        return _other_points()
    return [*installed_entry_points(GROUP)]


def _with_peers_scheme(kind: type[UrlPlug]) -> list[UrlPlug]:
    """Return the rivals that take `peers://`, or else the bundled log."""
    if rivals := _taking(_PEERS, _rivals(kind)):
        return [one for one in rivals if one.name == _PEERS] or rivals

    if kind is LogBackend:
        with suppress(BackendNotFoundError):
            log = find(kind, _PEERS)
            if _PEERS not in log.schemes:  # a configuration selects its log by the name alone
                raise ConfigError("peers:// needs the name 'peers', which another plugin has")
            return [log]
    return []


def _is_for_a_rival_backup(url: str) -> bool:
    """Tell whether a `peers://` URL is left to the backup target of a rival.

    The bundled log keeps only the URLs that it accepts, which name its hosts and its secret file.
    """
    if not _taking(_PEERS, _rivals(BackupBackend)):
        return False

    bundled = installed_entry_points(GROUP).select(module=_BUNDLED_PEERS)
    for log in _taking(_PEERS, _listed(LogBackend, bundled)):
        with suppress(ValueError, ConfigError):
            structure_options(log, log.url_options(url))
            return False
    return True
