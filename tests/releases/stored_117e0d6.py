"""Compares data of release 0.4.0 with what that release read, for the core and the etcd plugin."""

import json
import os
import subprocess
import sys
from pathlib import Path

DATA = Path(__file__).with_name("data")
ARCHIVE = DATA / "117e0d6.tar.xz"


def assert_whole(case, *url, goes_on=True):
    """Open the case in the working directory, and compare it with `expected.json`.

    With `goes_on`, also check its secrets, tasks, timers and history. That takes longer, and does
    not depend on the backend.
    """
    extent = "all" if goes_on else "contents"
    command = [sys.executable, DATA / "read_117e0d6.py", case, extent, *url]
    environ = {key: value for key, value in os.environ.items() if not key.startswith("DENGINE_SM")}
    environ["PYTHONPATH"] = os.pathsep.join([str(DATA.parents[1]), environ.get("PYTHONPATH", "")])
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr

    observed, expected = json.loads(done.stdout), json.loads(Path("expected.json").read_text())
    for part in expected if goes_on else observed:
        seen = observed.get(part)
        assert expected[part] == seen, f"{part}: expected {expected[part]}, observed {seen}"
