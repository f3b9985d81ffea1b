"""Decides which plugin gets the name and the scheme `peers`.

The loader has a rule for this one name, because an upgrade of the etcd plugin adds the entry point
`peers`, and must not break a plugin of another project that already has that name or scheme.

A plugin of another project is called a *rival* here. A rival keeps the name or the scheme that it
has, and the bundled etcd plugin gets whichever is left. The rule holds separately for backends,
logs, backup targets and commands: a rival's backend named `peers` leaves the bundled log and the
bundled command in place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.metadata import EntryPoint

from dengine_sm._base.installation import (
    bundled_plugins,
    installed_entry_points,
)
from dengine_sm._loader.entry_points import (
    Installed,
    Plug,
    UrlPlug,
    implied_points,
    list_plugs,
    taking_scheme,
)
from dengine_sm._loader.hooks import GROUP, Backend, BackupBackend, LogBackend
from dengine_sm._loader.options import structure_options
from dengine_sm.errors import (
    BackendNotFoundError,
    ConfigError,
)

PEERS = "peers"
_BUNDLED_PEERS = "dengine_sm_etcd.peers"


def _namesakes(kind: type[Plug]) -> list[Installed]:
    """List what plugins of other projects register under the name `peers`.

    No plugin with another name is imported.
    """
    points = [rival for rival in _other_points() if rival.name == PEERS] or implied_points(PEERS)
    return [rival for rival in _listed(kind, points) if rival.name == PEERS]


def _rivals(kind: type[Plug]) -> list[Installed]:
    """List what the plugins of other projects register, and import none of this project's."""
    own_packages = {GROUP, *(f"{GROUP}_{name}" for name in bundled_plugins())}
    points = [point for point in _other_points() if _package(point) not in own_packages]

    return _namesakes(kind) + _listed(kind, [point for point in points if point.name != PEERS])


def _package(point: EntryPoint) -> str:
    """Return the top-level package of an entry point, even if its value is malformed."""
    return point.value.partition(":")[0].partition(".")[0].strip()


def _other_points() -> list[EntryPoint]:
    """Return the installed entry points, except the bundled `peers`."""
    return [point for point in installed_entry_points(GROUP) if point.value != _BUNDLED_PEERS]


def reserved_names() -> set[str]:
    """Return the names that only their own entry points may register."""
    return {point.name for point in _other_points()}


def points_in_force(kind: type[Plug]) -> list[EntryPoint]:
    """Return the installed entry points in which to look for one kind of object, such as logs.

    The bundled entry point `peers` is left out for backends, and if a plugin of another project
    registers an object of this kind under that name.
    """
    # Backends need no search for a rival, because the bundled plugin registers no backend. The
    # search could also miss a rival's backend, which may have no entry point.
    if kind is Backend or _namesakes(kind):
        return _other_points()
    return [*installed_entry_points(GROUP)]


def with_peers_scheme(
    kind: type[UrlPlug], find: Callable[[type[UrlPlug], str], UrlPlug]
) -> list[UrlPlug]:
    """Return the logs or backup targets that take `peers://` URLs.

    Those of other projects win, and among them the ones named `peers`. If there are none and a log
    is wanted, the result is the log that `find` returns for the name `peers`, if any.
    """
    if rivals := taking_scheme(PEERS, _rivals(kind)):
        return [rival for rival in rivals if rival.name == PEERS] or rivals

    if kind is LogBackend:
        with suppress(BackendNotFoundError):
            log = find(kind, PEERS)
            if PEERS not in log.schemes:  # a configuration selects its log by the name alone
                raise ConfigError("peers:// needs the name 'peers', which another plugin has")
            return [log]
    return []


def is_for_a_rival_backup(url: str) -> bool:
    """Tell whether a `peers://` URL names the backup target of another project's plugin.

    It does if such a target takes the scheme, unless the bundled log accepts the URL. The bundled
    log accepts only URLs that name its hosts and its secret file.
    """
    if not taking_scheme(PEERS, _rivals(BackupBackend)):
        return False

    bundled = installed_entry_points(GROUP).select(value=_BUNDLED_PEERS)
    for log in taking_scheme(PEERS, _listed(LogBackend, bundled)):
        with suppress(ValueError, ConfigError):
            structure_options(log, log.url_options(url))
            return False
    return True


def _listed(kind: type[Plug], points: Iterable[EntryPoint]) -> list[Installed]:
    return list_plugs(kind, points, reserved_names)
