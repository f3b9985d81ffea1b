"""Tells the operator which command has stopped a node, and how to continue (NODE-8)."""

from __future__ import annotations

import logging
from traceback import walk_tb

from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock

logger = logging.getLogger("dengine_sm.node")


def report_failed_command(name: str, chunk: EntryBlock, error: Exception) -> None:
    """Log what `apply_chunk` of a custom machine has raised; the command itself may be secret."""
    first, last = chunk.first_index, chunk.last_id.index
    place = f"the entry at position {first}"
    if first < last:
        place = f"the entries at positions {first} to {last}"
        if held := [one for one in _entries_in_frames(error) if first <= one <= last]:
            first = held[-1]
            place += f", of which it held {first}"
    if chunk.format:
        place += f" (written under {chunk.format!r})"
    logger.error(
        "the state machine %r has raised %s while applying %s. The command is committed, so every "
        "node stops there at every start; 'dengine-sm history --target DATA' shows it, where DATA "
        "is the directory or the URL. Either fix the code to apply or reject it, and start again, "
        "which loses nothing; or drop it and all later commands with "
        "'dengine-sm restore DATA --until %d --target NEW'",
        *(name, type(error).__name__, place, first - 1),
        exc_info=error,
    )


def _entries_in_frames(error: Exception) -> list[int]:
    """Return the indexes of the entries in the variables of a traceback, the innermost last."""
    return [
        value.index
        for frame, _ in walk_tb(error.__traceback__)
        for value in frame.f_locals.values()
        if type(value) is Entry
    ]
