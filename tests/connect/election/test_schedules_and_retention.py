"""Schedules, retention and the election, among connections with different code."""

from __future__ import annotations

import attrs
import pytest
from conformance.plugins.stores import Unsynced
from support.applications import program
from support.cli import cli
from support.polling import until

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm._base.codec import encode
from dengine_sm._connect.target import resolve
from dengine_sm.application._model import periodic
from dengine_sm.config import HistorySection, NodeSection
from dengine_sm.errors import ClientError
from dengine_sm.files import write_file
from dengine_sm.log._retention import covering
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import machine_of

pytestmark = pytest.mark.slow

SOURCE = """
from dengine_sm import cron, every, query
runs = []

class Jobs(Machine{options}):
    {fields}

    {schedule}
    @command
    def sweep(self) -> None:
        runs.append(self.now)
        {body}

    @command
    def whose(self) -> str:
        return {name!r}

    @query
    def read(self, code: str) -> str:
        return repr(eval(code))
{more}
"""
OFTEN, YEARLY, MONTHLY = (
    "@every(timedelta(milliseconds=50))",
    "@cron('0 0 1 1 *')",
    "@cron('0 0 1 * *')",
)
DAY, MONTH = HistorySection(max_age_s=86400), HistorySection(max_age_s=30 * 86400)
WARNING = "the host runs this process's queries, and has other code"


def jobs(schedule="", name="", fields="fax: int = 7", options="", body="", more=""):
    return program(SOURCE.format(**locals()))


def whose(connection):
    return connection.execute(connection._machine.whose)


def read(connection, code):
    return connection.query(connection._machine.read, code)


def worker_state(connection):
    return connection._opener.dispatcher().worker


def state_of(connection):
    """Wait until a connection runs the node, and return its state."""
    return machine_of(until(lambda: worker_state(connection).node)).state


def schedule_of(connection):
    with state_of(connection).pinned() as rows:
        return periodic.stored_in(rows).get("sweep", "").partition(" UTC")[0]


def wait_for_runs(code):
    code.runs.clear()
    until(lambda: len(code.runs) > 2)


def test_a_script_ends_no_schedule_that_the_service_declares(tmp_path):
    with connect(jobs(YEARLY).Jobs, tmp_path).serve() as service:
        whose(service)
        with connect(jobs(name="script").Jobs, tmp_path).serve() as script:
            assert (whose(script), schedule_of(script)) == ("script", "0 0 1 1 *")


def test_a_schedule_ends_when_the_last_process_that_declares_it_has_gone(tmp_path):
    with (
        connect(jobs(OFTEN).Jobs, tmp_path).serve() as old,
        connect(jobs().Jobs, tmp_path).serve() as new,
    ):
        whose(new)
        assert schedule_of(new)
        old.close()

        until(lambda: not schedule_of(new))


def test_the_schedule_of_the_service_returns_after_a_script_has_edited_it(tmp_path):
    with connect(jobs(YEARLY).Jobs, tmp_path).serve() as service:
        with connect(jobs(MONTHLY).Jobs, tmp_path).serve() as script:
            whose(script)
            assert schedule_of(script) == "0 0 1 * *"

        until(lambda: schedule_of(service) == "0 0 1 1 *")


def test_an_old_standby_that_takes_over_leaves_what_a_new_worker_declares(tmp_path):
    code = jobs(MONTHLY).Jobs
    with connect(jobs(YEARLY, "old").Jobs, tmp_path, history=DAY).serve() as old:
        whose(old)
        with (
            connect(code, tmp_path, history=MONTH).serve() as new,
            connect(code, tmp_path).serve() as idle,
        ):
            whose(new)
            until(lambda: worker_state(idle).own.primary)
            worker_state(idle).own = attrs.evolve(worker_state(idle).own, may_run_node=False)
            new.close()

            assert (whose(old), schedule_of(old)) == ("old", "0 0 1 * *")
            assert resolve(tmp_path).stored_history() == MONTH


def test_a_script_cannot_shorten_the_retention_of_a_live_service(tmp_path):
    with connect(jobs().Jobs, tmp_path, history=MONTH).serve() as service:
        whose(service)
        with connect(jobs().Jobs, tmp_path, history=DAY).serve() as script:
            whose(script)

            assert worker_state(script).retention() == MONTH


def test_a_reconnect_of_an_earlier_release_shortens_no_retention(tmp_path):
    with connect(jobs().Jobs, tmp_path, history=MONTH).serve():
        write_file(tmp_path / ".connect/history", encode([60, 0]))  # as 0.3.0 does

    assert resolve(tmp_path).stored_history() == MONTH


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([(0, 0), (5, 0)], (5, 0)),
        ([(0, 9), (0, 9)], (0, 9)),
        ([(5, 9), (6, 8)], (6, 9)),
        ([(5, 9), (4, 0)], (5, 0)),
        ([(5, 0), (0, 9)], (float("inf"), 0)),
    ],
)
def test_a_covering_retention_keeps_what_any_keeps(given, expected):
    assert covering(*(HistorySection(*one) for one in given)) == HistorySection(*expected)


