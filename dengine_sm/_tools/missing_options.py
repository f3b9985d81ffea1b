"""Loads the state machine of a tool, and explains a failure that a missing option may have caused.

The loader tries a plugin before the tool reads any data. Without an option, that trial may already
fail, as when the default database does not exist.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dengine_sm._base.option_names import NotedOptions
from dengine_sm.config import NodeConfig
from dengine_sm.errors import ConfigError, ContractViolationError, PluginError, StorageError
from dengine_sm.node import NodeBuilder
from dengine_sm.node._state.noted_options import missing_in, noted_in
from dengine_sm.plugins._loader.load import options_set_by
from dengine_sm.plugins._loader.source import MachineSource

_REMEDY = "give the node's configuration file as --target"


def source_for_tool(config: NodeConfig, machine: Any) -> MachineSource:
    """Find and check a tool's state machine; a failure also names the options that the tool lacks.

    `machine` is as for `NodeBuilder.state_machine`.
    """
    try:
        return NodeBuilder(config).state_machine(machine).source()
    except (ContractViolationError, StorageError) as exc:
        if missing := _missing_in(config):
            exc.args = (f"{exc}\nThe last node had set {missing}; {_REMEDY}",)
        raise


def _missing_in(config: NodeConfig) -> NotedOptions | None:
    with suppress(ConfigError, PluginError):
        if noted := noted_in(config.node.data_dir):
            return missing_in(options_set_by(noted.backend, config.state_machine.options), noted)
    return None
