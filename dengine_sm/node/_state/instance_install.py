"""Notices at a start that the install of a snapshot has had no effect on a given instance.

The snapshots of a class get a trial install in a second machine. An instance has no second one, so
its first install of real data is the one that fills it.

The sign is a `len()` of 0, together with a second snapshot that is smaller. That is no proof,
because an emptied state may have been saved with tombstones or free pages. So the node looks for
proof with the commands that the log still has, and otherwise reports its doubt to `rebuild.py`.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from pathlib import Path

import attrs

from dengine_sm._adapters.capabilities import length_of
from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm._base.system.scratch import scratch_directory
from dengine_sm.contract import Entry, StateMachine
from dengine_sm.errors import SnapshotError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import unescape
from dengine_sm.log.contract import CommitLog, Committed
from dengine_sm.plugins._loader.source import (
    as_machine_sees,
    format_of,
    install_into,
    snapshot_into,
)
from dengine_sm.snapshots import PublishedSnapshot
from dengine_sm.snapshots._checksums import METADATA

_MOST_COMMANDS = 1000
"""How many commands of the log are tried, to get a state that is not empty."""


async def doubt_about_install(
    machine: StateMachine, snapshot: PublishedSnapshot, log: CommitLog
) -> str:
    """Check an instance that has just installed a snapshot; return any doubt that remains.

    Raises:
        SnapshotError: the install has no effect.
    """
    if not await _seems_emptier(machine, snapshot):
        return ""

    method = "apply_snapshot_from_file"
    text = (
        f"{snapshot.directory}: after its install, len() is 0, and the state gives a smaller "
        f"snapshot. Make {method}{defined_at(machine, method)} restore the state (SNAP-2), and "
        "give the node the class instead of an instance, so that it tests each snapshot"
    )

    has_effect = None
    if entries := await _sample_of(log, as_machine_sees(snapshot.metadata).format):
        has_effect = await _has_effect(machine, entries)
        if has_effect is False:
            raise SnapshotError(text, path=snapshot.directory)
        await _empty(machine)
        await install_into(machine, snapshot.metadata, snapshot.directory)

    return "" if has_effect else text


async def _seems_emptier(machine: StateMachine, snapshot: PublishedSnapshot) -> bool:
    is_own_format = snapshot.metadata.format == format_of(machine)
    if not (is_own_format and traits_of(machine).is_versioned_by_node):
        return False
    if await in_thread(length_of, machine) != 0:
        return False

    # A failure to write the second snapshot says nothing about the install.
    with suppress(Exception), scratch_directory() as scratch:
        await snapshot_into(scratch, machine)
        return _size_of(scratch) < _size_of(snapshot.directory)
    return False


def _size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir() if file.name != METADATA)


async def _sample_of(log: CommitLog, format: str) -> list[Entry]:
    """Return the first entries that a local log still has, as entries for an empty machine."""
    entries: list[Entry] = []
    last = log.last_log_id.index
    if log.is_shared or last < log.first_index:
        return entries

    async with aclosing(log.follow(log.first_index)) as items:
        async for item in items:
            if not isinstance(item, Committed):
                continue
            for entry, stored in zip(item.entries, item.entries.payloads, strict=True):
                data = stored.unwrap()[2] if isinstance(stored, Envelope) else unescape(stored)
                index = len(entries) + 1
                entries.append(attrs.evolve(entry, index=index, data=data, format=format))
            if item.entries.last_id.index >= last or len(entries) >= _MOST_COMMANDS:
                break
    return entries[:_MOST_COMMANDS]


async def _has_effect(machine: StateMachine, entries: list[Entry]) -> bool | None:
    """Tell whether a state that entries have filled survives its snapshot; None if that is unknown.

    This overwrites the machine's state.
    """
    # The commands may fail without those that came before them.
    with suppress(Exception), scratch_directory() as scratch:
        await _empty(machine)
        for entry in entries:
            await machine.apply_chunk([entry])
            if await in_thread(length_of, machine):
                metadata = await snapshot_into(scratch, machine)
                await _empty(machine)
                await install_into(machine, metadata, scratch)
                return await in_thread(length_of, machine) != 0
    return None


async def _empty(machine: StateMachine) -> None:
    """Empty an instance, even if it has failed."""
    await in_thread(machine.stop)
    await in_thread(machine.start)
    await machine.reset()
