"""`query --at` and `history --replay` show a custom machine's past, and confirm nothing wrong."""

import asyncio
import copy
import json
import os
import signal
import subprocess
import sys
import tracemalloc
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path

import pytest
from support import lockers
from support.cli import cli, cli_async, cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.lockers import Locker, OnServer, Second, WithoutOldRules
from support.polling import until
from support.tills import Till
from support.urls import Counter
from support.urls import url as url
from support.wallets import Wallet, node_of

from dengine_sm import ApplyResult, Outcome, Rejected, connect
from dengine_sm._adapters.simple.origins import Origins
from dengine_sm.cli import main
from dengine_sm.config import HistorySection
from dengine_sm.node._versions.replayed_answers import ANSWERS

pytestmark = pytest.mark.usefixtures("prompt_departures")
HISTORY = HistorySection(max_age_s=10**6)


class Place:
    """Runs commands on some data, and the tools on `target`."""

    def __init__(self, data, target=None, **settings):
        self.data, self.target, self.settings = data, target or data, settings

    def run(self, machine, *commands):
        """Return the log index of each command, and after `timer` also that of its deadline."""
        indexes = []
        with connect(machine, self.data, history=HISTORY, **self.settings) as one, one.serve():
            if isinstance(machine, type) and issubclass(machine, Second):
                one.switch_version()
            for command in commands:
                bonuses = one.query(b"bonuses")
                with suppress(Rejected):
                    one.execute(command)
                if command == b"timer":
                    until(lambda: one.query(b"bonuses") != bonuses)  # noqa: B023 - used at once
                indexes.append(one.status()["last_applied"]["index"])
            one.execute(b"end")  # no other command is at the snapshot of the stop
        return indexes

    def flags(self, machine):
        module = lockers.__name__ if hasattr(lockers, machine) else __name__
        return "--target", self.target, "--machine", f"{module}:{machine}"

    def history(self, machine, *words, code=0):
        return cli("history", "--replay", *words, *self.flags(machine), code=code)

    def rows(self, machine, *words, code=0):
        return cli_json("history", "--replay", *words, *self.flags(machine), code=code)

    def at(self, machine, moment, *words, query="total", code=0):
        return cli("query", query, "--at", moment, *words, *self.flags(machine), code=code)


@pytest.fixture
def directory(tmp_path):
    return Place(tmp_path / "data")


@pytest.fixture(
    params=["directory", *(pytest.param(one, marks=pytest.mark.slow) for one in ("url", "backup"))]
)
def place(request, tmp_path):
    if request.param == "url":
        return Place(request.getfixturevalue("url"))
    if request.param == "backup":
        (backup := tmp_path / "backup").mkdir()
        return Place(tmp_path / "data", backup, backup=backup)
    return Place(tmp_path / "data")


def confirmed_answers(rows):
    return [row["answer"] for row in rows if row.get("confirmed") and "answer" in row]


def changes(rows):
    return [(row["before"], row["after"]) for row in rows]


def test_it_lists_answers_rejections_deadlines_and_changes(place):
    first, _, deadline, last = place.run(Locker, b"5", b"refuse", b"timer", b"2")

    rows = place.rows("Locker")

    observed = [
        (row["command"], row["deadline"], row.get("outcome"), row.get("confirmed")) for row in rows
    ]
    assert observed == [
        ("5", False, "applied", True),
        ("refuse", False, "rejected", True),
        ("timer", False, "applied", True),
        ("", True, None, None),
        ("2", False, "applied", True),
        ("end", False, "applied", True),
    ]
    assert confirmed_answers(rows) == ["5", None, "1007", "end"]
    assert changes(place.rows("Locker", "--query", "total")) == [
        ("0", "5"),
        ("5", "1005"),
        ("1005", "1007"),
    ]
    assert changes(
        place.rows("Locker", "--query", "total", "--since", deadline, "--until", deadline)
    ) == [("5", "1005")]
    answers = [place.at("Locker", index).stdout for index in (first - 1, first, deadline, last)]
    assert answers == ["0", "5", "1005", "1007"]


