"""The kit for the stores of shared logs: it passes sound ones, fails broken ones, harms nothing."""

from __future__ import annotations

import asyncio
import json
import math
import re
import socketserver
import sqlite3
import threading
from contextlib import closing, suppress

import pytest
from conformance.command_lines import run, run_here
from conformance.plugins.stores import (
    BROKEN,
    PAGE,
    PLUGIN,
    Liberal,
    LosesStatements,
    Lossy,
    Remote,
    Unsynced,
    block_with,
    install,
)
from support.polling import skip_time, until_async

from dengine_sm import ConfigError
from dengine_sm.conformance import LogStoreTests
from dengine_sm.conformance._harness.findings import STORE_CLAUSES
from dengine_sm.conformance._log_store.subject import StoreSubject
from dengine_sm.conformance._log_store.suite import CHECKS
from dengine_sm.conformance._log_store.trial import StoreTrial, probe
from dengine_sm.log.store import Place, StoreUnavailableError

LEAKING = """
@attrs.frozen
class Options:
    path: Path = Path("shared-log.db")
    url: str = ""
    pin: str = attrs.field(default="", repr=False)

class Leaking(SqliteStore):
    async def trim(self, position):
        print(self.options.url)
        raise OSError(f"{self.options.url} refuses s3cret and {self.options.pin}")

def create_log(directory, options):
    store = Leaking(options.path)
    store.options = options
    return SharedLog(directory, store)
"""


class TestAStoreThatTakesEveryLiberty(LogStoreTests):
    repeats = "size|nodes"  # the store of the how-to and those of the plugins pass them

    @pytest.fixture
    def create_store(self, tmp_path):
        return lambda name: Liberal(tmp_path / name)


def trial_of(store, directory, restart=None):
    subject = StoreSubject(lambda name: store(directory / name), restart)
    return StoreTrial(subject, "quick", directory)


@pytest.fixture(scope="module")
def echo_port():
    class Echo(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError):
                while data := self.request.recv(1):
                    self.request.sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_address[1]
        server.shutdown()


def routed_trial_of(store, directory, echo_port):
    subject = StoreSubject(
        lambda name: Unsynced(directory / name),
        create_routed=lambda name, route: store(directory / name, route("127.0.0.1", echo_port)),
    )
    trial = StoreTrial(subject, "quick", directory)
    trial.cut_s = 0.5
    return trial


def cut_until(monkeypatch, trial, condition):
    """Let the cuts of STORE-12 last until a condition holds, in place of a fixed time."""
    sleep, trial.cut_s = asyncio.sleep, math.inf

    def wait(delay_s, *result):
        return until_async(condition) if delay_s == trial.cut_s else sleep(delay_s, *result)

    monkeypatch.setattr(asyncio, "sleep", wait)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in BROKEN if BROKEN[name][0] != "STORE-12"])
def test_a_broken_store_fails_its_clause(name, tmp_path):
    clause, store = BROKEN[name]
    trial = trial_of(store, tmp_path)
    trial.refusal_s = trial.timeout_s
    if clause == "STORE-9":
        trial.timeout_s = 1
    if name == "SpinsWhileItWaits":
        trial.busy_share = 0.01  # a busy host gives it only a part of a core

    assert trial.run(CHECKS[clause])


@pytest.mark.slow
def test_a_store_that_drops_silent_connections_passes(tmp_path, echo_port):
    assert routed_trial_of(Remote, tmp_path, echo_port).run(CHECKS["STORE-12"]) == []


