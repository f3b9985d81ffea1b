"""`connect` with a URL on each shared log, across a network that drops packets."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster.namespaces import ISOLATED, why_unavailable
from support.effort import EFFORT
from support.logs import skip_without_servers

pytestmark = pytest.mark.waiting

LOGS = ["postgres"] if EFFORT == 1 else ["postgres", "etcd", "nats", "peers"]
"""The kit's check of STORE-12 also cuts each log's connections, with a proxy."""
RECOVERY_S = 30
"""Tells a node that reconnects from one that waits for TCP, also on a busy computer.

TCP retransmits 40 s after the cut has healed, and gives up a dead connection after 15 minutes.
`network_faults.py` checks the promised 10 s when it is run by hand.
"""


def problems_on(log):
    """Run the faults on one log, and return what went wrong, with the ends of the hosts' logs."""
    program = Path(__file__).with_name("network_faults.py")
    # Not pytest's directory, which PostgreSQL's user cannot enter.
    with tempfile.TemporaryDirectory(prefix="dengine-sm-") as root:
        Path(root).chmod(0o711)
        command = [*ISOLATED, sys.executable, program, log, f"{root}/run", f"--within={RECOVERY_S}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=280)
        if not done.returncode:
            print(log, done.stdout)
            return ""
        files = sorted(Path(root).glob("run/*/service.log"))
        ends = [f"--- {file.parent.name}\n{file.read_text()[-3000:]}" for file in files]
        return "\n".join([f"=== {log}", done.stdout, done.stderr, *ends])


@pytest.mark.slow
def test_hosts_write_again_soon_after_network_faults_and_lose_nothing():
    """One test for all logs, so that they wait out the cut of 60 s at the same time."""
    if reason := why_unavailable():
        pytest.skip(reason)
    logs, skipped = [], []
    for log in LOGS:
        try:
            skip_without_servers(log)
            logs.append(log)
        except pytest.skip.Exception as reason:
            skipped.append(f"{log}: {reason}")

    with ThreadPoolExecutor() as pool:
        problems = "".join(pool.map(problems_on, logs))

    if problems:
        pytest.fail(problems, pytrace=False)
    if skipped:
        pytest.skip(f"passed on {logs}, but could not run on {'; '.join(skipped)}")
