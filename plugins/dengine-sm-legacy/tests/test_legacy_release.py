"""What d706cf8 wrote works unchanged: its two scaffolds, a program, its data and its reports."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from dengine_sm_legacy.reports import Status, read_report, report_to_json
from support.variants import checks, spread

from dengine_sm.errors import ConfigError, StorageError

RELEASE = Path(__file__).with_name("release")
BACKENDS = ["shelf", "queue", "notes"]  # the key-value and custom scaffolds; twenty methods


@pytest.fixture
def root(tmp_path):
    with tarfile.open(RELEASE / "d706cf8.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def python(root, *arguments, code=0):
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(["site", "shelf/src", "queue/src"])}
    command = [sys.executable, "-P", *map(str, arguments)]
    run = subprocess.run(command, cwd=root, env=env, capture_output=True, text=True)
    assert run.returncode == code, run.stdout + run.stderr
    return run.stdout


def write_part(root, backend, data, part, end):
    """Run a node, which must find all earlier parts."""
    code = -signal.SIGKILL if end == "kill" else 0
    found = python(root, RELEASE / "program.py", backend, data, part, end, code=code)
    assert json.loads(found) == [f"{earlier}.{n}" for earlier in range(part) for n in range(10)]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_the_state_survives_restart_kill_and_a_rebuild_from_the_snapshot(root, backend):
    for part, end in enumerate(["stop", "kill", "stop"]):
        write_part(root, backend, "new", part, end)

    for state in (root / "new").glob("state*"):
        shutil.rmtree(state)

    write_part(root, backend, "new", 3, "stop")


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "end"), spread(BACKENDS, ["kill", "stop"]))
def test_a_data_directory_of_the_release_opens_whole(root, backend, end):
    write_part(root, backend, f"data/{backend}-{end}", 1, "kill")
    write_part(root, backend, f"data/{backend}-{end}", 2, "stop")


@pytest.mark.slow
@pytest.mark.parametrize("project", ["shelf", "queue"])
def test_a_scaffold_passes_its_own_tests(root, project):
    own_tests = "takes_the_oldest", "refuses_a_newer"
    clauses = ["START-3", "APPLY-2"]  # another test rebuilds each scaffold from its snapshot
    options = "--conformance-profile", "quick", *checks(*own_tests, *clauses)
    output = python(root, "-m", "pytest", "-q", project, *options)

    assert " passed" in output


def test_a_report_of_the_release_is_read_and_written_back(root):
    report = read_report(root / "report.json")

    assert (report.backend, report.is_passed, report.count(Status.PASSED)) == ("shelf", True, 1)
    assert report_to_json(report) == (root / "report.json").read_text()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"schema": "dengine-sm-conformance/2"}, "is newer than"),
        ({"schema": None}, "no report of the conformance kit"),
        ({"is_complete": "false"}, "expected bool @ .*is_complete"),
        ({"seed": None, "backend": 1}, "2 problems"),
    ],
)
def test_a_damaged_report_is_refused(root, change, message):
    path = root / "report.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | change))

    with pytest.raises(ConfigError, match=message):
        read_report(path)
    with pytest.raises(StorageError, match="cannot be read"):
        read_report(root / "missing.json")


@pytest.mark.slow
def test_a_report_of_todays_kit_passes_only_if_its_verdict_does(root):
    path = root / "today.json"
    kit = f"conformance shelf --profile quick --report {path.name} -- -k start_1"
    python(root, "-m", "dengine_sm.cli", *kit.split())
    written = json.loads(path.read_text())

    def read(**change):
        path.write_text(json.dumps(written | change))
        return read_report(path)

    part = read()
    whole = read(verdict="passed")
    failed = read(verdict="failed", clauses=[written["clauses"][0] | {"outcome": "failed"}])

    assert (part.backend, part.distribution, part.version) == ("shelf", "dengine-sm-shelf", "0.1.0")
    assert [(one.clause, one.status) for one in part.checks] == [("START-1", Status.PASSED)]
    assert [one.is_passed for one in (part, whole, failed)] == [False, True, False]
    assert [one.is_complete for one in (part, whole)] == [False, True]
    with pytest.raises(ConfigError, match="not a whole report of a backend"):
        read(clauses=[{}])