def test_the_text_of_a_listing(directory):
    directory.run(Locker, b"5", b"refuse", b"timer", b'\xff\n{"token": "hunter2"}')

    steps = directory.history("Locker").stdout.splitlines()
    changed = directory.history("Locker", "--query", "long").stdout.splitlines()

    masked = r'\xff\n{"token": "**********"}'
    assert [line[42:] for line in steps] == [
        "COMMAND -> ANSWER",
        "5  -> 5",
        "refuse  -> REJECTED (unconfirmed reason: closed)",
        "timer  -> (no answer)",
        "(on_deadline)",
        f"{masked}  -> {masked}",
        "end  -> end",
    ]
    assert changed[2][42:] == f"  query (unconfirmed): …{'x' * 40}0 => …{'x' * 40}5"


def test_an_edited_rule_fails_and_shows_no_later_answer(place):
    _, first, _ = place.run(Locker, b"echo", b"5", b"2")

    for words in (), ("--limit", 0), ("--query", "total"), ("--until", first):
        rows = place.rows("EditedRule", *words, code=1)
        assert {row["command"] for row in rows} <= {"echo"}

    refused = place.at("EditedRule", first, "--json", code=1)
    assert not refused.stdout
    assert "differently than" in refused.stderr


def test_an_edited_deadline_is_found_by_the_next_answer(place):
    _, deadline, _ = place.run(Locker, b"5", b"timer", b"2")

    assert not place.at("EditedDeadline", deadline, code=1).stdout
    assert confirmed_answers(place.rows("EditedDeadline", code=1)) in (["5", None], ["5"], [])
    assert not any(
        row["confirmed"] for row in place.rows("EditedDeadline", "--query", "total", code=1)
    )


def test_an_edited_deadline_that_no_answer_shows_is_unconfirmed(place):
    _, deadline, later = place.run(Locker, b"5", b"timer", b"echo")

    for index in deadline, later:
        asked = place.at("EditedDeadline", index, "--json")
        assert "what has happened at deadlines" in json.loads(asked.stdout)["warning"]
        assert "unconfirmed" in asked.stderr

    by_command, by_deadline = place.rows("EditedDeadline", "--query", "total")
    assert (by_command["confirmed"], by_command["answer_confirmed"]) == (False, True)
    assert (by_deadline["after"], by_deadline["confirmed"]) == ("7005", False)
    assert "warning" in by_deadline


def test_the_reason_of_a_rejection_is_never_confirmed(place):
    place.run(Locker, b"refuse")

    row, _ = place.rows("EditedReason")

    assert [name for name, value in row.items() if value == "edited"] == ["unconfirmed_reason"]


def test_across_a_switch_each_entry_has_its_own_rules(place):
    old, old_deadline = place.run(Locker, b"5", b"timer")
    new, new_deadline, _ = place.run(Second, b"2", b"timer", b"1")

    rows = place.rows("Second")

    assert confirmed_answers(rows) == ["5", None, "end", "1025", None, "2035", "end"]
    (switch,) = (row for row in rows if "version" in row)
    assert switch["version"] == {"old": "locker/1", "new": "locker/2"}
    assert [place.at("Second", index).stdout for index in (old, new)] == ["5", "1025"]

    assert confirmed_answers(place.rows("ForgetsTheOldRule", code=1)) == []
    place.at("ForgetsTheOldRule", old, code=1)
    edited = place.rows("SecondWithEditedDeadline", code=1)
    assert set(confirmed_answers(edited)) <= {"5", None, "end", "1025"}
    place.at("SecondWithEditedDeadline", new_deadline, code=1)

    assert place.at("Locker", old_deadline).stdout == "1005"
    assert f"or --until {switch['position'] - 1}" in place.history("Locker", code=3).stderr
    place.history("Locker", "--until", switch["position"] - 1)
    assert "'locker/2', whose rules 'locker/1'" in place.at("Locker", new, code=3).stderr


