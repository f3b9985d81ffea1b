"""Lets a command that builds a second state announce it, and remove it also at SIGTERM."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import NoReturn

import click

from dengine_sm._base.system.first_process import TERMINATED
from dengine_sm._base.system.signal_handler import listening_to
from dengine_sm._base.system.termination import is_main_thread
from dengine_sm.plugins._loader.source import MachineSource


@contextmanager
def exiting_at_sigterm() -> Iterator[None]:
    """Have the first SIGTERM raise `SystemExit` in the block, so that its clean-up runs."""
    with listening_to(signal.SIGTERM, _leave_block) if is_main_thread() else nullcontext():
        yield


def _leave_block(number: int) -> NoReturn:
    raise SystemExit(TERMINATED)


def announce_second_state(source: MachineSource) -> None:
    """Say that a replay will write to the server of a machine that keeps its state there."""
    if source.destroys:
        click.echo(
            f"note: {source.name!r} keeps its state on a server. The replay builds a second state "
            "there, which needs as much room, and removes it afterwards",
            err=True,
        )
