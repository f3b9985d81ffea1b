"""On a shared log, only the host that has appended an entry confirms its answer.

The tests append the records of several hosts themselves, because the order of these records is a
race among real hosts. `tests/cluster/test_agreement.py` has real votes.
"""

import json
import sqlite3
import struct
import time
import zlib
from contextlib import closing
from itertools import count

import pytest
from support.cli import cli, cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.tills import Till
from support.urls import url as url

from dengine_sm import connect
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._envelopes import Envelope, envelopes_in
from dengine_sm.log._records import Duty, pack_answers, pack_commands, pack_duty, pack_votes

pytestmark = pytest.mark.usefixtures("prompt_departures")
RIGHT, EDITED = [b"99"], [b"90"]
"""What `Till` and `Dearer` answer to their first command."""


class Log:
    """A log to which a test appends as any host."""

    def __init__(self, url, path):
        self.url, self.path = url, path
        self.now_ms = int(time.time() * 1000)
        self._keys = {}
        with connect(Till, url) as till, till.serve():
            self.last = till.status()["last_applied"]["index"]
        self.first = self.last + 1

    def append(self, host, kind, pack):
        key = next(self._keys.setdefault(host, count((len(self._keys) + 1) << 40)))
        with closing(sqlite3.connect(self.path)) as database, database:
            database.execute(
                "INSERT INTO records (key, kind, data, stored_ms) VALUES (?, ?, ?, ?)",
                (key, kind, pack(key), self.now_ms),
            )
            database.execute("UPDATE log SET last = last + 1")

    def serve(self, *hosts):
        for host in hosts:
            duty = pack_duty(host, Duty("till/1", "serves"))
            self.append(host, "state", lambda _, duty=duty: duty)

    def execute(self, host, command=b"100"):
        fields = (self.now_ms, 0), [command], envelopes_in([command])
        self.append(host, "log", lambda key: pack_commands(key, *fields))
        self.last += 1

    def told(self, host, answers):
        """Return a checksum of the latest answers."""
        words = struct.pack(f"<{len(answers)}I", *map(zlib.crc32, answers))
        return Told(self.last + 1 - len(answers), self.last, zlib.crc32(words), True, host)

    def report(self, host, answers):
        self.append(host, "state", lambda _: pack_answers([self.told(host, answers)]))

    def vote(self, host, answers, *disputed):
        self.append(host, "state", lambda _: pack_votes([self.told(host, answers), *disputed]))

    def flags(self, machine):
        return "--target", self.url, "--machine", f"support.tills:{machine}"

    def rows(self, machine, *words, code=0):
        return cli_json("history", "--replay", *words, *self.flags(machine), code=code)

    def answers(self, machine, code=0):
        return [(row["answer"], row["confirmed"]) for row in self.rows(machine, code=code)]


@pytest.fixture
def log(url, tmp_path):
    log = Log(url, tmp_path / "log.db")
    log.serve("a", "b", "c")
    return log


def test_a_host_that_only_followed_confirms_and_refuses_nothing(log):
    log.execute("a")
    log.report("b", EDITED)
    log.now_ms += 10_000
    log.serve("b")

    assert log.answers("Dearer") == [("90", False)]
    assert log.answers("Till") == [("99", False)]

    asked = cli("query", "q", "--at", log.last, "--json", *log.flags("Till"))
    (row,) = log.rows("Till", "--limit", 0)
    doubt = f"at the log index {log.last} differently than the host b did"
    assert doubt in json.loads(asked.stdout)["warning"]
    assert doubt in row["warning"]


@pytest.mark.parametrize("sign", ["a later checksum", "a later record", "a later vote"])
def test_the_silence_of_a_host_that_goes_on_confirms_nothing(log, sign):
    log.execute("a")
    log.report("b", RIGHT)
    log.now_ms += 10_000
    log.execute("c", b"1")

    if sign == "a later checksum":
        log.report("a", [b"99"])
    elif sign == "a later vote":
        log.vote("a", [b"99"], log.told("b", [b"other"]))
    else:
        log.serve("a")

    assert log.answers("Till")[0] == ("99", False)


def test_a_checksum_confirms_only_the_entries_of_its_own_host(log):
    log.execute("a", b"1")
    log.execute("b", b"1")
    log.execute("a")
    log.report("a", [b"0", b"0", b"99"])

    assert log.answers("Till") == [("0", True), ("0", False), ("99", True)]
    assert log.answers("Dearer", code=1) == []


@pytest.mark.parametrize(("retried_at", "is_confirmed"), [("a", True), ("b", False)])
def test_an_answer_that_another_host_has_repeated_is_unconfirmed(log, retried_at, is_confirmed):
    log.execute("a", Envelope.of(7, 0))
    log.execute("a", b"1")
    log.execute("a", Envelope.of(7, 1, b"100"))
    log.execute("a", b"1")
    log.report("a", [b"0", b"99", b"99"])
    log.execute(retried_at, Envelope.of(7, 1, b"100"))

    answers = [(row["answer"], row["confirmed"]) for row in log.rows("Till") if "answer" in row]

    assert answers == [("0", True), ("99", is_confirmed), ("99", True)]


def test_a_store_that_hides_the_keys_confirms_nothing(log):
    log.execute("a")
    log.report("b", EDITED)
    with closing(sqlite3.connect(log.path)) as database, database:
        database.execute("UPDATE records SET key = position")

    assert log.answers("Dearer") == [("90", False)]


def vote_against_c(log):
    log.report("c", EDITED)
    log.vote("a", RIGHT, log.told("c", EDITED))
    log.vote("b", RIGHT)
    log.vote("c", EDITED)


def test_an_outvoted_host_without_callers_does_not_count(log):
    log.execute("a")
    vote_against_c(log)

    (row,) = log.rows("Till")

    assert (row["confirmed"], "warning" in row) == (True, False)
    assert log.answers("Dearer", code=1) == []


def test_the_list_goes_on_after_the_answers_of_an_outvoted_host(log):
    log.execute("c")
    vote_against_c(log)
    log.execute("a")
    log.report("a", [b"198"])

    assert log.answers("Till") == [("99", False), ("198", True)]
    assert "was outvoted" in log.rows("Till")[-1]["warning"]
    assert log.answers("Dearer", code=1) == []


def test_a_directory_does_not_know_whose_checksums_it_has(log, tmp_path):
    log.execute("a")
    log.report("b", EDITED)
    cli("restore", log.url, "--target", tmp_path / "copy")
    log.url = tmp_path / "copy"

    assert log.answers("Dearer") == [("90", False)]
    assert "differently than" in log.rows("Till")[0]["warning"]


def test_a_later_difference_is_in_the_last_row(log):
    log.execute("a")
    log.report("a", RIGHT)
    log.execute("a")
    log.report("a", [b"other"])

    (row,) = log.rows("Till", "--until", log.first)

    assert f"later on, this code answers a command at the log index {log.last}" in row["warning"]
