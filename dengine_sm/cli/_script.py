"""The entry point of `dengine-sm`, which imports the commands only if it has to run one."""

from __future__ import annotations

import atexit
import gc
import os
import sys
from contextlib import suppress

from dengine_sm._base.reporting import import_output
from dengine_sm._base.system import probes
from dengine_sm._base.system.first_process import obey_sigterm

_OBJECTS_AT_START = 100_000
"""The number of new objects before the first garbage collection; a short command has fewer."""


def main() -> None:
    """Run the command line of `dengine-sm`.

    If a running process can answer this command line, its answer is printed instead. That saves the
    time of importing the commands.
    """
    obey_sigterm()

    if answer := probes.ask(sys.argv[1:]):
        # If the output is closed, the command runs after all, and reports that error.
        with suppress(OSError):
            os.write(1, answer.output.encode(errors="surrogateescape"))
            sys.exit(answer.exit_code)

    _postpone_first_collection()
    atexit.register(_skip_last_collections)

    from dengine_sm.cli import _app

    _app.main()


def _skip_last_collections() -> None:
    """Spare the exit its garbage collections, unless they may have to close a user's files."""
    if not import_output.has_imported():
        gc.freeze()


def _postpone_first_collection() -> None:
    """Spare the imports their garbage collections; they make many objects, but hardly garbage.

    Later collections are as frequent as usual, so a long command needs no more memory.
    """
    usual = gc.get_threshold()

    def restore(*_: object) -> None:
        gc.callbacks.remove(restore)
        if gc.get_threshold()[0] == _OBJECTS_AT_START:  # the user's module may have set its own
            gc.set_threshold(*usual)

    gc.set_threshold(_OBJECTS_AT_START)
    gc.callbacks.append(restore)