def test_code_without_the_old_rules_begins_after_them(place):
    (old,) = place.run(Locker, b"5")
    assert "was written under 'locker/1'" in place.history("WithoutOldRules", code=3).stderr
    (new,) = place.run(WithoutOldRules, b"2")

    listed = place.history("WithoutOldRules")
    refused = place.history("WithoutOldRules", "--since", old, code=3)

    assert "the replay begins after log index" in listed.stderr
    assert confirmed_answers(place.rows("WithoutOldRules")) == ["25", "end"]
    since = refused.stderr.split()[-2:]
    assert confirmed_answers(place.rows("WithoutOldRules", *since)) == ["25", "end"]
    assert place.at("WithoutOldRules", new).stdout == "25"
    for index in old, old + 1:
        place.at("WithoutOldRules", index, code=3)


def test_since_skips_an_earlier_incident_as_the_error_advises(place):
    place.run(lockers.EditedRule, b"1")
    place.run(Locker, b"2")

    since = place.history("Locker", code=1).stderr.split()[-2:]

    assert confirmed_answers(place.rows("Locker", *since)) == ["9", "end"]


def test_no_advice_names_an_entry_after_the_log(directory):
    (index,) = directory.run(Locker, b"5")

    moment = directory.at("EditedRule", index, code=1).stderr.split()[-1]

    assert directory.at("EditedRule", moment).stdout == "5"
    assert directory.history("EditedRule", code=1).stderr.endswith("the code that ran then\n")


def test_a_replay_begins_at_the_converted_snapshot(place):
    (old,) = place.run(Locker, b"5")
    place.run(lockers.WithRandomId, b"id")
    with connect(lockers.WithRandomId, place.data, history=HISTORY, **place.settings) as one:
        one.serve()
        drawn = one.execute(b"id").decode()

    for words in (), ("--since", old + 2):
        assert confirmed_answers(place.rows("WithRandomId", *words)) == [drawn, "end", drawn]
        assert "the replay begins after log index" in place.history("WithRandomId", *words).stderr


def test_after_a_switch_a_replay_adopts_the_common_state(place):
    (old,) = place.run(Locker, b"5")
    place.run(lockers.Counting, b"count")

    assert confirmed_answers(place.rows("Counting")) == ["5", "end", "1", "end"]
    assert place.at("Counting", old).stdout == "5"


def test_a_difference_after_a_constant_answer_is_a_warning(directory):
    echo, later = directory.run(Locker, b"echo", b"5")

    asked = directory.at("EditedRule", echo, "--json")

    doubt = f"later on, this code answers a command at the log index {later} differently"
    assert doubt in asked.stderr
    assert doubt in json.loads(asked.stdout)["warning"]


def test_a_later_difference_or_exception_does_not_spoil_an_earlier_state(directory):
    _, echo, _, deadline, _ = directory.run(Locker, b"refuse", b"echo", b"5", b"timer", b"13")

    assert directory.at("EditedRule", echo - 1).stdout == "0"
    assert directory.at("Raising", deadline).stdout == "1005"


def test_an_exception_ends_the_listing_after_the_earlier_entries(place):
    _, poison = place.run(Locker, b"5", b"13")

    assert [row["answer"] for row in place.rows("Raising", code=1)] == ["5"]
    assert "has raised ZeroDivisionError" in place.at("Raising", poison, code=1).stderr


def test_an_answer_without_a_checksum_is_unconfirmed(directory):
    (index,) = directory.run(Locker, b"5")
    (directory.data / ANSWERS).unlink()

    assert confirmed_answers(directory.rows("EditedRule")) == []
    assert "5  -> (unconfirmed) 35" in directory.history("EditedRule").stdout
    assert "what 1 of the replayed commands did" in directory.at("EditedRule", index).stderr


