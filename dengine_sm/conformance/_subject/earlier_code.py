"""Runs the class of an earlier version of the machine under test."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import Entry, StateMachine
from dengine_sm.entries import EntryBlock


@attrs.frozen
class EarlierCode:
    """The code of an earlier version, as the author has given it to the kit."""

    create: Callable[[Path], StateMachine]
    format: str

    def open(self, trial: Trial, directory: Path | None = None) -> Driver:
        """Construct and start a machine, which the caller closes.

        A read that raises gives None, because the workload may have reads that only the new version
        knows.
        """
        old = trial.subject.drive(self.create(trial.state_directory(directory)))
        old.reads = {name: partial(_if_known, read) for name, read in old.reads.items()}
        old.start()
        return old


def under_format(format: str, entries: Sequence[Entry]) -> EntryBlock:
    """Return consecutive entries as a chunk in which `Entry.format` is `format`."""
    chunk = EntryBlock.of([*entries])
    chunk.format = format
    return chunk


def _if_known(read: Callable[[Any], Any], machine: Any) -> Any:
    with suppress(Exception):
        return read(machine)
    return None
