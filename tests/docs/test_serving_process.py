"""The guide's process that only serves, as printed."""

import re
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from connect.election_clock import worker_state
from support.polling import until

from dengine_sm import connect

GUIDE = Path(__file__).parents[2] / "docs/plugins/write-a-state-machine.md"


@pytest.mark.slow
def test_the_node_stays_out_of_the_web_worker_across_a_restart(tmp_path):
    blocks = re.findall(r"^```py(?:thon)?\n(.*?)^```", GUIDE.read_text(), re.S | re.M)
    (tmp_path / "wallet.py").write_text(blocks[0])
    program = next(one for one in blocks if "signal.pause()" in one)
    machine = runpy.run_path(tmp_path / "wallet.py", run_name="wallet")["Wallet"]

    with connect(machine, tmp_path / "data") as worker:
        for total in b"5", b"10":
            with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path) as service:
                try:
                    until((tmp_path / "data/log").exists)
                    assert worker.execute(b"5") == total
                    assert worker_state(worker).node is None
                finally:
                    service.terminate()
            assert service.returncode == -signal.SIGTERM
