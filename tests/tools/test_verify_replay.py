"""`verify --replay` finds a changed rule before the deploy, in a directory and in a shared log."""

import asyncio
import re
import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest
from support.cli import cli, cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.tills import Dearer, Mistyped, Picky, Raised, Till, WithReset
from support.urls import Counter
from support.urls import url as url
from support.wallets import node_of, wallet

from dengine_sm import Rejected, connect
from dengine_sm.config import HistorySection
from dengine_sm.log import _answer_exchange
from dengine_sm.node._versions.replayed_answers import ANSWERS

pytestmark = pytest.mark.usefixtures("prompt_departures")
NOT_COMPARED = 7


class Silent(Till):
    def apply(self, command):
        super().apply(command)


class SilentAndPicky(Picky, Silent):
    pass


class Other(Till):
    snapshot_format = "other/1"


class Keeping(Raised):
    """Takes the higher fee only from the commands of its own version."""

    @property
    def fee(self):
        return 1 if self.entry.format == "till/1" else 10


class Careless(Raised):
    same_commands_as = ("till/1",)


class Unlisted(Dearer):
    snapshot_format = "till/2"
    readable_formats = ()


class Forgetful(Raised):
    def load(self, path):
        self.total = {"0": 0}[path.read_text()]  # passes the loader's trial


class LoadsOnlyZero(Till):
    load = Forgetful.load


TwentyMethods = wallet(1)
Limited = wallet(1, accepts=lambda _, entry: int(entry.data) < 100)


@pytest.fixture(params=["directory", pytest.param("url", marks=pytest.mark.slow)])
def where(request, tmp_path):
    return request.getfixturevalue("url") if request.param == "url" else tmp_path / "data"


@pytest.fixture(params=["directory", "url", "backup"])
def anywhere(request, tmp_path):
    """A function that runs commands, and a place that then has their answers."""
    data = request.getfixturevalue("url") if request.param == "url" else tmp_path / "data"
    settings = {}
    if request.param == "backup":
        settings = {"backup": tmp_path / "backup", "history": HistorySection(max_age_s=10**6)}
        settings["backup"].mkdir()

    def serve(machine, *commands):
        return run(machine, data, *commands, **settings)

    return serve, settings.get("backup", data)


def run(machine, where, *commands, **settings):
    """Return the log index of the last command, at which the stop takes a snapshot."""
    with connect(machine, where, **settings) as till, till.serve():
        for command in commands:
            try:
                till.execute(command)
            except Rejected:
                assert command == b"refuse"
        return till.status()["last_applied"]["index"]


def words_for(machine, where):
    name = next(name for name, one in globals().items() if one is machine)
    return "verify", "--target", where, "--machine", f"{__name__}:{name}", "--replay"


def replay(machine, where, *options, code=0):
    return cli_json(*words_for(machine, where), *options, code=code)[0]


def contents(directory):
    files = [one for one in directory.rglob("*") if one.is_file() and "log.db" not in one.name]
    found = {one: one.read_bytes() for one in files if "__pycache__" not in one.parts}
    if (directory / "log.db").exists():
        with closing(sqlite3.connect(directory / "log.db")) as db:
            found["log"] = [*db.iterdump()]
    return found


def test_it_counts_what_it_compares_and_changes_nothing(where, tmp_path):
    run(Till, where, b"100", b"refuse", b"nothing")
    run(Till, where, b"-30")
    before = contents(tmp_path)

    found, text = replay(Till, where), cli(*words_for(Till, where)).stdout

    assert [found[one] for one in ("replayed", "compared", "without_answer")] == [4, 3, 1]
    assert (found["difference"], found["problem"], contents(tmp_path)) == (None, None, before)
    assert "replayed 4 commands, and compared the answers of 3;" in text
    assert "hunter2" not in str(found)


@pytest.mark.slow
def test_a_changed_rule_a_general_check_and_an_exception_fail_it(where):
    run(Till, where, b"101")
    refund = run(Till, where, b"-30")

    dearer, picky, mistyped = (replay(one, where, code=1) for one in (Dearer, Picky, Mistyped))

    assert dearer["difference"]["last"] < refund
    assert "raise the number in snapshot_format" in dearer["problem"]
    assert (picky["difference"]["first"], picky["difference"]["last"]) == (refund, refund)
    entry = rf"(the entry at log index|of which it held) {refund} "  # alone in its chunk, or not
    assert re.search(rf"AttributeError .*tills.py.* {entry}", mistyped["problem"])


@pytest.mark.slow
def test_since_skips_an_earlier_incident(where):
    run(Till, where, b"100")
    edited_at, when = run(Dearer, where, b"100"), datetime.now(UTC).isoformat()
    last = run(Dearer, where, b"5", b"5")

    advice = replay(Dearer, where, code=1)["problem"].rpartition("add ")[2]

    assert replay(Dearer, where, *advice.split())["compared"] == 3
    assert replay(Dearer, where, "--since", edited_at + 1)["compared"] == 2
    assert replay(Dearer, where, "--since", when)["compared"] == 2
    assert replay(Till, where, "--since", edited_at + 1, code=1)["difference"]
    assert "no command" in replay(Dearer, where, "--since", last + 1, code=NOT_COMPARED)["problem"]


