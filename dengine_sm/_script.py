"""The entry point of `dengine-sm`, which imports the commands only if it has to run one."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from dengine_sm._base import probes


def main() -> None:
    """Print a running process's answer to this command line if it has one; else run the command."""
    if answer := probes.ask(sys.argv[1:]):
        with suppress(OSError):  # the command knows how to report an output that is closed
            os.write(1, answer.output.encode(errors="surrogateescape"))
            sys.exit(answer.exit_code)

    from dengine_sm import cli

    cli.main()
