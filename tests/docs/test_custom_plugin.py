"""The guides take a plugin with options from an empty folder through the kit to a backup."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest
from support.shell import Shell

GUIDES = Path(__file__).parents[2] / "docs/plugins"
WRITE = (GUIDES / "write-a-state-machine.md").read_text()
USE = (GUIDES / "use-a-plugin.md").read_text()
CHANGE = (GUIDES / "change-a-state-machine.md").read_text()


def block_with(page: str, text: str) -> str:
    blocks = re.findall(r"^```\w+\n(.*?)^```", page, re.S | re.M)
    return next(block for block in blocks if text in block)


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    """Return a shell in which the guide's plugin `seats` is installed and configured."""
    paths = filter(None, [str(tmp_path / "site"), os.environ.get("PYTHONPATH")])
    shell = Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=os.pathsep.join(paths))

    shell.run(re.findall("`(dengine-sm new .*?)`", WRITE)[0])
    (tmp_path / "dengine-sm-seats/dengine_sm_seats.py").write_text(block_with(WRITE, "@hookimpl"))
    offline = "--no-deps --no-index --no-build-isolation --disable-pip-version-check"
    shell.run(f"python -m pip install {offline} --target site ./dengine-sm-seats")

    (tmp_path / "node.toml").write_text(block_with(USE, "[state_machine]"))
    return shell


@pytest.mark.slow
def test_the_plugin_passes_the_kit(shell: Shell) -> None:
    _install, kit, _run = block_with(WRITE, "dengine-sm conformance").splitlines()

    output = shell.run(kit)

    assert output.endswith("verdict: passed")


@pytest.mark.slow
def test_one_file_configures_the_node_its_backup_and_a_replay(shell: Shell) -> None:
    run, backup, verify = block_with(USE, "dengine-sm backup").splitlines()
    replay = block_with(CHANGE, "--replay")

    with shell.node(run.removeprefix("dengine-sm run")):
        assert shell.run("dengine-sm call A1") == "1"
        assert shell.run("dengine-sm query sold") == "A1"
        shell.run(backup)

    assert "'seats' has installed 1 snapshot" in shell.run(verify)
    assert "the same as the recorded ones" in shell.run(replay)
