"""Runs a temporary node, for an operator whose host runs no node on the data.

In these cases, the node needs the machine's class, from `--machine` or from a configuration file
that names the backend:

- `call` and `query` run the code that they are given. A `Machine` refuses commands from edited
  code. While a timer is due and no service runs, `call` refuses a command, because the timer has to
  run first.
- `tasks list`, `timers list` and `dashboard` need the class to show arguments, and `dashboard` to
  show fields. `purge` needs it while values wait for a conversion.
- A custom state machine needs its class to load its state. `status`, `history` and `restore` do not
  load that state. To read a data directory, it is enough that the machine's backend is installed.
- The class is also needed if the log does not name its state machine. That is so if the log has no
  snapshot, and none of its nodes was configured with a URL.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.format_names import MachineKind, data_name_in, kind_of
from dengine_sm._base.text.password_masking import HIDDEN, masked
from dengine_sm._tools.missing_options import source_for_tool
from dengine_sm._tools.missing_rules import advise_old_code
from dengine_sm._tools.recover import scratch_for
from dengine_sm.config import BackupSection, HistorySection, NodeConfig
from dengine_sm.errors import DEngineError
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._backup.ownership import read_note
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._start.downtime import count_downtime
from dengine_sm.node._versions.refusals import MissingRulesError
from dengine_sm.plugins._loader.source import MachineSource

TEMPORARY_NAME = "visitor"
"""The name of a temporary node's directory, which also becomes a part of the node's name."""
_ON_A_COPY = (
    "This command replays a copy of the data, which may lack the stored state, so a start of the "
    "old code does not always help it."
)


def machine_for(format: str) -> Any:
    """Return a machine that can run data of this format without the user's code, or None."""
    if (data_name := data_name_in(format)) is not None:
        from dengine_sm.application._without_code import stand_in

        return stand_in(data_name)
    return "memory" if kind_of(format) is MachineKind.KEY_VALUE else None


@asynccontextmanager
async def temporary_node(
    config: NodeConfig, machine: Any, filled: Path | None = None, original: Path | None = None
) -> AsyncIterator[Node]:
    """Yield a node that deploys nothing, runs no timers or tasks, and leaves no files behind.

    Args:
        config: names the log, which must exist.
        machine: as for `NodeBuilder.state_machine`.
        filled: a restored or copied directory, which is moved to become the node's data directory.
        original: the data directory from which `filled` came, if any. Errors name that directory.

    Raises:
        MissingOptionsError: `config` lacks an option that the data has noted.
    """
    source = source_for_tool(config, machine)
    with scratch_for(source) as scratch:
        if filled is not None:
            shutil.move(filled, scratch / TEMPORARY_NAME)

        section = attrs.evolve(config.node, name=TEMPORARY_NAME, data_dir=scratch / TEMPORARY_NAME)
        section = attrs.evolve(section, require_data=False)
        log = attrs.evolve(config.log, create=bool(filled))
        config = attrs.evolve(config, node=section, log=log)
        if filled is not None:  # a copy must not write to the continuous backup of its original
            config = attrs.evolve(config, backup=BackupSection())

        try:
            async with _build(config, source, original) as node:
                yield node
        except DEngineError as exc:
            if filled is not None and isinstance(exc, MissingRulesError):
                advise_old_code(exc, _ON_A_COPY)
            if original is not None:
                exc.args = (str(exc).replace(str(section.data_dir), str(original)),)
            raise


@asynccontextmanager
async def temporary_node_in_place(config: NodeConfig, machine: Any) -> AsyncIterator[Node]:
    """Yield a temporary node that runs in the directory of a stopped node.

    The node deploys nothing, and runs no timers or tasks. It deletes history only in a purge, and
    continues the backup that the directory remembers.

    Raises:
        MissingOptionsError: `config` lacks an option that the directory has noted.
    """
    source = source_for_tool(config, machine)
    remembered_target = read_note(config.node.data_dir).target
    has_its_secret = (
        HIDDEN in remembered_target and masked(config.backup.target) == remembered_target
    )
    backup = config.backup if has_its_secret else attrs.evolve(config.backup, target="")
    backup = attrs.evolve(backup, auto_restore=False)

    history = HistorySection(max_age_s=math.inf)
    config = attrs.evolve(config, history=history, backup=backup)
    async with _build(config, source) as node:
        await count_downtime(core_of(node))
        yield node


def _build(config: NodeConfig, source: MachineSource, original: Path | None = None) -> Node:
    role = Role(purpose=Purpose.TEMPORARY, original=original)
    return build_as(role, NodeBuilder(config), source)
