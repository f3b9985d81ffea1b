"""Every process of the kit tests the code that it was given, and not another release of it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import ROOT, install

import dengine_sm

PLUGIN = """
from dengine_sm import Backend, SimpleStateMachine, hookimpl

class Wallet(SimpleStateMachine):
    total = 0

    def apply(self, command):
        from wallet_rules import STEP  # the kit's own process has not imported this yet

        self.total += STEP * {step}
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())

@hookimpl
def dengine_sm_backends():
    return [Backend("wallet", Wallet, contract_version=2)]
"""

OWN_TESTS = """
import pytest
from dengine_sm.conformance import StateMachineTests, Workload
from wallet import Wallet

class TestWallet(StateMachineTests):
    workload = Workload("wallet", [b"5"], queries=[b"total"])

    @pytest.fixture
    def open_state_machine(self):
        return Wallet
"""


@pytest.fixture
def python(tmp_path):
    """Return a function that runs Python with the folder `given` before `other` on its path."""
    for name, step in ("given", 1), ("other", None):  # the other release raises in `apply`
        (tmp_path / name).mkdir()
        install(tmp_path / name, "wallet", PLUGIN.format(step=step))
        (tmp_path / name / "wallet_rules.py").write_text(f"STEP = {step}")
    path = os.pathsep.join(map(str, [tmp_path / "given", tmp_path / "other", ROOT / "tests"]))
    options = briefly("FIRST/examples", "DET-2")

    def python(arguments):
        return subprocess.run(
            [sys.executable, "-P", "-m", *arguments.split(), *options.split()],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": path},
            capture_output=True,
            text=True,
        )

    return python


@pytest.mark.slow
def test_a_release_that_is_installed_beside_the_kit_is_not_imported(python, tmp_path):
    (tmp_path / "other/dengine_sm").symlink_to(Path(dengine_sm.__file__).parent)
    kit = "dengine_sm.cli conformance wallet --profile quick --command 5 --query total"

    finished = python(f"{kit} --json report.json -- -k det_2")

    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert '"passed"' in (tmp_path / "report.json").read_text()


@pytest.mark.slow
def test_a_release_beside_the_authors_tests_is_not_imported(python, tmp_path):
    (tmp_path / "other/test_wallet.py").write_text(OWN_TESTS)

    finished = python("pytest other/test_wallet.py --import-mode=append -k det_2")

    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert "1 passed" in finished.stdout
