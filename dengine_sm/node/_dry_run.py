"""Finds why a node would refuse to start, without a lock, a write or the network."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.text import inputs
from dengine_sm.errors import ConfigError, DEngineError
from dengine_sm.node._backup.shipper import checked_target
from dengine_sm.node._core import NodeCore
from dengine_sm.node._internal import core_of
from dengine_sm.node._node import Node
from dengine_sm.node._start.log_identity import check_create
from dengine_sm.node._start.option_steps import check_options
from dengine_sm.node._state.checks import check_directory
from dengine_sm.plugins._locations.parsing import Kind, parse


def problems_of_start(node: Node) -> Iterator[str]:
    """Yield the reasons for which a node that is built, but not started, would refuse to start."""
    core = core_of(node)
    for check in (
        _check_directory,
        _check_backup,
        lambda node_core: check_create(node_core.config, node_core.log_abilities),
    ):
        try:
            check(core)
        except DEngineError as exc:
            yield str(exc)


def _check_directory(core: NodeCore) -> None:
    path = Path(core.config.node.data_dir).absolute()
    if not os.path.isdir(nearest := next(filter(os.path.exists, (path, *path.parents)))):
        raise ConfigError(f"node.data_dir: {nearest} is a file, expected a directory")

    if core.config.backup.auto_restore and core.directory.is_unfilled():
        return
    core.check_required()

    # `dengine-sm run --machine` may put an application on a configured key-value backend. The
    # stored format is then not that backend's, so the format is not checked for such a backend.
    source = None if core.traits.kind is MachineKind.KEY_VALUE else core.source
    check_directory(core.directory, source, core.log_abilities)
    check_options(core)


def _check_backup(core: NodeCore) -> None:
    path = core.directory.path
    name = checked_target(core.config, core.log_abilities.is_embedded_in(path))
    if name and not inputs.scheme(name) and core.directory.is_empty():
        if not os.path.isdir(name):
            raise ConfigError(f"backup.target: {name} is no directory, and {path} is empty")
        if parse(Path(name)).kind is Kind.BACKUP and not core.config.backup.auto_restore:
            raise ConfigError(
                f"backup.target: {name} has a backup, and {path} is empty; restore it"
            )