@pytest.mark.parametrize(
    "edit",
    [
        {"fields": "", "options": ", dropped=['fax']"},
        {"more": "class Jobs(Jobs, version=2): ..."},
    ],
)
def test_only_serve_deploys_a_drop_or_a_version(tmp_path, edit):
    code = jobs(OFTEN, **edit)
    with connect(jobs(OFTEN).Jobs, tmp_path).serve() as first:
        with connect(code.Jobs, tmp_path) as script:
            read(script, "0")
        assert read(first, "self.fax") == "7"
    assert not code.runs

    with connect(code.Jobs, tmp_path).serve() as service:
        assert state_of(service).is_deployed
        wait_for_runs(code)


def test_a_client_neither_runs_the_node_nor_holds_up_a_deploy(tmp_path):
    client = connect(jobs(YEARLY, "client").Jobs, tmp_path)
    with connect(jobs(name="old").Jobs, tmp_path).serve() as old, client:
        assert (whose(client), schedule_of(old)) == ("old", "")
        old.close()

        with connect((code := jobs(OFTEN, "new")).Jobs, tmp_path).serve():
            until(lambda: worker_state(client).own.primary)
            assert whose(client) == "new"
            wait_for_runs(code)


def test_a_client_says_that_no_service_runs(tmp_path, monkeypatch):
    # After the grace period, the caller would give up without the background thread's reason.
    monkeypatch.setattr("dengine_sm._base.concurrency.loop_thread._GRACE_S", 120)
    client = connect(jobs().Jobs, tmp_path / "data", timeout_s=0.3)

    with pytest.raises(ClientError, match=r"within 0\.3 s: no service runs on") as raised:
        whose(client)

    client.close()
    assert raised.value.outcome_known
    assert not (tmp_path / "data").exists()


def test_each_other_code_that_answers_queries_gets_one_warning(tmp_path, caplog):
    with connect(jobs().Jobs, tmp_path, local_queries=False).serve() as old:
        whose(old)
        watch = old.watch(old._machine.read, "0")
        next(watch)
        assert WARNING not in caplog.text

        with connect(jobs().Jobs, tmp_path).serve() as new:
            whose(new)
            until(lambda: WARNING in caplog.text)  # for the watch, which has no new result
            assert read(old, "1") == read(old, "1")
            assert caplog.text.count(WARNING) == 1

            with connect(jobs().Jobs, tmp_path).serve() as newest:
                whose(newest)
                until(lambda: caplog.text.count(WARNING) == 2)
        watch.close()


async def test_the_schedules_of_a_cluster_wait_until_all_live_nodes_have_them(tmp_path):
    def node(name, schedule):
        config = NodeConfig(NodeSection(name=name, data_dir=tmp_path / name))
        log = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"))
        return NodeBuilder(config).state_machine(jobs(schedule).Jobs).commit_log(log).build()

    def stored(node):
        with machine_of(node).state.pinned() as rows:
            return periodic.stored_in(rows)

    async with node("a", YEARLY):
        for schedule in ("", MONTHLY):
            async with node("b", schedule) as b:
                assert stored(b) == {"sweep": "0 0 1 1 * UTC, missed=once"}
    async with node("a", MONTHLY) as a:
        assert stored(a) == {"sweep": "0 0 1 * * UTC, missed=once"}


def test_plan_lists_schedules_and_the_retention(tmp_path):
    with connect(jobs(YEARLY).Jobs, tmp_path / "data", history=DAY).serve() as service:
        whose(service)
    config, file = tmp_path / "node.toml", tmp_path / "planned_jobs.py"
    config.write_text(f"[node]\ndata_dir = '{tmp_path}/data'\n[history]\nmax_age_s = 60\n")
    file.write_text(f"from {jobs(MONTHLY).__name__} import Jobs")

    result = cli("plan", "--machine", f"{file}:Jobs", "--target", config, code=None)

    *lines, next_runs, verdict = result.output.splitlines()
    assert next_runs.startswith("  sweep: was ")
    assert [*lines, verdict] == [
        "Changes:",
        "  sweep: changes its schedule from 0 0 1 1 * UTC, missed=once"
        " to 0 0 1 * * UTC, missed=once",
        "  history: changes the retention from {'max_age_s': 86400.0, 'max_bytes': 0}"
        " to {'max_age_s': 60.0, 'max_bytes': 0}",
        "Next runs:",
        "The deploy would work, and can be rolled back.",
    ]
