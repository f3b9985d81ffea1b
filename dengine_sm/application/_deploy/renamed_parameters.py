"""Warns of stored timers that would pass an argument to a parameter with another name.

This can happen after a command's parameters were edited, because such an argument is passed by its
position. A *signature* is the stored name and parameters of a timer's command.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.timer_records import CommandSignature
from dengine_sm.application._model.timers import ArgumentReader, Timers
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows


class _Renaming(NamedTuple):
    command: str
    passed: str
    """The text that names each affected argument and the parameter that would receive it."""

    def warning(self, count: int, failed: int) -> str:
        timers = "1 stored timer passes" if count == 1 else f"{count} stored timers pass"
        retried = f" ({failed} failed, and would do so in a retry)" if failed else ""
        return (
            f"{self.command}: {timers} {self.passed}, by position{retried}. Keep the command's "
            "parameters until its timers have run or are cancelled, and add a new command for the "
            "new parameters"
        )


def warnings(machine: MachineClass, rows: Rows) -> list[str]:
    """Return a warning for each command whose stored timers would pass to renamed parameters.

    It considers the pending, quarantined and failed timers.
    """
    timers = Timers(Overlay(rows))
    failed = _of_failed(machine, timers)
    counts = failed.copy()

    # A signature stays stored after its last timer has run, so the timers have to be counted.
    if renamings := _by_signature_id(machine, timers):
        for identity, count in timers.counts_by_signature().items():
            if identity in renamings:
                counts[renamings[identity]] += count

    return [renaming.warning(counts[renaming], failed[renaming]) for renaming in sorted(counts)]


def _by_signature_id(machine: MachineClass, timers: Timers) -> dict[bytes, _Renaming]:
    renamings: dict[bytes, _Renaming] = {}
    for identity, signature in timers.signatures.items():
        if renaming := _renaming_of(machine, signature):
            renamings[identity] = renaming
    return renamings


def _of_failed(machine: MachineClass, timers: Timers) -> Counter[_Renaming]:
    counts: Counter[_Renaming] = Counter()
    for signature, count in timers.crashed.counted_signatures():
        if renaming := _renaming_of(machine, signature):
            counts[renaming] += count
    return counts


def _renaming_of(machine: MachineClass, signature: CommandSignature) -> _Renaming | None:
    reader = ArgumentReader.of(machine, signature, [])
    command = machine.operations.get(signature.name)
    if reader is None or command is None:
        return None  # These timers do not run.

    # The arguments are first put in the order of the command in the timer's own version of the
    # class. The command of the newest version then receives them by position.
    command_of_timer = machine.versions.get(signature.version, machine).operations[signature.name]
    receivers = dict(zip(command_of_timer.arguments, command.arguments, strict=False))
    passed = [
        f"{stored!r} to {receivers[bound]!r}"
        for stored, bound in zip(signature.parameters, reader.codecs, strict=True)
        if receivers.get(bound, stored) != stored
    ]
    return _Renaming(signature.name, " and ".join(passed)) if passed else None
