"""The ways to run the kit, as authors use them."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import install, run, run_here

from dengine_sm.conformance import StateMachineTests

OWN_TESTS = """
import pytest
from conformance.plugins.broken import ReversesResults
from dengine_sm.conformance import StateMachineTests

class TestMine(StateMachineTests):
    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: ReversesResults(directory)
"""

BLOCKING = """
from threading import Event
from dengine_sm import Backend, hookimpl
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

class Blocking(KeyValueStateMachine):
    async def apply_chunk(self, chunk):
        return await super().apply_chunk(chunk) if len(chunk) < 3 else Event().wait()

@hookimpl
def dengine_sm_backends():
    return [Backend("blocking", lambda path: Blocking(path, MemoryEngine(path)))]
"""

CLOSING = """
from conformance.plugins.custom import READS, DurableBank, Workload, st
from dengine_sm import Backend, Survives, hookimpl

class Synced(DurableBank):
    survives = Survives.POWER_LOSS

@hookimpl
def dengine_sm_backends():
    workload = Workload("closing", st.just(b'{"op": "close", "name": "ann"}'), READS)
    return [Backend("closing", Synced, survives=Synced.survives, workload=workload)]
"""


@pytest.mark.slow
def test_a_failure_can_be_reproduced_by_its_last_line(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(OWN_TESTS)

    first = run("pytest test_mine.py -k apply_1", tmp_path)
    (command,) = re.findall("^reproduce: (.*)", first.stdout, re.M)
    second = run(command, tmp_path)

    assert "APPLY-1 is broken: one result per entry" in first.stdout
    assert "APPLY-1 is broken: one result per entry" in second.stdout
    assert "test session starts" in first.stdout
    assert "verdict" not in first.stdout


@pytest.mark.slow
def test_the_command_writes_a_document_and_a_page(tmp_path: Path) -> None:
    options = "--profile quick --json result.json --report page.html"

    finished = run(f"dengine-sm conformance file {options} -- -k 'apply_4 or crash_1'", tmp_path)

    result = json.loads((tmp_path / "result.json").read_text())
    outcomes = {clause["clause"]: clause["outcome"] for clause in result["clauses"]}
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert outcomes == {"APPLY-4": "passed", "CRASH-1": "not bound"}
    assert (result["backend"], result["verdict"]) == ("file", "incomplete")
    header, *lines, counts, verdict = finished.stdout.splitlines()
    assert header.startswith("state machine: file ")
    assert lines[:3] == [
        "first pass  short histories, against all clauses ... done",
        "APPLY-4     chunks do not matter ... passed",
        "",
    ]
    assert [line for line in lines if "CRASH-1" in line] == ["does not apply  CRASH-1"]
    assert "= 1 passed, 1 skipped, 25 deselected in " in counts
    assert verdict == "verdict: incomplete (25 of 27 clauses not tested)"
    assert [rate["items"] for rate in result["apply_rates"]] == [200, 1200]
    page = (tmp_path / "page.html").read_text()
    assert "where the log is cut into chunks" in page
    for shown in (page, finished.stdout):
        assert "does not apply" in shown
        assert "entries/s at 1,200 items" in shown
        assert "rebuilt from the log at each start" in shown
        assert "survives nothing" not in shown


@pytest.mark.slow
@pytest.mark.full_exit
def test_ctrl_c_ends_the_command_with_a_verdict(tmp_path: Path) -> None:
    (tmp_path / "ctrl_c.py").write_text("def pytest_pyfunc_call(): raise KeyboardInterrupt")

    finished = run("dengine-sm conformance memory -- -q -p ctrl_c", tmp_path)

    assert (finished.returncode, finished.stderr) == (130, "interrupted\n")
    assert "KeyboardInterrupt" not in finished.stdout
    assert finished.stdout.endswith("verdict: incomplete (27 of 27 clauses not tested)\n")


@pytest.mark.slow
def test_reports_say_what_was_not_tested_and_what_to_supply(tmp_path: Path) -> None:
    install(tmp_path, "closing", CLOSING)
    options = "--profile quick --json result.json --report page.html"

    command = f"dengine-sm conformance closing {options} -- -k 'apply_4 or crash_3 or snap_4' "
    command += briefly("APPLY-4", "CRASH-3", "SNAP-4")
    finished = run(f"PATH={Path(sys.executable).parent} {command}", tmp_path)  # without strace

    part, whole, memory = json.loads((tmp_path / "result.json").read_text())["clauses"]
    assert (part["outcome"], whole["outcome"], memory["outcome"]) == ("passed", "skipped", "passed")
    assert part["not_tested"][0]["what"] == "a large state"
    assert whole["not_tested"][0]["remedy"] in ("install strace", "run the kit on Linux")
    assert memory["not_tested"][0]["remedy"].startswith("give Workload.grow")
    assert "not tested  CRASH-3: syncs are followed with strace" in finished.stdout
    for shown in ((tmp_path / "page.html").read_text(), finished.stdout):
        assert "a large state; to test it, give Workload.grow" in shown


@pytest.mark.slow
def test_the_command_names_an_unknown_backend(tmp_path: Path) -> None:
    finished = run_here("dengine-sm conformance flie", tmp_path)

    assert finished.exit_code == 3
    assert "no backend named 'flie'" in finished.stderr
    assert "Did you mean 'file'?" in finished.stderr


@pytest.mark.slow
def test_a_machine_that_blocks_is_named(tmp_path: Path) -> None:
    install(tmp_path, "blocking", BLOCKING)
    kit = "dengine-sm conformance blocking -- -k apply_1"
    blocked = re.compile(r'^  File ".*blocking.py", line 8 in apply_chunk', re.M)

    for timeout_s in 4, 15, 60:  # on a busy host, the time may be up before the machine is called
        command = f"{kit} -o faulthandler_timeout={timeout_s}"
        finished = run(f"TMPDIR={tmp_path} {command}", tmp_path)  # it leaves its files there
        if blocked.search(finished.stderr):
            break

    assert finished.returncode == 1
    assert finished.stdout.rstrip().endswith("short histories, against all clauses ...")
    assert blocked.search(finished.stderr)


def test_a_check_cannot_be_replaced() -> None:
    with pytest.raises(TypeError, match="test_apply_1_each_entry_has_its_result"):

        class TestMine(StateMachineTests):
            def test_apply_1_each_entry_has_its_result(self) -> None:
                pass


@pytest.mark.slow
def test_a_backend_may_have_the_name_of_a_log(tmp_path):
    pytest.importorskip("dengine_sm_postgres")
    install(tmp_path, "postgres", BLOCKING.replace('"blocking"', '"postgres"'))

    run("dengine-sm conformance postgres --json result.json -- -k none_of_them", tmp_path)

    assert json.loads((tmp_path / "result.json").read_text())["distribution"] == "postgres 1.0"


@pytest.mark.slow
def test_a_public_name_imports_only_the_libraries_that_it_needs() -> None:
    code = """
import sys
from dengine_sm.conformance import Workload
assert "pytest" not in sys.modules
from dengine_sm.conformance import BackupTargetTests, LogStoreTests
assert "hypothesis" not in sys.modules
"""

    subprocess.run([sys.executable, "-c", code], check=True)
