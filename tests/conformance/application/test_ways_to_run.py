"""`dengine-sm conformance` and pytest report on an application."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from conformance.brief_runs import briefly
from support.cli import cli

ROOT = Path(__file__).parents[3]
BRIEFLY = briefly(has_few_sequences=True)
SHOP = """
from dengine_sm import Machine, Rejected, command
from dengine_sm.conformance import MachineTests

class Tally(Machine):
    counts: dict[str, int]

    @command
    def add(self, name: str) -> None:
        self.counts[name] += 1

class Accounts(Machine):
    @command
    def sign_up(self, email: str) -> None:
        if email.partition("@")[2].endswith(".org"):
            return
        raise Rejected("not an address") from Invalid(email=email)

class Invalid(Rejected):
    email: str

class TestAccounts(MachineTests):
    machine = Accounts

    def invariant_never_holds(self, accounts):
        assert len(accounts.fields) == 1

    def test_of_the_user(self, a_fixture_of_the_user):
        pass
"""


@pytest.fixture
def run(tmp_path: Path):
    """Return a function that runs a command beside `shop.py`, whose `Tally` is installed."""
    (tmp_path / "shop.py").write_text(SHOP)
    (info := tmp_path / "shop-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: shop\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\ntally = shop:Tally\n")

    def run(command: str, *paths: Path) -> subprocess.CompletedProcess[str]:
        program, *arguments = shlex.split(command)
        return subprocess.run(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=tmp_path,
            env=os.environ
            | {"PYTHONPATH": os.pathsep.join(map(str, [ROOT, ROOT / "tests", *paths]))},
            capture_output=True,
            text=True,
        )

    return run


@pytest.mark.slow
def test_a_failing_command_of_an_installed_machine_is_in_every_report(run, tmp_path) -> None:
    reports = "--report r.json --report r.xml --report r.html"
    options = f"--profile quick {reports} -- -k do_not_fail {BRIEFLY}"

    finished = run(f"dengine-sm conformance tally {options}", tmp_path)

    result = json.loads((tmp_path / "r.json").read_text())
    assert finished.returncode == 1, finished.stdout + finished.stderr
    assert "failed  COMMANDS" in finished.stdout
    assert (result["verdict"], result["never_succeeded"][0]["name"]) == ("failed", "add")
    assert result["clauses"][0]["findings"][0]["history"] == ["add(name='a')"]
    for name in ("r.xml", "r.html"):
        text = (tmp_path / name).read_text()
        assert "a result, or Rejected" in text
        assert re.search("never.succeeded", text)


@pytest.mark.slow
def test_a_test_class_gives_the_command_its_invariants(run) -> None:
    options = "--machine shop:TestAccounts --profile quick"
    tests = "invariants or user or det_1"

    finished = run(f"dengine-sm conformance {options} -- -k '{tests}' {BRIEFLY}")
    (command,) = {*re.findall("^reproduce: (.*)", finished.stdout, re.M)}  # pytest repeats it in CI

    assert re.search("failed  INVARIANTS\n +passed  DET-1\n", finished.stdout), finished.stdout
    assert "1 failed, 1 passed, " in finished.stdout
    assert "test_of_the_user" not in finished.stdout
    assert "invariant_never_holds()" in run(command).stdout


@pytest.mark.slow
def test_the_reports_of_a_pass_name_the_lines_that_never_ran(run, tmp_path) -> None:
    options = "--profile quick --report r.json --report r.html -- -k 'do_not_fail or apply_1'"

    finished = run(f"dengine-sm conformance shop:Accounts {options} {BRIEFLY}")

    blocks = json.loads((tmp_path / "r.json").read_text())["never_ran"]
    assert [(one["line"], one["source"]) for one in blocks] == [(16, "return")]
    assert re.findall(r"shop.py:\d.*", finished.stdout) == ["shop.py:16: return"]
    assert "<dt>16</dt>" in (tmp_path / "r.html").read_text()


@pytest.mark.slow
def test_pytest_names_a_command_that_never_succeeded_and_passes(run) -> None:
    finished = run(f"pytest shop.py -q -p no:asyncio -W error -k do_not_fail {BRIEFLY}")

    assert finished.returncode == 0, finished.stdout
    assert re.search(r"TestAccounts: sign_up\(\) in \d+ calls: Rejected: not an", finished.stdout)
    assert "TestAccounts: shop.py:16: return\n" in finished.stdout


@pytest.mark.slow
def test_a_finding_keeps_the_values_that_pytest_adds_to_an_assertion(run) -> None:
    finished = run(f"pytest shop.py -k invariants {BRIEFLY}")

    assert "AssertionError: assert 0 == 1" in finished.stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "expected either NAME or --machine"),
        ("file --machine a:B", "expected either NAME or --machine"),
        ("--backend file --machine a:B", "expected either NAME or --machine"),
        ("--machine no_such_module:B", "No module named 'no_such_module'"),
        ("--machine pathlib:Path", "expected a subclass of Machine or MachineTests"),
    ],
)
def test_a_wrong_target_is_refused(arguments: str, message: str, monkeypatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])

    result = cli("conformance", *arguments.split(), code=None)

    assert result.exit_code not in (0, 1)
    assert message in result.output


@pytest.mark.slow
def test_an_installed_machine_is_checked_with_its_own_commands(run, tmp_path) -> None:
    finished = run(
        "dengine-sm conformance tally --profile quick -- -k 'apply_1 or det_1'", tmp_path
    )

    assert "2 passed" in finished.stdout, finished.stdout + finished.stderr
