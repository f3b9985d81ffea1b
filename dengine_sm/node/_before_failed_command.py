"""Saves a custom machine's state before a command at which its start has raised (NODE-8).

The edit that corrects such a command may also change an answer, so that its replay is refused. The
way out is a snapshot of the earlier code, which that code could never take if each start failed.

The failed machine may hold half a command. So the node replays its log into a new machine, and
stops before that command. The snapshot stays on this host, because a shared log has no mark for it.
"""

from __future__ import annotations

import logging
from contextlib import aclosing

from dengine_sm.entries import EntryBlock
from dengine_sm.log._version_entries import split_by_version
from dengine_sm.log.contract import Committed
from dengine_sm.node._commands.remedy import search_answer
from dengine_sm.node._replay_guard import ReplayGuard
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state import chunks
from dengine_sm.node._state.custom_parts import CustomParts
from dengine_sm.node._state.failed_command import FailedCommand
from dengine_sm.node._state.machine_manager import MachineManager

logger = logging.getLogger("dengine_sm.node")


async def save_before(
    failed: FailedCommand,
    role: Role,
    manager: MachineManager,
    guard: ReplayGuard,
    snapshotter: Snapshotter,
) -> None:
    """Take a snapshot before the command that has ended a host's start; a failure is only logged.

    The applier has to have ended, and the log has to be open.
    """
    custom = manager.custom
    is_host = role.purpose is Purpose.HOST
    if custom is None or not is_host or not _has_state_to_save(custom, manager):
        return

    try:
        if max(failed.suspects) - 1 <= snapshotter.newest.index:
            return

        last = await _last_to_save(failed, custom, manager)
        if last <= snapshotter.newest.index or _is_in_doubt(custom, guard):
            return

        await manager.start_over(f"to save it up to log index {last}, before the failure", last)
        await _replay(manager, last)
        if _is_in_doubt(custom, guard) or not await manager.finish_rebuild():
            return

        await snapshotter.take_here(is_interim=True)
    except Exception as exc:  # even a bug in the machine must not prevent the stop
        logger.warning("the state before the failed command was not saved: %r", exc)
    else:
        logger.info("the state before the failed command is saved, up to log index %d", last)


def _has_state_to_save(custom: CustomParts, manager: MachineManager) -> bool:
    """Tell whether the node is starting, and the next start would repeat its whole replay.

    A stored state that the next start can reuse stays, because a replay might not give it again.
    """
    is_reusable = bool(custom.resumed_at) and manager.is_trusted
    return custom.is_starting and not is_reusable


def _is_in_doubt(custom: CustomParts, guard: ReplayGuard) -> bool:
    """Tell whether this may be other code than that which has answered the replayed commands.

    A snapshot of such code would take away the way back to the earlier code.
    """
    is_other_version = custom.versions.current != custom.versions.own
    return guard.has_objection() or bool(custom.accepted_difference) or is_other_version


async def _last_to_save(failed: FailedCommand, custom: CustomParts, manager: MachineManager) -> int:
    """Return the log index at which the snapshot has to end; 0 if the command was answered.

    Code that fails at an answered command is not the code that has answered it. If the node knows
    only the chunk of the failure, the snapshot also gets the answered commands of that chunk.
    """
    first = min(failed.suspects)
    last = max(failed.suspects)

    if custom.exchange is not None and await search_answer(custom.exchange, last):
        return 0

    answered = max(custom.last_answered(first), manager.directory.reached.index)
    return 0 if answered >= last else max(answered, first - 1)


async def _replay(manager: MachineManager, last: int) -> None:
    """Apply the entries up to the log index `last` to the state that is being rebuilt."""
    applied = manager.applied.index
    if applied >= last:
        return

    async with aclosing(manager.log.follow(applied + 1)) as items:
        async for item in items:
            if not isinstance(item, Committed):
                continue

            entries = EntryBlock.of(item.entries[: last + 1 - item.entries.first_index])
            for stored, unescaped, change in split_by_version(entries):
                await chunks.apply(manager, stored, unescaped, change)
            if entries.last_id.index == last:
                return
