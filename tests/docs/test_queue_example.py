"""The example queue on a node: its client, its README and the kit. Its unit tests are beside it."""

import json
import re
import shutil
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from dengine_sm_queue import Counts, Job, JobQueueV2, QueueClient, client, request_ids
from support.effort import EFFORT
from support.shell import Shell

from dengine_sm import ClientError, Rejected, ResultLostError, connect

ROOT = Path(__file__).parents[2]
PLUGIN = ROOT / "examples/dengine-sm-queue"
README = (PLUGIN / "README.md").read_text()
GUIDE = (ROOT / "docs/plugins/write-a-state-machine.md").read_text()


def block_with(page, text):
    blocks = re.findall(r"^```\w+\n(.*?)^```", page, re.S | re.M)
    return next(block for block in blocks if text in block)


@pytest.fixture
def connection(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "_PAUSE_S", 0)
    with connect(JobQueueV2, tmp_path) as connection, connection.serve():
        yield connection


def test_the_guide_quotes_the_queue():
    excerpt = textwrap.indent(block_with(GUIDE, "earlier_answer"), " " * 8)

    assert excerpt in (PLUGIN / "dengine_sm_queue/machine.py").read_text()


def test_a_waiting_worker_gets_the_job_of_an_expired_lease(connection):
    queue = QueueClient(connection)
    queue.enqueue("mail")
    abandoned = queue.claim(lease_ms=100)

    job = queue.wait_for_job()

    assert job == Job(id=1, body="mail", attempt=2)
    assert queue.counts() == Counts(ready=0, leased=1)
    assert (queue.ack(abandoned), queue.ack(job)) == (False, True)


def test_each_waiting_worker_gets_another_job(connection):
    queue = QueueClient(connection)

    with ThreadPoolExecutor(8) as threads:
        waits = [threads.submit(queue.wait_for_job) for _ in range(8)]
        added = [queue.enqueue("mail") for _ in waits]

    assert added == sorted(wait.result().id for wait in waits)


@pytest.mark.parametrize(
    "error",
    [
        ResultLostError("the result is gone"),
        ClientError("no result", code="DEADLINE_EXCEEDED", outcome_known=False),
    ],
    ids=repr,
)
def test_a_command_whose_answer_is_lost_runs_once(connection, error):
    errors = [error]

    def lose_the_first_answer(command):
        answer = connection.execute(command)
        if errors:
            raise errors.pop()
        return answer

    assert QueueClient(SimpleNamespace(execute=lose_the_first_answer)).enqueue("mail") == 1
    assert QueueClient(connection).counts() == Counts(ready=1, leased=0)


def test_a_busy_queue_is_retried_until_the_client_gives_up(connection, monkeypatch):
    monkeypatch.setattr(request_ids, "MAX_BYTES", 0)
    monkeypatch.setattr(client, "RETRY_S", 0.01)

    with pytest.raises(TimeoutError, match=request_ids.BUSY):
        QueueClient(connection).enqueue("mail")


def test_a_wrong_argument_is_not_retried(connection):
    with pytest.raises(Rejected, match="lease_ms"):
        QueueClient(connection).claim(lease_ms=0)


@pytest.mark.parametrize(
    "error",
    [
        ClientError("the connection was closed", code="CLOSED"),
        ClientError("wrong password", code="UNAUTHENTICATED", is_lasting=True),
    ],
    ids=repr,
)
def test_an_error_that_waiting_cannot_help_is_not_retried(error):
    errors = [error]

    def fail(_command):
        raise errors.pop()

    with pytest.raises(ClientError):
        QueueClient(SimpleNamespace(execute=fail)).claim()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A directory with the plugin installed, from a copy: a build leaves files in its source."""
    work = tmp_path_factory.mktemp("queue")
    shutil.copytree(PLUGIN, work / "source", ignore=shutil.ignore_patterns("build", "*.egg-info"))
    offline = "--no-deps --no-index --no-build-isolation --disable-pip-version-check"
    shell = Shell(work, Path(sys.executable).parent)
    shell.run(f"python -m pip install {offline} --target site ./source")
    return work / "site"


@pytest.fixture
def shell(site, tmp_path):
    return Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=str(site))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_installed_plugin_and_its_upgrade_pass_the_kit(shell):
    _install, kit, _run = block_with(README, "dengine-sm conformance").splitlines()
    profile = "standard" if EFFORT > 1 else "quick"

    output = shell.run(f"{kit} --profile {profile}")

    assert output.endswith("verdict: passed")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_workers_of_the_readme_run(shell):
    with shell.node("--backend queue"):
        address = shell.variables["DENGINE_SM_TARGET"]
        readme = README.replace("127.0.0.1:9081", address)
        ask, wait, claim, ack = block_with(readme, "curl").splitlines()
        (shell.directory / "worker.py").write_text(block_with(readme, "QueueClient"))

        assert shell.run(ask) == "false"
        with shell.start(wait) as waiting, connect(JobQueueV2, f"http://{address}") as producer:
            QueueClient(producer).enqueue("mail")
            assert waiting.stdout.read() == "true"
        assert json.loads(shell.run(claim)) == {"id": 1, "body": "mail", "attempt": 1}
        assert "\nqueue_leased_jobs 1.0" in shell.run(f"curl -s {address}/metrics")
        assert shell.run(ack) == "true"

        assert shell.run("python -W error worker.py") == "send the invoice"
