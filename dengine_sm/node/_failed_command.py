"""Tells the operator which command has stopped a node, and how to continue (NODE-8)."""

from __future__ import annotations

import logging
from traceback import walk_tb

from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError

logger = logging.getLogger("dengine_sm.node")


def locate(chunk: EntryBlock, error: BaseException | None = None) -> tuple[str, int]:
    """Describe the entries that may have caused an error, and return the first of them."""
    first, last = chunk.first_index, chunk.last_id.index
    place = f"the entry at position {first}"
    if first < last:
        place = f"the entries at positions {first} to {last}"
        if held := [one for one in _entries_in_frames(error) if first <= one <= last]:
            first = held[-1]
            place += f", of which it held {first}"
    if chunk.format:
        place += f" (written under {chunk.format!r})"
    return place, first


def report_failed_command(name: str, chunk: EntryBlock, error: BaseException) -> None:
    """Log what `apply_chunk` of a custom machine has raised; the command itself may be secret."""
    place, first = locate(chunk, error)
    doubt = "unless the storage is at fault, " if isinstance(error, StorageError) else ""
    logger.error(
        "the state machine %r has raised %s while applying %s. The command is committed, so %severy"
        " node stops there at every start; 'dengine-sm history --target DATA' shows it, where DATA "
        "is the directory or the URL. Either fix the code to apply or reject it, and start again, "
        "which loses nothing; or drop it and all later commands with "
        "'dengine-sm restore DATA --until %d --target NEW'",
        *(name, type(error).__name__, place, doubt, first - 1),
        exc_info=error,
    )


def _entries_in_frames(error: BaseException | None) -> list[int]:
    """Return the indexes of the entries in the variables of a traceback, the innermost last."""
    return [
        value.index
        for frame, _ in walk_tb(error.__traceback__ if error else None)
        for value in frame.f_locals.values()
        if type(value) is Entry
    ]
