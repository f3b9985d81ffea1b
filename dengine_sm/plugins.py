"""Plugins: what they register, and how to find it. The loader in `_loader/` implements this.

A plugin is a module that an entry point of the group `dengine_sm` names. The name of the entry
point is what users write in the configuration, so that only the chosen module is imported:

    [project.entry-points.dengine_sm]
    mine = "my_package"

The module implements a hook such as `dengine_sm_backends`, and returns its `Backend`:

    @hookimpl
    def dengine_sm_backends():
        return [Backend("mine", MyStateMachine, survives=Survives.KILL)]
"""

from dengine_sm._base.deprecation import loaded
from dengine_sm._base.password_masking import without_secrets
from dengine_sm._loader.discovery import (
    BUNDLED_SCHEMES,
    Installed,
    Plug,
    UrlPlug,
    find,
    find_by_scheme,
    installed,
    installed_spelling,
)
from dengine_sm._loader.hooks import (
    GROUP,
    Backend,
    BackupBackend,
    CliCommand,
    LocalServers,
    LogBackend,
    NoOptions,
    dengine_sm_backends,
    dengine_sm_backup_targets,
    dengine_sm_commands,
    dengine_sm_commit_logs,
    hookimpl,
    hookspec,
)
from dengine_sm._loader.options import structure_options

__all__ = [
    "BUNDLED_SCHEMES",
    "GROUP",
    "Backend",
    "BackupBackend",
    "CliCommand",
    "Installed",
    "LocalServers",
    "LogBackend",
    "NoOptions",
    "Plug",
    "UrlPlug",
    "dengine_sm_backends",
    "dengine_sm_backup_targets",
    "dengine_sm_commands",
    "dengine_sm_commit_logs",
    "find",
    "find_by_scheme",
    "hookimpl",
    "hookspec",
    "installed",
    "installed_spelling",
    "structure_options",
    "without_secrets",
]

loaded(__name__)
