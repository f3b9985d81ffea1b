"""On each shared log, hosts that differ vote, and the manual's repair ends a tie."""

import re
import secrets
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from cluster import guarded_logs
from releases.processes import LAST_RELEASE, Release
from support.cli import cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.polling import until
from support.tills import Dearer, Till
from support.variants import usually
from support.wallets import accepted_index

from dengine_sm import DEngineError, StateDivergenceError, connect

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
            try:
                till.serve()
            except StateDivergenceError:
                till.close()
                raise
            return till

        yield serve


def is_alarmed(till):
    return "\ndengine_sm_diverged 1" in till.metrics()


def refusal_of(till):
    """Return the error of a host that has stopped for its answers; None while it still serves."""
    try:
        till.query(b"")
    except DEngineError as exc:
        return exc if "answered a command" in str(exc) else None
    return None


def replay(url, machine, code):
    words = "--target", url, "--machine", f"support.tills:{machine}", "--replay"
    return cli_json("verify", *words, code=code)[0]


def listed_answers(url, machine, code):
    words = "--target", url, "--machine", f"support.tills:{machine}", "--replay"
    return [row["answer"] for row in cli_json("history", *words, code=code) if row["confirmed"]]


@pytest.mark.parametrize("log", usually(LOGS, "postgres"), indirect=True, scope="module")
def test_the_minority_stops_and_then_loads_the_state_of_the_majority(log, name, serve, on):
    def divergence_from_afar():
        on("laptop")
        return cli_json("status", "--target", log.url(name))[0]["shared_log"].get("divergence")

    def restart():
        with suppress(StateDivergenceError):  # the majority's snapshot is still missing
            return serve("wrong", Till)

    right, wrong = [serve("a", Till), serve("b", Till)], serve("wrong", Dearer)
    assert right[1].execute(b"100") == b"99"

    until(lambda: all(map(is_alarmed, right)), interval_s=0.1)
    assert "The majority publishes" in str(until(partial(refusal_of, wrong), interval_s=0.1))
    wrong.close()

    assert re.search(r"differently: \S+ and \S+ against \S+,", until(divergence_from_afar))
    restarted = until(restart, interval_s=0.1)
    assert listed_answers(log.url(name), "Till", 0) == ["99"]
    assert listed_answers(log.url(name), "Dearer", 1) == []
    assert [one.execute(b"1") for one in (*right, restarted)] == [b"99"] * 3


@pytest.mark.parametrize("log", usually(LOGS, "postgres"), indirect=True, scope="module")
def test_the_repair_after_a_tie(log, name, serve, monkeypatch):
    hosts = serve("right", Till), serve("wrong", Dearer)
    assert hosts[1].execute(b"100") == b"90"

    refusal, _ = [until(partial(refusal_of, host), interval_s=0.1) for host in hosts]
    for host in hosts:
        host.close()
    assert listed_answers(log.url(name), "Till", 1) == []
    assert listed_answers(log.url(name), "Dearer", 0) == ["90"]

    with monkeypatch.context() as once:
        once.setenv("DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL", str(accepted_index(refusal)))
        right = serve("right", Till)
    assert [one.execute(b"1") for one in (serve("wrong", Till), right)] == [b"99", b"99"]


def test_a_replay_needs_only_the_right_to_read(log, name, serve):
    with closing(serve("a", Till)) as till:
        for _ in range(3):
            till.execute(b"100")
    url = log.reader_url(name)

    assert replay(url, "Till", 0)["compared"] == 3
    assert replay(url, "Dearer", 1)["difference"]["host"]
    assert listed_answers(url, "Till", 0) == ["99", "198", "297"]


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

        right = [serve(host, Till) for host in "ab"]
        until(lambda: replay(log.url(name), "Till", None)["compared"], interval_s=0.1)
        with pytest.raises(StateDivergenceError):
            serve("c", Dearer)

        on("a")
        cli_json("snapshot", "--target", log.url(name))
        wrong = serve("c", Dearer)
        assert execute(100) == 198
        until(lambda: all(map(is_alarmed, right)), interval_s=0.1)
        wrong.close()

        assert execute(100) == 297
