"""Run the benchmarks: `python -m benchmarks [orm] [services] [tasks] [--scratch DIR]`."""

from __future__ import annotations

import argparse
import importlib
import tempfile
from pathlib import Path


def main() -> None:
    """Run what the command line names, or `orm`."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("names", nargs="*", default=["orm"], metavar="NAME")
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    options = parser.parse_args()
    for name in options.names:
        with tempfile.TemporaryDirectory(dir=options.scratch) as directory:
            importlib.import_module(f"benchmarks.{name}").run(Path(directory))


if __name__ == "__main__":
    main()
