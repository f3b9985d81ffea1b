"""The `dengine-sm` command; see `dengine-sm --help`."""

from dengine_sm._base.deprecation import loaded
from dengine_sm.cli import (  # noqa: F401 - each adds its commands to `main`
    _backup,
    _client,
    _config,
    _conformance,
    _coordination,
    _dashboard,
    _export,
    _history,
    _jobs,
    _load,
    _move,
    _new,
    _plan,
    _plugins,
    _purge,
    _run,
    _user,
)
from dengine_sm.cli._app import main
from dengine_sm.cli._cluster import cluster

__all__ = ["cluster", "main"]

loaded(__name__)
