"""Describes the command at which a custom machine has raised, for `_commands/remedy.py`."""

from __future__ import annotations

import sys
from pathlib import Path
from traceback import walk_tb

import attrs

from dengine_sm._adapters.simple.boundary import entry_that_raised, has_raised_at_deadline
from dengine_sm._base.reporting.short_traceback import one_line
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.signatures import class_of
from dengine_sm._base.system.shortage import lack_of_memory
from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError

_MARK = "_dengine_sm_failed_command"


@attrs.frozen
class FailedCommand:
    """Describes an exception from `apply_chunk`; it omits the command, which may be secret."""

    summary: str
    cause: str
    """The type of the exception, and the line of the machine's own code that has raised it."""
    suspects: dict[int, tuple[int, int]]
    """The entries that may have caused the exception. Each key is a log index, and its value is
    that entry's wall-clock and elapsed time.
    """
    machine: str
    """The machine's class as `MODULE:CLASS`, the form that `--machine` takes."""
    may_be_storage: bool
    entry: tuple[int, int] | None = None
    """The log index and `time_ms` of the entry at which the machine has raised. The error message
    suggests code for `apply` that rejects exactly this entry by these two values. So this is None
    if the entry is uncertain, or if the machine's `apply` has no access to them.
    """
    explanation: str = ""
    """The loader's explanation of the author's mistake, or empty. Only a machine that was given as
    an instance gets one, because the loader could not test such a machine before the start.
    """
    is_at_deadline: bool = False
    """Whether the machine has raised while it handled a deadline, before the entry's command."""

    @classmethod
    def of(
        cls, name: str, machine: object, chunk: EntryBlock, error: BaseException
    ) -> FailedCommand:
        """Describe what a machine has raised for a chunk."""
        entry = entry_that_raised(machine, error)
        cause = type(error).__name__ + raised_at(error)
        place, indexes = locate(chunk, error, entry)
        is_at_deadline = has_raised_at_deadline(machine, error)
        step = "handling a deadline at" if is_at_deadline else "applying"
        summary = f"the state machine {name!r} has raised {cause} while {step} {place}"
        if lack := lack_of_memory(error):
            summary = f"{lack}: {summary}"

        return cls(
            summary,
            cause,
            {index: chunk.times[index - chunk.first_index] for index in indexes},
            _import_name(class_of(machine)),
            isinstance(error, StorageError),
            (entry.index, entry.time_ms) if entry and not is_at_deadline else None,
            is_at_deadline=is_at_deadline,
        )

    def mark(self, error: BaseException) -> None:
        """Attach this description to an error, where `failed_command` finds it.

        The error is not wrapped in another one, because callers catch it by its type.
        """
        vars(error)[_MARK] = self

    def repeats(self, other: FailedCommand | None) -> bool:
        """Tell whether an earlier failure had the same cause, and may be at the same entry."""
        if other is None or other.cause != self.cause:
            return False
        # An overlap is enough, because a replay divides the entries into other chunks.
        return bool(self.suspects.items() & other.suspects.items())


def failed_command(error: BaseException) -> FailedCommand | None:
    """Return the `FailedCommand` that is attached to an error; None if no command caused it.

    The node logs its own report of a failed command, so the caller need not log the error again.
    """
    failed: FailedCommand | None = vars(error).get(_MARK)

    # Since Python 3.12, `suppress` raises a copy of an exception group, without its attributes.
    match error, error.__context__:
        case ExceptionGroup() as copy, ExceptionGroup() as first if copy.message == first.message:
            return failed or failed_command(first)

    return failed


def failure_text(error: BaseException) -> str:
    """Describe for callers the error that has stopped a node."""
    failed = failed_command(error)
    if (lack := lack_of_memory(error)) and lack not in str(error):
        return failed.summary if failed else f"{lack}: {one_line(error)}"
    return failed.explanation if failed and failed.explanation else str(error)


def locate(
    chunk: EntryBlock, error: BaseException | None = None, known: Entry | None = None
) -> tuple[str, range]:
    """Return a description of the entries that may have caused an error, and their log indexes.

    The suspects are all entries of `chunk`. They are narrowed down to one if that entry is `known`,
    or is found in the error's traceback.
    """
    first = chunk.first_index
    last = chunk.last_id.index
    place = f"the entry at log index {first}"
    if first < last:
        place = f"the entries at log indexes {first} to {last}"
        candidates = [known.index] if known else _entries_in_frames(error)
        if held := [index for index in candidates if first <= index <= last]:
            first = last = held[-1]
            place += f", of which it held {first}"

    if chunk.format:
        place += f" (written under {chunk.format!r})"
    return place, range(first, last + 1)


def _import_name(cls: type) -> str:
    name = cls.__module__
    if name == "__main__":
        main = sys.modules[name]
        spec = getattr(main, "__spec__", None)
        name = spec.name if spec else Path(getattr(main, "__file__", "MODULE")).stem
    return f"{name}:{cls.__name__}"


def _entries_in_frames(error: BaseException | None) -> list[int]:
    """Return the log index of each `Entry` that a local variable in the error's traceback holds.

    The innermost frame comes last. Its entry is probably the one that the machine was applying.
    """
    traceback = error.__traceback__ if error else None
    return [
        value.index
        for frame, _ in walk_tb(traceback)
        for value in frame.f_locals.values()
        if type(value) is Entry
    ]
