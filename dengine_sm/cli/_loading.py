"""Loads the configuration and the class that a command line names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dengine_sm._backup.targets import is_backup_url
from dengine_sm._base import inputs
from dengine_sm._loader.load import with_installed_names
from dengine_sm._urls import with_url
from dengine_sm.cli._types import LogUrl
from dengine_sm.config import NodeConfig, load_config
from dengine_sm.errors import ConfigError


def load_node_config(
    config_file: Path | None,
    data_dir: Path | LogUrl | None,
    backend: str | None,
    listen: str | None = None,
    require_data: bool | None = None,
    name: str | None = None,
    backup: str | None = None,
    **server: str | None,
) -> NodeConfig:
    """Load the configuration that `config_options` and others ask for."""
    url = data_dir.text if isinstance(data_dir, LogUrl) else None
    if is_backup_url(url):
        raise ConfigError(
            "expected a data directory or the URL of a log, observed the URL of a backup; restore "
            "it, or read it with --from"
        )
    config = load_config(
        config_file,
        overrides={
            "node.data_dir": None if url else data_dir,
            "log.url": url,
            "state_machine.backend": backend,
            "server.listen": listen,
            "node.require_data": require_data,
            "node.name": name,
            "backup.target": backup,
            **{f"server.{field}": value for field, value in server.items()},
        },
    )
    return with_installed_names(with_url(config))


def import_machine(place: str) -> Any:
    """Import the class that `--machine MODULE:CLASS` names."""
    if inputs.scheme(place):
        raise ConfigError("--machine: expected MODULE:CLASS, observed a URL")
    try:
        found = inputs.import_object(place)
    except ValueError as exc:
        raise ConfigError(f"--machine {place}: {exc}; expected MODULE:CLASS") from exc
    if not callable(found) and ":" not in place:
        raise ConfigError(f"--machine {place}: names no class; expected MODULE:CLASS")
    return found
