"""Installs a plugin in a directory, and runs command lines there as its author would."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import Result
from support.cli import cli

ROOT = Path(__file__).parents[2]


def install(directory: Path, name: str, source: str) -> None:
    info = directory / f"{name}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{name} = {name}\n")
    (directory / f"{name}.py").write_text(source)


def run(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    bin_directory = Path(sys.executable).parent
    environment = {
        "PATH": f"{bin_directory}:/usr/bin:/bin",
        "PYTHONPATH": f"{ROOT}:{ROOT}/tests:{directory}",
        "HYPOTHESIS_STORAGE_DIRECTORY": os.environ["HYPOTHESIS_STORAGE_DIRECTORY"],
        "QUICK_EXIT_IN_TESTS": os.environ["QUICK_EXIT_IN_TESTS"],
    }
    return subprocess.run(
        command, shell=True, cwd=directory, env=environment, capture_output=True, text=True
    )


def run_here(command: str, directory: Path) -> Result:
    """Like `run`, but in this process; for commands of `dengine-sm` that do not start pytest."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        patch.syspath_prepend(directory)
        try:
            return cli(*shlex.split(command)[1:], code=None)
        finally:
            for file in directory.glob("*.py"):
                sys.modules.pop(file.stem, None)
