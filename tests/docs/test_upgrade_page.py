"""A user can follow `docs/upgrade.md` and the changelog in a clone."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
UPGRADE = (ROOT / "docs/upgrade.md").read_text()
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()


def git(arguments: str) -> str:
    command = ["git", *shlex.split(arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout


@pytest.fixture
def whole_history() -> None:
    if not (ROOT / ".git").exists() or git("rev-parse --is-shallow-repository") == "true\n":
        pytest.skip("needs a git clone with the earlier releases")


@pytest.mark.usefixtures("whole_history")
def test_the_commands_print_the_steps_of_earlier_manuals() -> None:
    show_repair, show_breaks = re.findall(r"git (show [^`\n]+)", UPGRADE)

    repair = git(show_repair)
    breaks = git(show_breaks)

    assert "shared_log.divergence" in repair.rpartition("\n## ")[2]
    assert re.findall(r"(?m)^#+ From 0\.(\d+)\.0$", breaks) == [*map(str, range(13, 1, -1))]


@pytest.mark.usefixtures("whole_history")
def test_the_checkout_gives_the_release_that_it_names() -> None:
    named = dict(re.findall(r"go through ([\d.]+)\S*: .*`git checkout (\w+)`", UPGRADE))

    changelogs = [git(f"show {commit}:CHANGELOG.md") for commit in named.values()]

    newest = [re.findall(r"(?m)^## (\S+)", changelog)[0] for changelog in changelogs]
    assert newest == [*named] == ["0.16.0", "0.15.0"]


@pytest.mark.parametrize("page", [UPGRADE, CHANGELOG], ids=["upgrade", "changelog"])
def test_no_step_leads_into_the_tests(page: str) -> None:
    assert re.findall(r"\S*\btests/\S*", page) == []