@pytest.mark.slow
def test_the_network_check_ends_although_a_store_swallows_a_cancellation(tmp_path, echo_port):
    class Swallows(BROKEN["WaitsForTheGreeting"][1]):
        """As `asyncio.wait_for` of Python 3.11 does, if the answer comes at the same moment."""

        async def slowly(self, call):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.2)
            return await call

        async def tail(self, after):
            return await self.slowly(super().tail(after))

        async def announce(self, member):
            return await self.slowly(super().announce(member))

    trial = routed_trial_of(Swallows, tmp_path, echo_port)
    trial.recovery_s = 1

    (finding,) = trial.run(CHECKS["STORE-12"])

    assert "a silent drop during its start" in finding.what


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("KeepsADeadConnection", "a cut towards the node, and one after the death of its conn"),
        ("WaitsForTheGreeting", "a silent drop during its start"),
        ("RepeatsUnderANewKey", "commands stored twice"),
        ("DeniesALostAnswer", "refused commands stored in a silent drop"),
    ],
)
def test_a_store_that_mishandles_a_network_fault_fails(
    name, found, tmp_path, echo_port, monkeypatch
):
    append, in_doubt = Remote.append, []

    async def note_lost_answer(self, key, kind, data, after):
        try:
            return await append(self, key, kind, data, after)
        except StoreUnavailableError:
            if kind == "log":
                in_doubt.append(data)
            raise

    trial = routed_trial_of(BROKEN[name][1], tmp_path, echo_port)
    if name in ("KeepsADeadConnection", "WaitsForTheGreeting"):
        trial.recovery_s = 1
    else:  # the mistake needs an append whose answer is lost; node0 is the one in a silent drop
        monkeypatch.setattr(Remote, "append", note_lost_answer)
        cut_until(monkeypatch, trial, lambda: any(b"node0-" in data for data in in_doubt))

    (finding,) = trial.run(CHECKS["STORE-12"])

    assert found in finding.what


@pytest.mark.slow
def test_a_store_that_bypasses_the_proxy_fails(tmp_path, echo_port, monkeypatch):
    appended = []

    class Direct(Unsynced):
        async def append(self, key, kind, data, after):
            if kind == "log":  # other records have a node's name, such as `node4-1ecb57`
                appended.append(data)
            return await super().append(key, kind, data, after)

    trial = routed_trial_of(lambda path, _: Direct(path), tmp_path, echo_port)
    # node4 starts during the cut, and its second write shows that it has finished a round.
    cut_until(monkeypatch, trial, lambda: any(b"node4-1" in data for data in appended))

    assert [one.what for one in trial.run(CHECKS["STORE-12"])] == ["create_routed_store"]


@pytest.mark.slow
@pytest.mark.parametrize("clause", ["STORE-2", "STORE-7", "STORE-8"])
def test_a_store_that_often_loses_answers_passes(clause, tmp_path):
    assert trial_of(Lossy, tmp_path).run(CHECKS[clause]) == []


@pytest.mark.parametrize("shows_keys", [True, False])
def test_a_store_that_hides_its_keys_gets_a_warning(tmp_path, shows_keys):
    class Renumbers(Unsynced):
        def bounds(self, after):
            return super().bounds(Place(after.position))

        async def read(self, after):
            return [
                record._replace(tag=record.position, key=record.tag if shows_keys else 0)
                for record in await super().read(Place(after.position))
            ]

    trial = trial_of(Renumbers, tmp_path)

    assert trial.run(CHECKS["STORE-1"]) == []
    assert ("set Record.key" in str(trial.properties)) != shows_keys


def test_an_unfinished_read_of_a_blob_may_fail(tmp_path):
    class FailsFirst(Unsynced):
        has_failed = False

        async def read_blob(self, reference):
            if not self.has_failed:
                self.has_failed = True
                raise StoreUnavailableError("the answer was lost")
            async for chunk in super().read_blob(reference):
                yield chunk

    assert trial_of(FailsFirst, tmp_path).run(CHECKS["STORE-7"]) == []


