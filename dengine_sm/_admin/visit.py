"""Runs a temporary node on a shared log, for an operator whose computer runs none."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import attrs

from dengine_sm._admin.recover import scratch_for
from dengine_sm._history.source import data_name_in
from dengine_sm.application._internal import stand_in
from dengine_sm.config import NodeConfig
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._internal import core_of

VISITOR = "visitor"
"""Names the directory of such a node, and so is a part of the node's name."""


def machine_for(format: str) -> Any:
    """Return what runs the data of a format without the user's code; None if nothing does."""
    if (data_name := data_name_in(format)) is not None:
        return stand_in(data_name)
    return "memory" if format.startswith("kv/") else None


@asynccontextmanager
async def visiting(config: NodeConfig, machine: Any) -> AsyncIterator[Node]:
    """Yield a node that deploys nothing, runs no timers or tasks, and leaves no files behind.

    Args:
        config: names the log, which must exist.
        machine: as for `NodeBuilder.state_machine`.
    """
    with scratch_for(NodeBuilder(config).state_machine(machine).source()) as scratch:
        section = attrs.evolve(config.node, name=VISITOR, data_dir=scratch / VISITOR)
        section = attrs.evolve(section, require_data=False)
        config = attrs.evolve(config, node=section, log=attrs.evolve(config.log, create=False))
        node = NodeBuilder(config).state_machine(machine).build()
        core_of(node).is_visitor = True
        async with node:
            yield node
