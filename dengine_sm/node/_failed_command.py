"""Tells the operator which command has stopped a node, and how to continue (NODE-8)."""

from __future__ import annotations

import logging
import shlex
import sys
from pathlib import Path
from traceback import walk_tb

import attrs

from dengine_sm._base.short_traceback import short_traceback
from dengine_sm._base.signatures import class_of
from dengine_sm._base.source_lines import raised_at
from dengine_sm.config import NodeConfig
from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError

_MARK = "_dengine_sm_failed_command"
_REPORTED: dict[Path | None, FailedCommand] = {}
"""The last report for each data directory; `connect` builds a new node for each attempt."""

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class FailedCommand:
    """What is known of an exception from `apply_chunk`, except the command, which may be secret."""

    summary: str
    cause: str
    """The type of the exception, and the author's line."""
    suspects: dict[int, tuple[int, int]]
    """The times of the entries that may have caused it, by index."""
    machine: str
    """The class, as `--machine` takes it."""
    may_be_storage: bool

    @classmethod
    def of(
        cls, name: str, machine: object, chunk: EntryBlock, error: BaseException
    ) -> FailedCommand:
        """Describe what a machine has raised for a chunk."""
        (place, indexes), cause = locate(chunk, error), type(error).__name__ + raised_at(error)
        return cls(
            f"the state machine {name!r} has raised {cause} while applying {place}",
            cause,
            {index: chunk.times[index - chunk.first_index] for index in indexes},
            _import_name(class_of(machine)),
            isinstance(error, StorageError),
        )

    def mark(self, error: BaseException) -> None:
        """Attach this to an error. It is not wrapped, because callers catch it by its type."""
        vars(error)[_MARK] = self

    def report(
        self, error: BaseException, config: NodeConfig, *, is_shared: bool, is_copy: bool
    ) -> None:
        """Log why a node stops and how to go on, unless this process has just done so."""
        path = None if is_copy else Path(config.node.data_dir).absolute()
        if self._repeats(_REPORTED.get(path)) or not logger.isEnabledFor(logging.ERROR):
            return
        _REPORTED[path] = self
        file, line, function, _ = logger.findCaller()
        args = config.node.name, self.summary, self._remedy(config, path, is_shared)
        info, text = (type(error), error, error.__traceback__), "node %s stops: %s. %s"
        record = logger.makeRecord(
            logger.name, logging.ERROR, file, line, text, args, info, function
        )
        # Formatters print this text, while an error tracker still gets the whole exception.
        record.exc_text = short_traceback(error)
        logger.handle(record)

    def _repeats(self, other: FailedCommand | None) -> bool:
        if other is None or other.cause != self.cause:
            return False
        return bool(self.suspects.items() & other.suspects.items())  # a replay has other chunks

    def _remedy(self, config: NodeConfig, path: Path | None, is_shared: bool) -> str:
        first, last = min(self.suspects), max(self.suspects)
        data, legend, options, then = (
            "DATA",
            ". DATA is the directory, URL or backup",
            "",
            "use that",
        )
        if is_shared:
            data, new = "OLD.toml", "NEW.toml"
            legend = ". These files configure a node of this log, and one of a new log"
            if config.log.url:  # it may hold a password
                data, new = "'$URL'", "'$NEW_URL'"
                legend = (
                    ". First export URL as the URL of this log, and NEW_URL as that of a new one"
                )
            move = f"dengine-sm move ./restored --target {new} --machine {self.machine}"
            then = f"run `{move}`, and start the service on the new log"
        elif path is not None:
            data, legend, then = shlex.quote(str(path)), "", "replace the data directory with that"
            options = " --take-over" if config.backup.target else ""
        doubt = "unless the storage is at fault, " if self.may_be_storage else ""
        return (
            f"The command is committed, so {doubt}every node stops there at every start; "
            f"`dengine-sm history --target {data} --since {first} --until {last}` shows it. "
            "Either fix the code to apply or reject it, and start again, which loses nothing. "
            f"Or drop all commands from position {first} on: stop the service, run "
            f"`dengine-sm restore {data} --until {first - 1} --target ./restored{options}`, "
            f"then {then}{legend}"
        )


def failed_command(error: BaseException) -> FailedCommand | None:
    """Return the command that has caused a node's failure, if any; the node has reported it."""
    return vars(error).get(_MARK)


def locate(chunk: EntryBlock, error: BaseException | None = None) -> tuple[str, range]:
    """Describe the entries that may have caused an error, and return their indexes."""
    first, last = chunk.first_index, chunk.last_id.index
    place = f"the entry at position {first}"
    if first < last:
        place = f"the entries at positions {first} to {last}"
        if held := [one for one in _entries_in_frames(error) if first <= one <= last]:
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
    """Return the indexes of the entries in the variables of a traceback, the innermost last."""
    return [
        value.index
        for frame, _ in walk_tb(error.__traceback__ if error else None)
        for value in frame.f_locals.values()
        if type(value) is Entry
    ]
