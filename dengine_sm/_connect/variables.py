"""Decides which `DENGINE_SM__` variables a connection follows.

A variable is for the whole process, but a program may have several connections, and its tests run
in the same environment. So beside a directory, a URL or a `NodeConfig`, no variable moves the data
or takes a backup over. A configuration file is different: the variables are a part of it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress

import attrs

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.text.location_text import expanded
from dengine_sm._connect.target import Directory, Place, Where
from dengine_sm.config import (
    ENV_PREFIX,
    NodeConfig,
    Variables,
    given_settings,
    process_variables,
    unused_variables,
    variables_for,
    with_switches,
)
from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.log._retention import history_in
from dengine_sm.plugins._locations.parsing import Kind, parse

OF_THE_BACKEND = "state_machine.backend", "state_machine.storage"
_OF_THE_PLACE = "node.data_dir", "log.url", "log.engine", "backup.auto_restore"
"""The settings that say where the data is, or where it comes from."""
_OF_THE_ACCESS = "log.options", "state_machine"
"""The settings with which any process reaches and reads the data. A client follows them too, or it
could use another log than its service.
"""

logger = logging.getLogger("dengine_sm.connect")


def places(
    where: Where,
    place_with: Callable[[Variables], Place],
    keywords: Iterable[str],
    *,
    is_custom: bool,
) -> tuple[Place, Place]:
    """Return the place that a connection uses as a client, and the one that it would serve.

    Args:
        where: the argument of `connect`.
        place_with: resolves the arguments of `connect` with some of the variables.
        keywords: the settings or sections that the keywords of `connect` have decided.
        is_custom: whether the machine is a custom one, which is its own backend.
    """
    variables = process_variables()
    if not variables or _is_file(where):
        followed = _without(variables, keywords)
        place = place_with(followed)
        _warn_of_ignored(_without_names(variables, followed), place)
        return place, place

    plain = place_with({})
    if not isinstance(plain, Directory):
        _warn_of_ignored(variables, plain)
        return plain, plain

    decided = [*keywords, *_OF_THE_PLACE, *_decided_by(where, plain)]
    if is_custom:
        decided += OF_THE_BACKEND
    followed = _without(variables, decided)
    client = place_with(variables_for(followed, _OF_THE_ACCESS))
    assert isinstance(client, Directory)

    ignored = _without_names(variables, followed)
    written = where if isinstance(where, NodeConfig) else plain.config
    ignored = {name: ignored[name] for name in unused_variables(written, ignored)}
    ignored = {name: text for name, text in ignored.items() if not _names(plain, name, text)}
    _warn_of_ignored(ignored, plain)

    try:
        _refuse_other_place(ignored, where)
        service = _service(place_with, followed)
    except ConfigError as exc:  # this must stop neither a client nor a test in a sandbox
        service = attrs.evolve(client, refusal=str(exc))
    return client, service


def _is_file(where: Where) -> bool:
    return isinstance(where, str | os.PathLike) and parse(where).kind is Kind.CONFIG


def _decided_by(where: Where, plain: Directory) -> list[str]:
    """Return the settings or sections that the argument `where` has decided."""
    if not isinstance(where, NodeConfig):
        # A directory or a URL opens no port, and a URL may have options of its log.
        return ["server", *given_settings(NodeConfig(log=plain.config.log))]

    # A further limit would shorten the retention that the configuration asks for.
    retention = ["history"] if history_in(where) else []
    return [*retention, *given_settings(where)]


def _names(place: Directory, variable: str, text: str) -> bool:
    """Tell whether a variable names the directory or the URL of `place`, in any spelling."""
    with suppress(ConfigError):
        if variable == f"{ENV_PREFIX}NODE__DATA_DIR":
            return os.path.realpath(expanded(text)) == os.path.realpath(place.path)
        if variable == f"{ENV_PREFIX}LOG__URL":
            return expanded(text) == place.config.log.url
    return False


def _service(place_with: Callable[[Variables], Place], variables: Variables) -> Directory:
    try:
        service = place_with(variables)
        assert isinstance(service, Directory)
        if variables_for(variables, ["backup.target"]):
            service = attrs.evolve(service.with_checked_backup(), has_backup_of_process=True)
    except (ConfigError, PluginError) as exc:
        raise ConfigError(f"cannot follow {', '.join(variables)}: {exc}") from None
    return service


def _refuse_other_place(ignored: Variables, where: Where) -> None:
    """Refuse the variables that would move the data, or take a backup over."""
    refused = variables_for(ignored, _OF_THE_PLACE)
    if isinstance(where, NodeConfig):
        refused = _without(refused, given_settings(where))

    if refused:
        raise ConfigError(
            f"cannot follow {', '.join(refused)}: only the arguments of connect say where the data "
            "is, and whether it is restored. Unset that for this process, or write it as an "
            "argument, such as backup=BackupSection(TARGET, auto_restore=True). To let the "
            "variables decide, give connect a .toml file as the location"
        )


def _warn_of_ignored(variables: Variables, place: Place) -> None:
    if isinstance(place, Directory):
        config = place.config
        cause = "its arguments win, and a directory or a URL opens no port"
    else:
        config = with_switches(NodeConfig())
        cause = "they configure a node, and this connection is to a server"

    if names := ", ".join(unused_variables(config, variables)):
        warn_once(logger.name, "connect ignores %s: %s", names, cause)


def _without(variables: Variables, settings: Iterable[str]) -> Variables:
    return _without_names(variables, variables_for(variables, settings))


def _without_names(variables: Variables, names: Variables) -> Variables:
    return {name: text for name, text in variables.items() if name not in names}
