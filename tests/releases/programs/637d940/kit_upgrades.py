"""The kit finds a lossy upgrade in a test class; its pytest options have a prefix."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from served_shop import Sum, Sum2, workload

from dengine_sm.conformance import StateMachineTests

OPTIONS = """state-machine state-machine-option commit-log commit-log-option commit-log-made
backup-target profile seed timeout json report"""


class Lossy(Sum2):
    def load(self, path):
        if self.loaded_format == "sum/2":
            super().load(path)


class TestLossy(StateMachineTests):
    earlier_versions = [Sum]  # noqa: RUF012 - as authors write it
    workload = workload()

    @pytest.fixture
    def open_state_machine(self):
        return Lossy


def test_options(pytestconfig):
    given = {one: pytestconfig.getoption(f"--dengine-sm-{one}") for one in OPTIONS.split()}
    assert (given["profile"], int(given["seed"]), given["timeout"]) == ("quick", 1, 240)
    assert pytestconfig.option.dengine_sm_timeout == 240
    assert pytestconfig.getoption("--state-machine") == "the project's own"


if __name__ == "__main__":
    own = 'def pytest_addoption(parser):\n    parser.addoption("--state-machine")\n'
    Path("conftest.py").write_text(own)
    command = [sys.executable, "-m", "pytest", shutil.copy(__file__, "test_sum.py"), "-rA"]
    command += ["--dengine-sm-profile=quick", "--dengine-sm-seed=1", "--dengine-sm-timeout=240"]
    command += ["--state-machine=the project's own", "-k", "snap_2 or test_options"]
    command += ["--assert=plain"]  # saves time
    text = subprocess.run(command, capture_output=True, text=True).stdout
    assert "SNAP-2 is broken" in text and "sum/1" in text, "the kit passes a lossy upgrade"
    assert "PASSED test_sum.py::test_options" in text, "an option is lost"
