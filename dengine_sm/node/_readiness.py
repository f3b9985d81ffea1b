"""Decides whether a node should get traffic, for `/readyz`, the metrics and every status."""

from __future__ import annotations

import asyncio
from typing import Protocol

from dengine_sm._base.signatures import offered
from dengine_sm.errors import DEngineError
from dengine_sm.node._core import NodeCore

PROBE_S = 0.9
"""Kubernetes waits a second for a probe."""


class _SupportsDeploys(Protocol):
    def why_outdated(self) -> str | None: ...


def _why_outdated(core: NodeCore) -> str | None:
    evaluator = offered(core.committer.evaluator, _SupportsDeploys) if core.committer else None
    try:
        return evaluator.why_outdated() if evaluator else None
    except DEngineError as exc:
        return str(exc)


def seems_ready(core: NodeCore) -> bool:
    """Give the verdict of `why_not_ready` as far as it is known without asking the log."""
    return not (
        _is_refusing(core) or core.outage or core.manager.is_rebuilding or _why_outdated(core)
    )


def _is_refusing(core: NodeCore) -> bool:
    return core.proposer.is_log_refusing or not core.proposer.is_accepting or core.is_replaced()


async def wait_ready(core: NodeCore) -> None:
    """Implement `Node.wait_ready`."""
    await core.reads.barrier()
    await core.applier.wait_applied(0)
    if _is_refusing(core):
        await core.proposer.propose(b"")


async def why_not_ready(core: NodeCore) -> str | None:
    """Ask the log, and return within a second why commands are not committed; None if they are."""
    try:
        async with asyncio.timeout(PROBE_S), core.outages.guard():
            await wait_ready(core)
    except TimeoutError:
        if core.applier.applied.index < core.log.last_log_id.index:
            return "commands wait: the state machine is busy, and has not applied the whole log"
        return "commands are not committed now: the log does not answer"
    except DEngineError as exc:
        return str(exc)
    return _why_outdated(core)
