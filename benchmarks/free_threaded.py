"""The bookings of `benchmarks.services` with one web worker, on free-threaded Python.

    python3.14t -m benchmarks.free_threaded [--scratch DIR]

Both services run on this interpreter. The benchmark fails if an import turns the GIL on in either.
"""

from __future__ import annotations

import argparse
import io
import os
from contextlib import redirect_stdout
from pathlib import Path
from textwrap import indent

from benchmarks import services
from benchmarks.busy import require_no_gil
from benchmarks.measure import command_line

_FAIL_AT_GIL = "error:The global interpreter lock:RuntimeWarning"
"""The warning filter that makes an import fail instead of turning the GIL on."""


def run(directory: Path) -> None:
    """Print the rates under a title of their own, so that they replace no row with the GIL."""
    require_no_gil()
    os.environ["PYTHONWARNINGS"] = _FAIL_AT_GIL  # for the servers
    with redirect_stdout(io.StringIO()) as output:
        services.run(directory, [1])
    print(indent(output.getvalue(), "free-threaded: "), end="")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.free_threaded", description=__doc__)
    with command_line(parser) as (scratch, _):
        run(scratch)