class Omitting(Wallet):
    """Has twenty methods and a deadline. It omits the values of a chunk with several entries."""

    snapshot_format = "omitting/1"

    def limit_answers(self, max_bytes):
        pass

    def next_deadline(self):
        return 0 if len(self.state[2]) == 1 else None

    def times(self):
        return 0, 0

    async def apply_chunk(self, chunk):
        await super().apply_chunk(chunk)
        value = b"alone" if len(chunk) == 1 else None
        return [ApplyResult(entry.index, Outcome.APPLIED, value) for entry in chunk]


def test_a_value_that_callers_did_not_get_is_unconfirmed(directory):
    async def propose():
        async with node_of(Omitting, directory.data) as node:
            return await node.propose_many([b"1", b"2"])

    assert [result.value for result in asyncio.run(propose())] == [None, None]

    rows = directory.rows("Omitting")

    observed = [(row["answer"], row["confirmed"], row["deadline"]) for row in rows]
    assert observed == [("alone", False, False), ("alone", False, True)]
    assert "has no handle_query" in directory.history("Omitting", "--query", "q", code=5).stderr


@pytest.mark.parametrize("bytes_at_once", [1, 1000])
async def test_a_retry_is_shown_without_an_answer(directory, monkeypatch, bytes_at_once):
    monkeypatch.setattr("dengine_sm._tools.past_steps._BYTES_AT_ONCE", bytes_at_once)
    async with node_of(Locker, directory.data) as node:
        session = await node.open_session()
        await session.propose(b"1")
        for attempt in copy.copy(session), session:
            await attempt.propose(b"5")

    listed = await cli_async("history", "--replay", *directory.flags("Locker"))

    lines = [line[42:] for line in listed.stdout.splitlines()[1:]]
    assert lines == ["1  -> 1", "5  -> 6", "5  (a retry; it did not run again)"]


def test_the_errors_of_a_query(directory):
    (index,) = directory.run(Locker, b"5")

    (row,) = directory.rows("Locker", "--query", "positive")

    assert (row["before"], row["before_error"], row["after"]) == (None, "there is nothing", "5")
    assert "there is nothing" in directory.history("Locker", "--query", "wrong", code=5).stderr
    assert "there is nothing" in directory.at("Locker", index, query="wrong", code=5).stderr
    assert (
        "no entry changes the answer: 0" in directory.history("Locker", "--query", "bonuses").stderr
    )


def test_a_query_at_each_entry_does_not_search_the_attributes(directory, monkeypatch):
    def count_searches(*words):
        searches.clear()
        directory.history("Locker", *words)
        return len(searches)

    directory.run(Locker, *[b"1"] * 10)
    searches = []
    monkeypatch.setattr(Origins, "note", lambda *_, **__: searches.append(None))

    assert count_searches("--query", "total") == count_searches() > 0


def test_the_limit_keeps_the_newest_entries(directory):
    directory.run(Locker, b"1", b"2", b"3")

    assert confirmed_answers(directory.rows("Locker", "--limit", 2)) == ["6", "end"]
    assert "the newest 3 entries" in directory.history("Locker", "--limit", 3).stderr
    assert "the newest" not in directory.history("Locker", "--limit", 4).stderr


def test_beside_a_running_node_it_prints_what_query_prints_and_changes_nothing(tmp_path):
    def files():
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    data = tmp_path / "data"
    (config := tmp_path / "node.toml").write_text(f'[node]\ndata_dir = "{data}"\n')
    flags = "--target", config, "--machine", "support.tills:Till"
    with connect(Till, data) as till, till.serve():
        till.execute(b"100")
        before = files()

        for form in (), ("--json",):
            present = cli("query", "total", *form, "--target", data).stdout
            assert cli("query", "total", "--at", "now", *form, *flags).stdout == present
        assert confirmed_answers(cli_json("history", "--replay", *flags)) == ["99"]
        assert files() == before


def test_a_backup_file_has_only_the_moment_of_its_snapshot(directory, tmp_path):
    (index,) = directory.run(Locker, b"5")
    cli("backup", tmp_path / "file", *directory.flags("Locker"))
    place = Place(tmp_path / "file")

    assert place.at("Locker", index + 1).stdout == "5"
    assert place.rows("Locker") == []
    assert f"reaches from log index {index + 1}" in place.at("Locker", index, code=3).stderr