@pytest.mark.slow
def test_a_long_blob_that_never_gets_through_is_not_tested(tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm.conformance._log_store.trial.PAUSE_S", 0)
    trial = trial_of(LosesStatements, tmp_path)

    assert trial.run(CHECKS["SIZE"]) == []
    assert [part["what"] for _, part in trial.properties] == ["a blob of many chunks"]


@pytest.mark.parametrize(("pause_s", "found"), [(10, []), (3600, ["store1.write_blob(...)"])])
def test_the_time_limit_is_for_one_chunk_of_a_blob(tmp_path, pause_s, found):
    async def chunks():
        for _ in range(30):
            yield b"chunk"
            skip_time(pause_s)
            await asyncio.sleep(0.001)  # a time limit that is due now expires first

    async def check(trial):
        (connection,) = await trial.new_log(1)
        trial.timeout_s = 100
        await connection.write_blob(chunks)

    assert [one.what for one in trial_of(Unsynced, tmp_path).run(check)] == found


def test_every_clause_has_a_check_and_a_broken_store():
    assert set(STORE_CLAUSES) == set(CHECKS) == {clause for clause, _ in BROKEN.values()}


def test_a_record_that_a_restart_loses_is_found(tmp_path):
    def restart():
        with closing(sqlite3.connect(tmp_path / trial.names[0], timeout=60)) as db, db:
            db.execute("UPDATE records SET data = x'' WHERE position = 3")

    trial = trial_of(Unsynced, tmp_path, restart)

    assert [one.what for one in trial.run(CHECKS["STORE-3"])] == ["record 3 after a restart"]


@pytest.mark.slow
def test_a_log_in_use_is_refused_and_left_as_it_is(tmp_path):
    def contents():
        with closing(sqlite3.connect(tmp_path / "used")) as db:
            return [*db.iterdump()]

    subject = StoreSubject(lambda _: Unsynced(tmp_path / "used"), create_routed=pytest.fail)
    with pytest.raises(ConfigError, match="two scratch names select the SQLite log 'used'"):
        probe(subject)
    assert StoreTrial(subject, "quick", tmp_path).run(CHECKS["STORE-4"]) == []
    before = contents()

    for check in CHECKS.values():
        (finding,) = StoreTrial(subject, "quick", tmp_path).run(check)
        assert "is not new: it has records" in finding.observed

    assert before == contents()


@pytest.mark.slow
def test_the_commands_of_the_how_to_pass(tmp_path):
    install(tmp_path)
    check, conformance = re.findall(r"^dengine-sm \w+ --log .*", PAGE.read_text(), re.M)

    checked = run_here(check, tmp_path)
    finished = run(f"{conformance} --json result.json --report page.html", tmp_path)

    assert checked.stdout == "log 'sqlite-log': no problems found\n"
    assert finished.returncode == 0, finished.stdout + finished.stderr
    result = json.loads((tmp_path / "result.json").read_text())
    assert (result["log"], result["verdict"]) == ("sqlite-log", "passed")
    assert sorted(result["scratch_logs"]) == sorted(one.stem for one in tmp_path.glob("*.db"))
    assert "not tested  STORE-12: network faults" in finished.stdout
    assert "STORE-12    a connection that falls silent is dropped ... not tested" in finished.stdout
    assert "the servers were not killed" in (tmp_path / "page.html").read_text()


@pytest.mark.slow
def test_a_failure_is_reported_without_secrets(tmp_path):
    install(tmp_path, PLUGIN + LEAKING)
    options = "--option 'path={scratch}' --option url=db://ann:s3cret@host --option pin=x9z"
    reports = "--json out.json --report out.html --report out.xml"

    finished = run(
        f"dengine-sm conformance --log sqlite-log {options} {reports} -- -k store_6", tmp_path
    )

    assert finished.returncode == 1
    for text in (
        finished.stdout + finished.stderr,
        *map(type(PAGE).read_text, tmp_path.glob("out.*")),
    ):
        assert "OSError: *** refuses *** and ***" in text
        assert not re.search("s3cret|x9z", text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--log sqlite-log --option path=real.db", "expected {scratch} in the option"),
        ("--log sqlite-log --option db://ann:s3cret@host", "option number 1: expected K=V"),
    ],
)
def test_the_command_needs_a_scratch_name(tmp_path, arguments, message):
    install(tmp_path)

    finished = run_here(f"dengine-sm conformance {arguments}", tmp_path)

    assert (finished.exit_code, [*tmp_path.glob("*.db")]) == (3, [])
    assert message in finished.stderr


def test_check_lists_the_findings_of_a_store(tmp_path):
    install(tmp_path, PLUGIN + "del SqliteStore.trim, SqliteStore.members")

    finished = run_here("dengine-sm check --log sqlite-log --json", tmp_path)

    findings = ["store.trim: missing", "store.members: missing"]
    assert finished.exit_code == 3
    assert json.loads(finished.stdout) == {"log": "sqlite-log", "findings": findings}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "finding"),
    [
        ("", ""),
        ("url_options = lambda url: {}", "the unknown parameter is ignored"),
        ("url_options = int", "the error shows the password"),
        ("url_options = lambda url: {}[url]", "raised KeyError; expected ValueError"),
    ],
)
def test_check_tries_wrong_urls(tmp_path, body, finding):
    with_urls = block_with("def url_options")
    install(tmp_path, PLUGIN + with_urls + body)

    finished = run_here("dengine-sm check --log sqlite-log", tmp_path)

    assert finished.exit_code == (3 if finding else 0)
    assert finding in finished.stderr
