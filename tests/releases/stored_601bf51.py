"""Compares data of release 0.3.0 with what that release read, for the core and the etcd plugin."""

import json
import os
import subprocess
import sys
from pathlib import Path

READER = Path(__file__).with_name("data") / "read_601bf51.py"
HAS_SAME_BYTECODE = sys.version_info[:2] == (3, 11)
"""With other bytecode, the quarantined task and timer count as edited, and run."""


def assert_whole(case, *etcd_endpoint, goes_on):
    """Open the case in the working directory, and compare it with `expected.json`.

    With `goes_on`, also use its cursors, idempotency keys, tasks, timers and history, and roll its
    last deploy back. That takes several times as long, and does not depend on the backend.
    """
    reads_all = goes_on and (HAS_SAME_BYTECODE or "machine" not in case)
    command = [sys.executable, READER, case, "all" if reads_all else "contents", *etcd_endpoint]
    environ = {key: value for key, value in os.environ.items() if not key.startswith("DENGINE_SM")}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr

    observed, expected = json.loads(done.stdout), json.loads(Path("expected.json").read_text())
    for part in expected if reads_all else observed:
        seen = observed.get(part)
        assert expected[part] == seen, f"{part}: expected {expected[part]}, observed {seen}"
