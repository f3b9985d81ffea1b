"""On each shared log, hosts that differ raise an alarm, and the manual's repair ends it."""

import re
import secrets
import subprocess
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from cluster import guarded_logs
from releases.processes import LAST_RELEASE, Release
from support.cli import cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.polling import until
from support.tills import Dearer, Till
from support.variants import usually

from dengine_sm import connect

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_departures")]
TILLS = Path(__file__).parents[1] / "support/tills.py"
LOGS = "postgres", "etcd", "nats"


@pytest.fixture(scope="module", params=LOGS)
def log(request, tmp_path_factory):
    with getattr(guarded_logs, request.param)(tmp_path_factory.mktemp("log")) as running:
        yield running


@pytest.fixture
def name():
    return f"log_{secrets.token_hex(4)}"


@pytest.fixture
def on(tmp_path, monkeypatch):
    """Makes the next connection or command use the cache of a host."""
    return lambda host: monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / host))


@pytest.fixture
def serve(log, name, on):
    with ExitStack() as stack:

        def serve(host, machine):
            on(host)
            till = stack.enter_context(closing(connect(machine, log.url(name), timeout_s=100)))
            till.serve()
            return till

        yield serve


def is_alarmed(till):
    return "\ndengine_sm_diverged 1" in till.metrics()


def replay(url, machine, code):
    words = "--target", url, "--machine", f"support.tills:{machine}", "--replay"
    return cli_json("verify", *words, code=code)[0]


@pytest.mark.parametrize("log", usually(LOGS, "postgres"), indirect=True, scope="module")
def test_the_alarm_and_the_repair(log, name, serve, on, caplog):
    def divergence_from_afar():
        on("laptop")
        return cli_json("status", "--target", log.url(name))[0]["shared_log"].get("divergence")

    workers, wrong = [serve("right", Till), serve("right", Till)], serve("wrong", Dearer)
    assert workers[1].execute(b"100") == b"99"

    until(lambda: is_alarmed(wrong) and is_alarmed(workers[1]), interval_s=0.1)

    hosts = {one["node"] for one in wrong.status()["shared_log"]["nodes"]}
    for text in wrong.status()["shared_log"]["divergence"], until(divergence_from_afar):
        assert {*re.search(r"hosts (\S+) and (\S+)", text).groups()} == hosts
    assert wrong.status()["ready"]

    wrong.close()
    workers[0].execute(b"1")
    for worker in workers:  # the second one is waiting to take over
        worker.close()
    repaired = [serve(host, Till) for host in ("right", "wrong")]

    assert [one.execute(b"1") for one in repaired] == [b"99", b"99"]
    assert ([*map(is_alarmed, repaired)], divergence_from_afar()) == ([False, False], None)
    assert caplog.text.count("differently") == 2


def test_a_replay_needs_only_the_right_to_read(log, name, serve):
    with closing(serve("a", Till)) as till:
        for _ in range(3):
            till.execute(b"100")
    url = log.reader_url(name)

    assert replay(url, "Till", 0)["compared"] == 3
    assert replay(url, "Dearer", 1)["difference"]["host"]


@contextmanager
def old_host(directory, url):
    command = [*Release.from_history(directory, LAST_RELEASE).python, TILLS, "Till", url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as host:

        def execute(amount):
            print(amount, file=host.stdin, flush=True)
            return int(host.stdout.readline())

        try:
            yield execute
        finally:
            errors = host.communicate()[1]
    assert (host.returncode, "not from dengine-sm" in errors) == (0, False)


@pytest.mark.parametrize("log", usually(LOGS, "postgres"), indirect=True, scope="module")
def test_a_host_of_the_last_release_keeps_running(log, name, serve, on, tmp_path):
    on("old")
    with old_host(tmp_path / "release", log.url(name)) as execute:
        assert execute(100) == 99

        hosts = serve("a", Till), serve("b", Dearer)
        assert execute(100) == 198
        until(lambda: all(map(is_alarmed, hosts)), interval_s=0.1)
        hosts[0].close()

        assert execute(100) == 297
