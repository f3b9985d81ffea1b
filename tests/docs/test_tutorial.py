"""Follows the tutorial: writes its files, types its commands, and compares what they print."""

from __future__ import annotations

import doctest
import re
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.shell import Shell

PAGE = (Path(__file__).parents[2] / "docs/applications/tutorial.md").read_text()


@pytest.mark.slow
def test_the_tutorial_prints_what_it_shows(tmp_path: Path) -> None:
    variables = {"PYTHONWARNINGS": "error", "PYTEST_ADDOPTS": "-p no:asyncio"}
    shell, typed = Shell(tmp_path, Path(sys.executable).parent, **variables), []

    with ExitStack() as servers:
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.S | re.M):
            if language == "python":
                (tmp_path / block.split()[1]).write_text(block)
            elif block.startswith("dengine-sm run "):
                servers.enter_context(shell.node(block.removeprefix("dengine-sm run ")))
            for line, expected in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block, re.M):
                observed = shell.run(line) + "\n"
                is_alike = doctest.OutputChecker().check_output
                assert is_alike(expected, observed, doctest.ELLIPSIS), observed
                typed.append(line)

    assert len(typed) == PAGE.count("\n$ ") > 0
