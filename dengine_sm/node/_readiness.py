"""Decides whether a node should get traffic, for `/readyz`, the metrics and every status.

A node is ready if its log answers, and it applies all that is committed within a second. It also
stays ready for a minute of a slow command or `save`, if it took up the command at hand within two
seconds of its commit, and had reached the log ever since that commit.

A machine that has its own `apply_chunk` does not show its commands, so its chunk counts as one.
"""

from __future__ import annotations

import asyncio
import time
from typing import Protocol

from dengine_sm._base.loop_guard import cancel_all
from dengine_sm._base.signatures import offered
from dengine_sm._simple.adapter import command_began_s
from dengine_sm.errors import DEngineError
from dengine_sm.node._core import NodeCore

PROBE_S = 0.9
"""Kubernetes waits a second for a probe."""
_ON_TIME_S = 2.0
"""A node that takes up a command later than this after its commit is catching up."""
_LONGEST_S = 60.0
"""After this time, calls no longer only wait but time out, and the command may hang for good."""
_POLL_S = 0.1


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
    chunk = core.applier.chunk
    limit_s = PROBE_S if chunk and chunk.delay_s > _ON_TIME_S else _LONGEST_S
    if chunk and time.perf_counter() > chunk.began_s + limit_s:
        return False
    return not (
        _is_refusing(core) or core.outage or core.manager.is_rebuilding or _why_outdated(core)
    )


def _is_refusing(core: NodeCore) -> bool:
    return core.proposer.is_log_refusing or not core.proposer.is_accepting or core.is_replaced()


def _is_busy_on_time(core: NodeCore) -> bool:
    """Tell whether calls only wait for work that the node began when it had caught up."""
    if (chunk := core.applier.chunk) is None or core.manager.is_rebuilding or _is_refusing(core):
        return False
    if time.perf_counter() > chunk.began_s + _LONGEST_S:
        return False
    # A chunk that still waits for the machine's thread, as during a `save`, has begun no command.
    earlier_commands_s = max(0.0, command_began_s(core.manager.target()) - chunk.began_s)
    return chunk.delay_s + earlier_commands_s <= _ON_TIME_S


async def wait_ready(core: NodeCore) -> None:
    """Implement `Node.wait_ready`."""
    await core.reads.barrier()
    await core.applier.wait_applied(0)
    if _is_refusing(core):
        await core.proposer.propose(b"")


async def _wait_ready_or_busy(core: NodeCore) -> bool:
    """Do what `wait_ready` does, but return True as soon as `_is_busy_on_time` holds."""
    waiting = asyncio.ensure_future(wait_ready(core))
    try:
        while not (await asyncio.wait([waiting], timeout=_POLL_S))[0]:
            if _is_busy_on_time(core):
                return True
        waiting.result()
        return False
    finally:
        await cancel_all([waiting])


async def why_not_ready(core: NodeCore) -> str | None:
    """Ask the log, and return within a second why commands are not committed; None if they are."""
    loop = asyncio.get_running_loop()
    began_s, problem = loop.time(), await _probe(core)
    # A `Machine` writes a large command's rows on the event loop, which uses up the probe's time.
    was_blocked = loop.time() > began_s + PROBE_S + _POLL_S
    return await _probe(core) if problem and was_blocked else problem


async def _probe(core: NodeCore) -> str | None:
    is_busy = False
    try:
        async with asyncio.timeout(PROBE_S), core.outages.guard():
            if is_busy := await _wait_ready_or_busy(core):
                await core.reads.ping()  # a busy node reads nothing, so no barrier would return
    except TimeoutError:
        if not is_busy and core.applier.applied.index < core.log.last_log_id.index:
            return "commands wait: the state machine is busy, and has not caught up with the log"
        return "commands are not committed now: the log does not answer"
    except DEngineError as exc:
        return str(exc)
    return _why_outdated(core)