@pytest.mark.slow
def test_a_branch_of_a_continuous_backup(tmp_path):
    (backup := tmp_path / "backup").mkdir()
    first, _ = Place(tmp_path / "data", backup=backup).run(Locker, b"1", b"2")
    cli("restore", backup, "--target", tmp_path / "copy", "--until", first, "--take-over")
    place = Place(tmp_path / "copy", backup, backup=backup)
    place.run(Locker, b"30")

    assert confirmed_answers(place.rows("Locker")) == ["1", "31", "end"]
    assert confirmed_answers(place.rows("Locker", "--branch", 1)) == ["1", "3", "end"]
    assert place.at("Locker", first + 1, "--branch", 1).stdout == "3"


def test_an_installed_plugin_is_found_by_its_stored_name(tmp_path, monkeypatch):
    (info := tmp_path / "site/locker_plugin-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: locker-plugin\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nlocker = locker_plugin\n")
    (info.parent / "locker_plugin.py").write_text(
        "from dengine_sm import Backend, hookimpl\n"
        "from support.lockers import Locker\n"
        "@hookimpl\n"
        "def dengine_sm_backends(): return [Backend('locker', Locker)]\n"
    )
    monkeypatch.syspath_prepend(info.parent)
    (index,) = Place(tmp_path / "data").run("locker", b"5")

    assert cli("query", "total", "--at", index, "--target", tmp_path / "data").stdout == "5"


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("history --query q", 2, "--query: expected --replay as well"),
        ("history --machine a:B", 2, "--machine: expected --replay as well"),
        ("history --branch 1", 2, "--branch: expected --replay as well"),
        ("history --replay --key k", 2, "filter with --query"),
        ("history --replay --field f", 2, "filter with --query"),
        ("history --replay --command c", 2, "filter with --query"),
        ("history --replay --branch 1", 2, "--branch: expected a continuous backup"),
        ("history --replay", 3, "--replay runs its code; add --machine"),
        ("history --replay --machine support.tills:Till", 3, "'locker/1'"),
        ("history --replay --backend memory", 3, "is no custom state machine"),
        ("query q --at 1 --eventual", 2, "only one of --at and --eventual"),
        ("query q --branch 1", 2, "--branch: expected --at as well"),
        ("query q r --at 1 --machine support.lockers:Locker", 2, "as one word"),
        ("query q --at 99 --machine support.lockers:Locker", 3, "reaches from log index 0"),
    ],
)
def test_a_wrong_command_line_is_refused(directory, words, code, text):
    directory.run(Locker)

    assert text in cli(*words.split(), "--target", directory.data, code=code).stderr


@pytest.mark.parametrize("words", ["history --replay", "query read --at 1"])
def test_other_targets_are_told_their_way(tmp_path, words):
    with connect(Counter, tmp_path / "machine") as counter, counter.serve():
        counter.execute(Counter.add)

    async def start_a_store():
        async with node_of("memory", tmp_path / "keys"):
            pass

    asyncio.run(start_a_store())

    def refusal(target):
        return cli(*words.split(), "--target", target, code=3).stderr

    assert "a Machine. 'dengine-sm history --field" in refusal(tmp_path / "machine")
    assert "a key-value store. 'dengine-sm history --key" in refusal(tmp_path / "keys")
    assert "is the address of a server" in refusal("127.0.0.1:1")


@pytest.fixture
def server(tmp_path, monkeypatch):
    (server := tmp_path / "server").mkdir()
    monkeypatch.setenv("LOCKER_SERVER", str(server))
    return server


