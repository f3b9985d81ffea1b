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
from typing import Any, NamedTuple, TypeVar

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
"""A *plug* is an object that a plugin registers, and its class is its *kind*."""
UrlPlug = TypeVar("UrlPlug", LogBackend, BackupBackend)
"""A plug that a URL can select."""


class _Hook(NamedTuple):
    """The hook that returns the plugs of one kind."""

    name: str
    noun: str
    """What messages call such a plug."""


_HOOKS: Mapping[type, _Hook] = {
    Backend: _Hook("dengine_sm_backends", "backend"),
    LogBackend: _Hook("dengine_sm_commit_logs", "commit log"),
    BackupBackend: _Hook("dengine_sm_backup_targets", "backup target"),
    CliCommand: _Hook("dengine_sm_commands", "command"),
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
    """Why the plugin does not load; None if it does."""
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


# Finding a plug by its name


def find(kind: type[Plug], name: str) -> Plug:
    """Return what a plugin registers under a name, normally without importing any other plugin.

    Raises:
        PluginError: no plugin has this name, two have it for this kind, or it does not load.
    """
    points = _points_named(kind, name)
    _refuse_conflict(name, [_distribution(one) for one in points])

    plugs = _load_named(points, kind, name) if points else _without_entry_point(kind, name)
    if not plugs:
        raise _not_found(kind, name, points)
    return plugs[0]


def _points_named(kind: type[Plug], name: str) -> list[EntryPoint]:
    """Return the entry points that compete for a name; more than one is a conflict."""
    candidates = _points_in_force(kind) if name == _PEERS else installed_entry_points(GROUP)
    points = [one for one in candidates if one.name == name]
    if len(points) <= 1:
        return points

    # Plugs of different kinds, such as a backend and a log, may have the same name.
    return [one for one in points if not _has_only_other_kinds(one, kind)] or points[:1]


def _has_only_other_kinds(point: EntryPoint, kind: type[Plug]) -> bool:
    with suppress(PluginError):
        return not _load(point, kind) and any(_load(point, other) for other in _HOOKS)
    return False


def _refuse_conflict(name: str, owners: list[str]) -> None:
    if len(owners) > 1:
        text = f"{name!r} is registered by {' and '.join(sorted(owners))}; uninstall one"
        raise BackendConflictError(text, name=name, distributions=sorted(owners))


def _load_named(points: Iterable[EntryPoint], kind: type[Plug], name: str) -> list[Plug]:
    return [plug for point in points for plug in _load(point, kind) if plug.name == name]


def _without_entry_point(kind: type[Plug], name: str) -> list[Plug]:
    """Find a plug whose name is that of no entry point."""
    # A backend that was written for contract version 1 needs no entry point of its own.
    by_owner: dict[str, Plug] = {
        one.distribution: one.plug for one in installed(kind) if one.name == name and one.plug
    }
    _refuse_conflict(name, [*by_owner])

    return list(by_owner.values()) or _load_named(_implied_points(name), kind, name)


def _implied_points(name: str) -> list[EntryPoint]:
    """Return an entry point for the module `dengine_sm_NAME`, if that module exists.

    A program that was bundled without its `.dist-info` directories has no entry points.
    """
    module = f"{GROUP}_{name.replace('-', '_')}"
    if not (module.isidentifier() and find_spec(module)):
        return []
    return [EntryPoint(name, module, GROUP)]


def installed_spelling(kind: type[Plug], name: str) -> str:
    """Return the one installed name that differs only in letter case; otherwise `name`."""
    other_names = installed_entry_points(GROUP).names - {name}
    if name.lower() not in map(str.lower, other_names):
        return name

    # An entry point may be for another kind, and a backend for contract version 1 may have none.
    similar = {one.name for one in installed(kind) if one.name.lower() == name.lower()}
    return similar.pop() if len(similar) == 1 else name


# Finding a plug by its URL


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
        names = " and ".join(repr(one.name) for one in found)
        raise ConfigError(f"the {_short_noun(kind)}s {names} both take {scheme}://; uninstall one")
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


# Importing a plugin


def _load(point: EntryPoint, kind: type[Plug]) -> list[Plug]:
    """Import the plugin of an entry point, and return its plugs of one kind.

    A plug is left out if its name is that of another entry point.
    """
    hook = _HOOKS[kind].name
    plugs: list[Any] = _call_hook(point, hook)

    for plug in plugs:
        if not isinstance(plug, kind):
            problem = f": {hook} returned {plug!r:.80}, expected {kind.__name__}"
            raise _load_error(point, problem)

    names = {point.name, *_names_without_entry_point(point, plugs)}
    return [plug for plug in plugs if plug.name in names]


def _call_hook(point: EntryPoint, hook: str) -> list[Any]:
    """Register the plugin of an entry point with pluggy, and return what a hook gives."""
    manager = pluggy.PluginManager(GROUP)
    manager.add_hookspecs(hooks)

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


def _skip_annotations(plugin: object) -> None:
    """Give pluggy the signatures of a plugin's hooks, or it would evaluate their annotations."""
    names = dir(plugin) if sys.version_info >= (3, 14) else []
    for name in names:
        member = inspect.getattr_static(plugin, name, None)
        hook = member.__func__ if isinstance(member, classmethod | staticmethod) else member
        if inspect.isfunction(hook) and hasattr(hook, f"{GROUP}_impl"):
            vars(hook)["__signature__"] = signature_of(hook)


def _names_without_entry_point(point: EntryPoint, plugs: Sequence[Plug]) -> set[str]:
    """Return the names that a plugin registers although no entry point has them.

    Raises:
        PluginError: the plugin has metadata, and such a plug is not for contract version 1.
    """
    names = {plug.name for plug in plugs} - {point.name}
    if not names:
        return names
    names -= {one.name for one in _other_points()}

    for_version_1 = {plug.name for plug in plugs if hasattr(plug.factory, "durability_for")}
    refused = names - for_version_1
    if refused and point.dist:
        listed = ", ".join(map(repr, sorted(refused)))
        problem = f" registers {listed}, expected an entry point of that name for each"
        raise _load_error(point, problem)
    return names


def _distribution(point: EntryPoint) -> str:
    """Return the name and version of an entry point's distribution, or else its module."""
    if point.dist:
        return distribution_label(point.dist)
    return f"dengine-sm {VERSION}" if point.module == "dengine_sm.builtin" else point.module


# Errors


def _load_error(point: EntryPoint, problem: str) -> PluginError:
    """Return an error that names a plugin, and goes on with `problem`."""
    distribution = _distribution(point)
    text = f"plugin {point.name!r} ({distribution}){problem}"
    return BackendLoadError(text, name=point.name, distribution=distribution)


def _not_found(kind: type[Plug], name: str, points: Sequence[EntryPoint]) -> PluginError:
    names = [one.name for one in installed(kind)]
    text = f"no {_HOOKS[kind].noun} named {name!r}; installed: {', '.join(names) or 'none'}"

    hint = _hint_for_installed(kind, name, points) if points else _hint_for_missing(name, names)
    return BackendNotFoundError(text + hint, name=name, installed=names)


def _hint_for_installed(kind: type[Plug], name: str, points: Sequence[EntryPoint]) -> str:
    """Explain why the entry points of a name give no plug of a kind."""
    nouns = [hook.noun for other, hook in _HOOKS.items() for one in points if _load(one, other)]
    if nouns:
        return f". {name!r} is a {' and a '.join(nouns)}"

    return (
        f". The plugin {name!r} ({_distribution(points[0])}) registers none: expected a "
        f"function {_HOOKS[kind].name} with @hookimpl that returns {kind.__name__}({name!r}, ...)"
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
    plugs: list[UrlPlug] = [one.plug for one in installed(kind) if one.plug]
    known = ", ".join(f"{name}://" for one in plugs for name in one.schemes)
    text = f"no installed {_short_noun(kind)} takes {scheme}:// (installed: {known or 'none'})"

    if plugin := BUNDLED_SCHEMES[kind].get(scheme):
        command = install_command(plugin=plugin, extra=_PEERS if scheme == _PEERS else "")
        text += f". Install dengine-sm-{plugin} with: {command}"
    else:
        text += _hint_on_metadata()
    return BackendNotFoundError(text, name=plugin or scheme, installed=[one.name for one in plugs])


def _short_noun(kind: type[UrlPlug]) -> str:
    return _HOOKS[kind].noun.removeprefix("commit ")


def _hint_on_metadata(name: str | None = None) -> str:
    """Return a hint about a misspelt entry point group, or a damaged `entry_points.txt`.

    The hint is appended to the message for a plugin that was not found. It may be empty.
    """
    by_path = {metadata_path(one): entry_points_of(one) for one in distributions()}
    readable = [point for points in by_path.values() for point in points or ()]

    for point in readable:
        if name in (None, point.name) and _is_misspelt_group(point.group):
            return (
                f". {_distribution(point)} has the entry point {point.name!r} in the group "
                f"{point.group!r}: write [project.entry-points.{GROUP}], and install it again"
            )

    damaged = [path for path, points in by_path.items() if points is None]
    return "".join(f". {path}/entry_points.txt is damaged: install that again" for path in damaged)


def _is_misspelt_group(group: str) -> bool:
    if group == GROUP:
        return False

    lower = group.lower()
    is_close = bool(difflib.get_close_matches(lower, [GROUP], cutoff=0.8))
    return is_close or re.match("d.?engine", lower) is not None


# The precedence of `peers`
#
# An upgrade of the etcd plugin adds the entry point `peers`, but a plugin of another project may
# already have that name or scheme. The rule is that such a *rival* keeps what it has, and the
# bundled plugin gets the rest. It holds for each kind separately: a backend named `peers` leaves
# the bundled log and the bundled command in place.

_PEERS = "peers"
_BUNDLED_PEERS = "dengine_sm_etcd.peers"


def _namesakes(kind: type[Plug]) -> list[Installed]:
    """List the rivals that have the name `peers`, and import no other plugin."""
    points = [one for one in _other_points() if one.name == _PEERS] or _implied_points(_PEERS)
    return [one for one in _listed(kind, points) if one.name == _PEERS]


def _rivals(kind: type[Plug]) -> list[Installed]:
    """List what the plugins of other projects register, and import none of this project's."""
    own = {GROUP, *(f"{GROUP}_{name}" for name in bundled_plugins())}
    points = [one for one in _other_points() if one.module.partition(".")[0] not in own]

    return _namesakes(kind) + _listed(kind, [one for one in points if one.name != _PEERS])


def _other_points() -> list[EntryPoint]:
    """Return the installed entry points, except the bundled `peers`."""
    return [one for one in installed_entry_points(GROUP) if one.module != _BUNDLED_PEERS]


def _points_in_force(kind: type[Plug]) -> list[EntryPoint]:
    """Return the installed entry points, without the bundled `peers` if a rival has its name."""
    # The bundled plugin has no backend, and a rival's backend may have no entry point.
    if kind is Backend or _namesakes(kind):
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
