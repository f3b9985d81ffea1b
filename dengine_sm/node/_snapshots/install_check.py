"""Decides whether a custom machine has got its whole state back from a snapshot.

A node discards a snapshot that fails this check, and the conformance kit fails a machine that
writes one. Both call `install_and_check`, so they cannot disagree about a state.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

from dengine_sm._adapters.capabilities import is_reproducible, length_of
from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.contract import SnapshotMetadata, StateMachine
from dengine_sm.errors import SnapshotError
from dengine_sm.files import make_directory
from dengine_sm.node._state.watches import losses_of
from dengine_sm.plugins._loader.source import format_of, install_into, snapshot_into


async def install_and_check(
    machine: StateMachine,
    metadata: SnapshotMetadata,
    files: Path,
    scratch: Path,
    writer: StateMachine | None,
    length: int | None,
) -> None:
    """Install a snapshot in an empty machine, and check that nothing is lost.

    Args:
        machine: the empty machine, which is of no further use afterwards.
        metadata: the snapshot's metadata.
        files: the directory of the snapshot's files, which the machine may change.
        scratch: a directory for the further snapshots that this check takes.
        writer: the machine that wrote the snapshot, if it is known.
        length: that machine's `len()` at the snapshot, if it is known.

    Raises:
        SnapshotError: the machine has another state than the snapshot's writer had.
    """
    had_saved_attributes = await _has_saved_attributes(machine, writer)
    empty_len = await in_thread(length_of, machine)

    await install_into(machine, metadata, files)
    if (applied := machine.last_applied()) != metadata.last_included:
        raise SnapshotError(f"last_applied() is {applied} afterwards (SNAP-2)")
    if writer is not None and (losses := await losses_of(machine, writer)):
        raise SnapshotError(_loss_text(machine, losses))

    # Only a state that is still empty proves a fault: `len()` may be an estimate, and equal states
    # may give different snapshots.
    if length not in (None, empty_len) and await in_thread(length_of, machine) == empty_len:
        raise SnapshotError(f"len() is {empty_len} afterwards, and was {length} (SNAP-2)")

    if metadata.format != format_of(machine):
        return  # the bytes of two formats cannot be compared

    if is_reproducible(machine):
        if await _checksum_of(machine, scratch / "again") != metadata.checksum:
            raise SnapshotError(
                "the installed state gives another snapshot, so loading loses something (SNAP-2), "
                "or has_reproducible_snapshots is not true (SNAP-3)"
            )
    elif isinstance(machine, Adapter):
        # The adapter sets `last_applied` itself, so the check of that id above does not show that
        # the author's `load` works. So the loaded state is saved again, and compared, unless
        # `load` has turned other attributes into exactly those that were saved.
        if not had_saved_attributes and await _has_saved_attributes(machine, writer):
            return

        loaded_checksum = await _checksum_of(machine, scratch / "again")
        has_changed = loaded_checksum != metadata.checksum
        if has_changed and loaded_checksum == await _when_empty(machine, scratch / "empty"):
            raise SnapshotError(
                "after load, save writes the empty state: load has no effect on it. Or the saved "
                "state was empty too, but gave other bytes than a new one"
            )


async def _has_saved_attributes(machine: StateMachine, writer: StateMachine | None) -> bool:
    """Tell whether a machine is known to have the attributes that `writer` had at its `save`."""
    outline = writer.runner.saved_outline if isinstance(writer, Adapter) else None
    if outline is None or not isinstance(machine, Adapter):
        return False
    return await machine.runner.thread.run(partial(machine.runner.has_outline, outline))


def _loss_text(machine: StateMachine, losses: list[str]) -> str:
    method = "save" if isinstance(machine, Adapter) else "generate_snapshot_data"
    reader = "load" if isinstance(machine, Adapter) else "apply_snapshot_from_file"
    return (
        f"{'; '.join(losses)}. Write it in {method}{defined_at(authors_object(machine), method)}, "
        "and read it back as it was, with the same types; keep reading the earlier snapshots too. "
        f"If it is no state, such as a cache, or if {method} merges it into another attribute, "
        f"begin its name with _, and leave it empty in {reader}"
    )


async def _when_empty(machine: Adapter, directory: Path) -> bytes | None:
    """Restart a machine, and return its empty state's checksum; None after a `SnapshotError`."""
    await in_thread(machine.stop)
    await in_thread(machine.start)
    with suppress(SnapshotError):  # saving an empty state may fail, since no node ever does it
        return await _checksum_of(machine, directory)
    return None


async def _checksum_of(machine: StateMachine, directory: Path) -> bytes:
    make_directory(directory)
    return (await snapshot_into(directory, machine)).checksum
