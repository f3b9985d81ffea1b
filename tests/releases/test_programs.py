"""Programs that were written against a release run unchanged."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from releases.readers import import_paths
from support.effort import EFFORT
from support.postgres import skip_without_postgres
from support.variants import short_checks, with_repeats

PROGRAMS = Path(__file__).with_name("programs")
NAMES = sorted(str(path.relative_to(PROGRAMS)) for path in PROGRAMS.glob("*/*.py"))
COSTLY = {f"117e0d6/{name}.py" for name in ("backups", "commands_by_url", "monitoring", "moves")}
COSTLY |= {"637d940/handover.py"}
COSTLY |= {"5b34d7f/kit_examples.py"}
COSTLY |= {f"ddf9d21/{name}.py" for name in ("answers", "kit_lines", "refusals")}
COSTLY |= {f"68a0a07/{name}.py" for name in ("arrays", "kit_lines", "kit_verdict", "recipes")}
COSTLY |= {"68a0a07/shedding.py", "68a0a07/task_loops.py"}
COSTLY |= {f"d7f0e3a/{name}.py" for name in ("due_times", "exits", "new_copies", "plans")}
COSTLY |= {"d7f0e3a/live_mirror.py"}
COSTLY |= {f"63291a5/{name}.py" for name in ("first_starts", "log_plugin", "mirror_warnings")}
REPEATS = {"117e0d6/by_url.py", "f783c63/custom_connections.py", "f783c63/custom_http.py"}
REPEATS |= {"5b34d7f/plain_classes.py", "637d940/serving.py", "ddf9d21/batches.py"}
"""The tests of later releases make the same calls."""


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(NAMES, COSTLY | REPEATS))
def test_a_program_runs_to_its_end(name, tmp_path):
    if "url_of" in (PROGRAMS / name).read_text():
        skip_without_postgres()
    if name == "f783c63/settings.py":
        pytest.importorskip("dengine_sm_lmdb")
    if name == "f783c63/backup_target.py" and sys.version_info >= (3, 13):
        pytest.skip("from Python 3.13 on, its Path.glob hides an outage, which the kit finds")
    if name == "63291a5/mirror_warnings.py" and sys.version_info >= (3, 15):
        pytest.skip("it passes SQLite's timeout by position, which Python 3.15 refuses")

    environ = {key: value for key, value in os.environ.items() if not key.startswith("DENGINE_SM")}
    environ["DENGINE_SM_EFFORT"] = str(EFFORT)
    own, *shared = import_paths(Path(name).parent.name)
    imported = own, PROGRAMS, *shared
    environ["PYTHONPATH"] = os.pathsep.join([*map(str, imported), environ.get("PYTHONPATH", "")])
    if name == "117e0d6/backup_target.py":  # today's targets go through the kit's long checks
        environ["PYTEST_ADDOPTS"] = shlex.join(short_checks())

    done = subprocess.run(
        [sys.executable, PROGRAMS / name],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    if name == "d706cf8/ledger.py":
        assert done.stdout.split()[-6:] == ["alice", "70", "bank", "-100", "bob", "30"]
