"""The entry point of `dengine-sm`, which imports the commands only if it has to run one."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from dengine_sm._base import probes


def main() -> None:
    """Run the command line of `dengine-sm`.

    If a running process can answer this command line, its answer is printed instead. That saves the
    time of importing the commands.
    """
    if answer := probes.ask(sys.argv[1:]):
        # If the output is closed, the command runs after all, and reports that error.
        with suppress(OSError):
            os.write(1, answer.output.encode(errors="surrogateescape"))
            sys.exit(answer.exit_code)

    from dengine_sm import cli

    cli.main()
