"""What a plugin registers, and the functions that find it.

A plugin is a module that an entry point of the group `dengine_sm` names. Users write the name of
the entry point in their configuration, so the loader imports only the module that they have chosen:

    [project.entry-points.dengine_sm]
    mine = "my_package"

The module implements a pluggy hook, such as `dengine_sm_backends`, and returns its `Backend`:

    @hookimpl
    def dengine_sm_backends():
        return [Backend("mine", MyStateMachine, survives=Survives.KILL)]

The other hooks register commit logs, backup targets and commands. `plugins/_loader/hooks.py`
specifies all four, and `plugins/_loader/__init__.py` lists the steps in which the loader checks a
plugin.
"""

from typing import TYPE_CHECKING

import lazy_loader

from dengine_sm._base.text.password_masking import without_secrets

if TYPE_CHECKING:
    from dengine_sm.plugins._loader.discovery import (
        BUNDLED_SCHEMES,
        find,
        find_by_scheme,
        installed,
        installed_spelling,
    )
    from dengine_sm.plugins._loader.hooks import (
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
    from dengine_sm.plugins._loader.importing import Installed, Plug, UrlPlug
    from dengine_sm.plugins._loader.options import structure_options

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

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __dir__ = __all__.copy
    __getattr__, _, _ = lazy_loader.attach(
        __name__,
        submod_attrs={
            "_loader.discovery": [
                "BUNDLED_SCHEMES",
                "find",
                "find_by_scheme",
                "installed",
                "installed_spelling",
            ],
            "_loader.importing": ["Installed", "Plug", "UrlPlug"],
            "_loader.hooks": [
                "GROUP",
                "Backend",
                "BackupBackend",
                "CliCommand",
                "LocalServers",
                "LogBackend",
                "NoOptions",
                "dengine_sm_backends",
                "dengine_sm_backup_targets",
                "dengine_sm_commands",
                "dengine_sm_commit_logs",
                "hookimpl",
                "hookspec",
            ],
            "_loader.options": ["structure_options"],
        },
    )
