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
from dengine_sm_queue import Counts, Job, JobQueueV2, JobQueueV3, QueueClient, client, request_ids
from dengine_sm_queue.machine import JobQueue
from dengine_sm_queue.messages import Ack, Claim, Enqueue
from msgspec.json import encode
from support.effort import EFFORT
from support.polling import until, until_async
from support.shell import Shell
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of

from dengine_sm import ClientError, Rejected, ResultLostError, connect
from dengine_sm.log.shared import SharedLog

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
    with connect(JobQueueV3, tmp_path) as connection, connection.serve():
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


def test_a_worker_claims_anew_if_its_lease_ends_before_the_retry(connection):
    other = QueueClient(connection)
    other.enqueue("mail")
    taken_over = []

    def lose_the_first_answer(command):
        answer = connection.execute(command)
        if not taken_over:
            taken_over.append(other.wait_for_job())
            other.enqueue("invoice")
            raise ResultLostError("the result is gone")
        return answer

    worker = QueueClient(SimpleNamespace(execute=lose_the_first_answer, watch=connection.watch))

    assert worker.wait_for_job(lease_ms=1) == Job(id=2, body="invoice", attempt=1)
    assert taken_over == [Job(id=1, body="mail", attempt=2)]


async def send(node, command):
    return json.loads((await node.propose(encode(command))).value)


ENDED = Claim("ended", lease_ms=100)
RUNNING = Claim("running", lease_ms=3_600_000)
MAIL = {"id": 1, "body": "mail", "attempt": 1}
INVOICE = {"id": 2, "body": "invoice", "attempt": 1}


async def leave_an_ended_and_a_running_lease(node):
    for body in "mail", "invoice", "photo":
        await send(node, Enqueue(body, body))
    await send(node, RUNNING)
    await send(node, ENDED)

    async def has_one_lease():
        return json.loads(await node.query_bytes(b"counts"))["leased"] == 1

    await until_async(has_one_lease)
    assert await send(node, ENDED) == INVOICE


async def require_the_third_version(node, earlier):
    assert (await send(node, ENDED), await send(node, RUNNING)) == (None, MAIL)
    assert await send(node, Ack("done", job=1, attempt=1)) is True

    # The lease has ended by the earlier version's rule.
    order = ["photo", "invoice"] if earlier is JobQueue else ["invoice", "photo"]
    claims = [await send(node, Claim(f"for {body}", lease_ms=60_000)) for body in order]
    assert order == [claim["body"] for claim in claims]


@pytest.mark.parametrize("earlier", [JobQueue, JobQueueV2])
@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_directory_of_an_earlier_version_upgrades(tmp_path, earlier, is_killed):
    async with node_of(earlier, tmp_path) as old:
        await leave_an_ended_and_a_running_lease(old)
        if is_killed:
            await crash(old)

    async with node_of(JobQueueV3, tmp_path) as new:
        await require_the_third_version(new, earlier)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("earlier", [JobQueue, JobQueueV2])
async def test_a_shared_log_of_an_earlier_version_has_a_rolling_upgrade(tmp_path, earlier):
    def host(name, version):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path))
        return node_of(version, tmp_path / name, log)

    async with host("first", earlier) as old, host("second", JobQueueV3) as new:
        await leave_an_ended_and_a_running_lease(old)
        assert await send(new, ENDED) == INVOICE

        await old.stop()
        await new.switch_version()

        async with host("first", JobQueueV3) as restarted:
            await require_the_third_version(restarted, earlier)
            assert await send(new, ENDED) is None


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
        with shell.start(wait) as waiting, connect(JobQueueV3, f"http://{address}") as producer:
            QueueClient(producer).enqueue("mail")
            assert waiting.stdout.read() == "true"
        assert json.loads(shell.run(claim)) == {"id": 1, "body": "mail", "attempt": 1}
        assert "\nqueue_leased_jobs 1.0" in shell.run(f"curl -s {address}/metrics")
        assert shell.run(ack) == "true"

        assert shell.run("python -W error worker.py") == "send the invoice"


@pytest.mark.slow
def test_the_readme_shows_why_a_job_ran_twice(shell):
    with shell.node("--backend queue --target data/"):
        address = shell.variables["DENGINE_SM_TARGET"]
        with connect(JobQueueV3, f"http://{address}") as connection:
            queue = QueueClient(connection)
            queue.enqueue("mail")
            slow = queue.claim(lease_ms=50)
            until(lambda: queue.counts().ready)
            queue.ack(queue.claim())
            queue.ack(slow)

        steps, changes, earlier = map(shell.run, block_with(README, "--replay").splitlines())

    assert re.search(r'(?s)"attempt":1.*\(on_deadline\).*"attempt":2.*-> true.*-> false', steps)
    assert re.search(r'(?m)^ +4 .*on_deadline.*\n.* => {"ready":1,"leased":0}', changes)
    assert earlier.endswith('{"ready":0,"leased":1}')
