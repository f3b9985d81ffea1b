"""Configures a plugin with a table of the configuration."""

from __future__ import annotations

from typing import Any

import attrs

from dengine_sm._base.structuring import structure
from dengine_sm._loader.hooks import Backend, LogBackend
from dengine_sm.errors import ConfigError, ContractViolationError


def structure_options(plug: Backend | LogBackend, table: Any) -> Any:
    """Return a configuration's table as an object of the plugin's options class.

    In place of a table, it also takes an object of that class, or of one of its base classes.

    Raises:
        ConfigError: the table does not fit the options; the error lists every problem.
        PluginError: the type of an option cannot be resolved.
    """
    if isinstance(table, plug.options):
        return table
    if attrs.has(type(table)) and issubclass(plug.options, type(table)):
        return plug.options(**attrs.asdict(table, recurse=False))

    where = "state_machine.options" if isinstance(plug, Backend) else "log.options"
    if table and not attrs.fields(plug.options):
        raise ConfigError(f"{where}: {plug.name!r} takes no options, observed {', '.join(table)}")

    try:
        return structure(plug.options, table or {}, where=where)
    except NameError as exc:
        finding = f"{plug.options.__name__}: {exc}; import the types of options at run time"
        text = f"the options of {plug.name!r} cannot be read: {finding}"
        raise ContractViolationError(text, name=plug.name, findings=[finding]) from exc