@pytest.mark.slow
def test_since_leaves_out_a_checksum_that_begins_before_it(url, monkeypatch):
    monkeypatch.setattr(_answer_exchange, "_TELL_S", 1e6)  # only the stop tells the answers
    last = run(Till, url, b"-30", b"1", b"1")

    assert replay(Picky, url, "--since", last - 1, code=NOT_COMPARED)["replayed"] == 2


@pytest.mark.slow
def test_a_raised_version_is_compared_with_the_answers_of_the_earlier_one(anywhere):
    serve, where = anywhere
    serve(Till, b"100")

    changed = replay(Raised, where, code=1)["problem"]

    assert "with 'till/1' did" in changed
    assert "raise the number" not in changed
    assert "starts only after a clean stop" in changed
    assert "has to keep the old rule" in replay(Careless, where, code=1)["problem"]
    assert replay(Keeping, where)["compared"] == 1
    assert replay(WithReset, where)["compared"] == 1
    assert "'till/1'" in replay(Unlisted, where, code=NOT_COMPARED)["problem"]


@pytest.mark.slow
def test_after_the_upgrade_an_earlier_rule_need_not_be_kept(anywhere):
    serve, where = anywhere
    old_command = serve(Till, b"100")
    last = serve(Raised, b"100", b"5")

    kept, changed = replay(Keeping, where), replay(Raised, where)

    assert (kept["compared"], kept["left_out_until"]) == (3, None)
    assert changed["compared"] == 2
    assert old_command <= changed["left_out_until"] < last - 1
    assert "are left out" in cli(*words_for(Raised, where)).stdout
    assert "'till/2'" in replay(Till, where, code=NOT_COMPARED)["problem"]
    assert "KeyError" in cli(*words_for(Forgetful, where), code=4).stderr


def test_a_continuous_backup_has_the_answers(tmp_path):
    (backup := tmp_path / "backup").mkdir()
    run(Till, tmp_path / "data", b"100", b"refuse", b"5", backup=backup)

    assert replay(Till, backup, "--branch", 1)["compared"] == 3
    assert replay(Dearer, backup, code=1)["difference"]
    assert "has no branch 2" in cli(*words_for(Till, backup), "--branch", 2, code=3).stderr


def test_code_that_cannot_load_the_newest_snapshot_fails_it_like_a_start(where):
    run(Till, where, b"100")

    assert "cannot install the snapshot" in cli(*words_for(LoadsOnlyZero, where), code=4).stderr


def test_a_scratch_path_that_looks_like_a_secret_hides_no_cause(tmp_path, monkeypatch):
    run(Till, tmp_path / "data", b"100")
    run(Raised, tmp_path / "data", b"100")
    (scratch := tmp_path / "token").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(scratch))

    assert "KeyError" in cli(*words_for(Forgetful, tmp_path / "data"), code=4).stderr


def test_commands_without_an_answer_do_not_count_but_their_rejection_is_found(where):
    run(Silent, where, b"100", b"-30", b"refuse")

    assert "returns no answers" in replay(Silent, where, code=NOT_COMPARED)["problem"]
    assert replay(SilentAndPicky, where, code=1)["difference"]


async def test_a_running_node_with_twenty_methods(tmp_path):
    async with node_of(TwentyMethods, tmp_path) as node:
        await node.propose_many([b"5", b"500"])

        found = await asyncio.to_thread(replay, Limited, tmp_path, code=1)

    assert found["difference"] == {"first": 2, "last": 2, "host": None}


def test_a_directory_without_notes_compares_nothing(tmp_path):
    run(Till, tmp_path, b"100")
    (tmp_path / ANSWERS).unlink()

    assert "is recorded" in replay(Dearer, tmp_path, code=NOT_COMPARED)["problem"]
    assert not (tmp_path / ANSWERS).exists()


def test_a_rejection_does_not_stand_for_commands_without_a_recorded_answer(tmp_path):
    run(Till, tmp_path, b"100")
    (tmp_path / ANSWERS).unlink()
    run(Till, tmp_path, b"refuse")

    assert "but rejections" in replay(Dearer, tmp_path, code=NOT_COMPARED)["problem"]


def test_the_notes_of_another_log_are_not_compared(tmp_path):
    run(Till, tmp_path / "a", b"100")
    run(Till, tmp_path / "b", b"200")
    shutil.copy(tmp_path / "a" / ANSWERS, tmp_path / "b")

    assert replay(Till, tmp_path / "b", code=NOT_COMPARED)["replayed"] == 1


def test_what_it_cannot_replay_is_refused(tmp_path):
    run(Till, data := tmp_path / "data", b"100")
    cli("backup", file := tmp_path / "a.tar", "--target", data, "--machine", f"{__name__}:Till")

    for words, code, text in [
        (words_for(Other, data), 3, "snapshot_format = 'till/1'"),
        (words_for(Counter, data), 3, "dengine-sm plan"),
        (words_for(Till, file), 3, "no recorded answers"),
        (words_for(Till, tmp_path / "typo"), 3, "typo"),
        (("verify", "--target", data, "--replay"), 2, "--machine"),
        (("verify", "--target", data, "--since", "1"), 2, "--replay"),
        ((*words_for(Till, data), "--branch", "1"), 2, "--branch"),
    ]:
        assert text in cli(*words, code=code).stderr
