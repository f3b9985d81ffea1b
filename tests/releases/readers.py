"""Compares stored data with what its release read, for the core and the etcd plugin."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

DATA = Path(__file__).with_name("data")
HAS_SAME_BYTECODE = sys.version_info[:2] == (3, 11)
"""With other bytecode, the quarantined task and timer of 0.3.0 count as edited, and run."""


def archive_of(release):
    return DATA / f"{release}.tar.xz"


def import_paths(release):
    """A release's own folder comes first, since several have stored a module named `shop`."""
    return DATA / release, DATA, DATA.parents[1]


def skip_unless_readable(release, case):
    """Skip a case whose script needs a package that does not install on every Python."""
    if release == "117e0d6" and "sessions" in case:
        pytest.importorskip("grpc")
    if release == "f783c63" and "strict" not in case:
        pytest.importorskip("grpc")
    if release == "601bf51" and "backup" in case:
        pytest.importorskip("dengine_sm_lmdb")


class Reader:
    """Runs `data/read_RELEASE.py` for any number of cases, each in a process of its own."""

    def __init__(self, release):
        self._release = release
        environ = {key: one for key, one in os.environ.items() if not key.startswith("DENGINE_SM")}
        paths = *map(str, import_paths(release)), environ.get("PYTHONPATH", "")
        self._server = subprocess.Popen(
            [sys.executable, "-P", DATA / "fork_server.py", f"read_{release}"],
            env=environ | {"PYTHONPATH": os.pathsep.join(paths)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self):
        return self

    def __exit__(self, *exc_info):
        self._server.communicate()

    def assert_whole(self, case, *log, goes_on=True, changed=()):
        """Open the case in the working directory, and compare it with `expected.json`.

        With `goes_on`, also use what it has besides its rows, such as idempotency keys, tasks,
        timers and history. That takes several times as long, and does not depend on the backend.
        `changed` has the parts that must now differ from `expected.json`.
        """
        skip_unless_readable(self._release, case)

        if self._release == "601bf51" and "machine" in case and not HAS_SAME_BYTECODE:
            goes_on = False
        request = [os.getcwd(), case, "all" if goes_on else "contents", *log]
        print(json.dumps(request), file=self._server.stdin, flush=True)
        code, output, errors = json.loads(self._server.stdout.readline())
        assert code == 0, errors

        observed, expected = json.loads(output), json.loads(Path("expected.json").read_text())
        expected.update(changed)
        for part in expected if goes_on else observed:
            seen = observed.get(part)
            assert expected[part] == seen, f"{part}: expected {expected[part]}, observed {seen}"
