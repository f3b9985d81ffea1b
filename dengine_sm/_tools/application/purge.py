"""The step of a purge that only a `Machine` needs."""

from __future__ import annotations

from dengine_sm.application._node_side.state_machine import Application
from dengine_sm.application._runtime.purge import FIRST_REQUEST
from dengine_sm.errors import ConfigError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of


async def erase_in_rows(node: Node) -> None:
    """Remove what the state still has of deleted values."""
    # Another state machine of this kind may have an evaluator that knows no such request.
    request = FIRST_REQUEST if isinstance(machine_of(node), Application) else None
    while request is not None:
        result = await core_of(node).commit_own(request)
        if not result.succeeded:
            raise ConfigError(f"nothing was purged: {(result.value or b'').decode()}")
        request = result.value