def test_a_state_on_a_server_is_announced_and_removed(directory, server):
    (index,) = directory.run(OnServer, b"a")
    rows = {path: path.read_text() for path in server.iterdir()}

    asked = directory.at("OnServer", index)

    assert asked.stdout == "1"
    assert "builds a second state there" in asked.stderr.splitlines()[0]
    assert changes(directory.rows("OnServer", "--query", "q")) == [("0", "1"), ("1", "2")]
    assert {path: path.read_text() for path in server.iterdir()} == rows


@contextmanager
def stalled_tool(words, tmp_path, **variables):
    """Yield the process of a command, once its machine has begun to wait for good."""
    (scratch := tmp_path / "scratch").mkdir()
    stalled = tmp_path / "stalled"
    variables |= {"LOCKER_STALL": stalled, "TMPDIR": scratch}
    variables["PYTHONPATH"] = Path(__file__).parents[1]

    line = ["env", "--default-signal=HUP", sys.executable, "-m", "dengine_sm.cli", *map(str, words)]
    with subprocess.Popen(
        line, env=os.environ | variables, stderr=subprocess.PIPE, text=True
    ) as tool:
        try:
            until(stalled.exists)
            yield tool
        finally:
            tool.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "number"),
    [
        ("history --replay", signal.SIGHUP),
        ("query q --at 1", signal.SIGTERM),
        ("verify --replay", signal.SIGTERM),
    ],
)
def test_a_signal_removes_the_state_on_the_server(directory, server, tmp_path, words, number):
    directory.run(OnServer, b"stall")
    rows = set(server.iterdir())

    with stalled_tool([*words.split(), *directory.flags("OnServer")], tmp_path) as tool:
        assert "builds a second state there" in tool.stderr.readline()
        assert len(set(server.iterdir()) - rows) == 1
        tool.send_signal(number)
        assert tool.wait(60) == 128 + number
        assert "Traceback" not in tool.stderr.read()

    assert (set(server.iterdir()), [*(tmp_path / "scratch").iterdir()]) == (rows, [])


@pytest.mark.slow
def test_sigterm_ends_a_load_that_never_returns(directory, tmp_path):
    directory.run(lockers.Stalling, b"5")

    with stalled_tool(["verify", "--replay", *directory.flags("Stalling")], tmp_path) as tool:
        tool.terminate()
        assert tool.wait(60) == 128 + signal.SIGTERM


@pytest.mark.slow
def test_sigterm_ends_a_removal_that_never_returns(directory, server, tmp_path):
    directory.run(OnServer, b"stall")
    words = "history", "--replay", *directory.flags("OnServer")

    with stalled_tool(words, tmp_path, LOCKER_STALLS_REMOVAL="1") as tool:
        tool.terminate()
        assert tool.wait(60) == 128 + signal.SIGTERM
        assert "second state may be left" in tool.stderr.read()


class Wordy(Locker):
    def apply(self, command):
        return super().apply(command).rjust(100_000, b"0")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["directory", "url"])
def test_memory_does_not_grow_without_a_limit(tmp_path, request, monkeypatch, kind):
    place = Place(request.getfixturevalue("url") if kind == "url" else tmp_path / "data")

    def peak_bytes_after(count):
        with connect(Wordy, place.data, history=HISTORY) as wordy, wordy.serve():
            wordy.execute_many([b"1"] * count)

        words = "history", "--replay", "--limit", 0, *place.flags("Wordy")
        with open(tmp_path / "output", "w") as output, redirect_stdout(output):
            tracemalloc.start()
            main([*map(str, words)], standalone_mode=False)
            _, peak = tracemalloc.get_traced_memory()
            tracemalloc.stop()
        return peak

    monkeypatch.setattr("dengine_sm._tools.past_steps._BYTES_AT_ONCE", 400_000)
    monkeypatch.setattr("dengine_sm.cli._history_commands.masked_command", str)  # which is slow
    peak_bytes_after(1)  # the imports are not to count
    short_peak = peak_bytes_after(20)
    long_peak = peak_bytes_after(200)

    assert len((tmp_path / "output").read_text().splitlines()) == 1 + 221
    assert long_peak < short_peak + 2_000_000  # the further answers have 20 MB
