"""Installs a snapshot in a scratch directory, to see that the machine can read what it wrote."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from dengine_sm._base.threads import in_thread
from dengine_sm.contract import LogId, StateMachine
from dengine_sm.errors import SnapshotError
from dengine_sm.files import is_full_disk, make_directory
from dengine_sm.node._capabilities import is_reproducible
from dengine_sm.node._lifecycle import MachineSource, format_of, snapshot_into
from dengine_sm.snapshots import PublishedSnapshot

_SPARE_BYTES = 32 << 20
"""Stays free for the log, which may be on the same disk."""


class NotCheckedError(SnapshotError):
    """The trial was impossible, which says nothing about the snapshot."""


async def try_install(source: MachineSource, snapshot: PublishedSnapshot, directory: Path) -> None:
    """Fill a new machine from a verified snapshot, under a new path that is removed afterwards.

    Raises:
        NotCheckedError: there is no room, or no second machine.
        SnapshotError: the snapshot does not install, or gives another state.
    """
    if source.is_one_instance:
        raise NotCheckedError("the state machine was given as an instance, not as a class")
    try:
        machine = await _start_empty(source, snapshot, directory / "state")
        try:
            await _install(machine, snapshot, directory)
        except Exception as exc:
            if is_full_disk(exc) or isinstance(exc, MemoryError):
                raise NotCheckedError(f"there is no room for a second state: {exc!r}") from exc
            cause = exc if isinstance(exc, SnapshotError) else f"{type(exc).__name__}: {exc}"
            raise SnapshotError(
                f"{source.name!r} cannot install the snapshot at "
                f"{snapshot.metadata.last_included}: {cause}",
                path=snapshot.directory,
            ) from exc
        finally:
            with suppress(Exception):  # it is deleted next
                await in_thread(machine.stop)
    finally:
        await in_thread(source.discard_tree, directory)


async def _start_empty(
    source: MachineSource, snapshot: PublishedSnapshot, path: Path
) -> StateMachine:
    try:
        make_directory(path)
        if shutil.disk_usage(path).free < 3 * snapshot.size_bytes + _SPARE_BYTES:
            raise NotCheckedError("the disk has no room for a second state")
        await in_thread(source.claim, path)
        machine = source.for_node(path)
        # A factory may ignore its directory, and the trial must not touch the state in use.
        if machine.is_running():
            raise NotCheckedError("its state is not in its directory")
        try:
            await in_thread(machine.start)
            if machine.last_applied() != LogId.ZERO:
                raise NotCheckedError("its state is not in its directory")
        except BaseException:
            await in_thread(machine.stop)
            raise
    except NotCheckedError:
        raise
    except Exception as exc:
        raise NotCheckedError(f"a second state machine does not start: {exc!r}") from exc
    return machine


async def _install(machine: StateMachine, snapshot: PublishedSnapshot, scratch: Path) -> None:
    metadata, own = snapshot.metadata, format_of(machine)
    if metadata.format not in (own, *getattr(machine, "readable_formats", ())):
        raise SnapshotError(
            f"it has format {metadata.format!r}, which {own!r} does not list in readable_formats"
        )
    # The machine gets a copy: it may add or change files, as SQLite does when it opens one.
    make_directory(copy := scratch / "snapshot")
    for path in await in_thread(snapshot.files):
        await in_thread(shutil.copyfile, path, copy / path.name)
    await machine.apply_snapshot_from_file(metadata, copy)
    if (applied := machine.last_applied()) != metadata.last_included:
        raise SnapshotError(f"last_applied() is {applied} afterwards (SNAP-2)")
    if is_reproducible(machine) and metadata.format == own:
        make_directory(again := scratch / "again")
        if (await snapshot_into(again, machine)).checksum != metadata.checksum:
            raise SnapshotError(
                "the installed state gives another snapshot, so loading loses something (SNAP-2), "
                "or has_reproducible_snapshots is not true (SNAP-3)"
            )
