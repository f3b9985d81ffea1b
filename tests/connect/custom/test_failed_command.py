"""What a process logs when `apply` raises, and that the remedy in it works."""

import logging
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.cli import cli, cli_async
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.sums import Brittle
from support.tills import Mistyped, Till
from support.urls import url as url
from support.wallets import node_of, wallet

from dengine_sm import ClientError, DEngineError, ProposalOutcomeUnknown, connect
from dengine_sm.cli._systemd_and_logging import _TextFormatter
from dengine_sm.node._commands import remedy as _remedy


def stop_with(command, where, earlier=1, **options):
    with connect(Brittle, where, **options).serve() as connection:
        for _ in range(earlier):
            connection.execute(b"add 1")
        with pytest.raises(ClientError):
            connection.execute(command)


def assert_one_short_report(text):
    assert len(text.splitlines()) <= 30
    assert len(text) < 6000
    assert text.count("fix the code") == text.count("Traceback") == text.count("ERROR") == 1
    assert "hunter2" not in text


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["deep", "chained", "group", "wordy", "secret", "storage"])
def test_all_starts_of_a_process_log_one_short_report(tmp_path, caplog, kind):
    caplog.set_level(logging.WARNING if kind == "storage" else logging.INFO, "dengine_sm")

    stop_with(f"{kind} password=hunter2".encode(), tmp_path)
    with pytest.raises(DEngineError), connect(Brittle, tmp_path).serve():
        pass

    assert_one_short_report(caplog.text)
    assert "--since 2 --until 2" in caplog.text
    assert f"# {kind}\n" in caplog.text


async def test_twenty_methods_are_reported_once_also_if_the_entry_is_unknown(tmp_path, caplog):
    def store(self, state):
        self.state, self.shares = state, [1 / amount for amount, _ in state[2]]

    async with node_of(wallet(1, store=store), tmp_path) as node:
        await node.propose(b"1")
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose_many([b"2", b"0"])
    with pytest.raises(ZeroDivisionError):
        await node.start()

    assert_one_short_report(caplog.text)
    assert "--since 2 --until 3" in caplog.text


async def test_another_failure_in_the_same_directory_is_reported_too(tmp_path, caplog):
    async with node_of(wallet(1), tmp_path) as node:
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose(b"x")
    with pytest.raises(KeyError):
        await node_of(wallet(1, accepts=lambda *_: {}[0]), tmp_path).start()

    assert re.findall(r"has raised (\w+)", caplog.text) == ["ValueError", "KeyError"]


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [2, pytest.param(0, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("kind", ["directory", "backup", "url"])
def test_the_remedy_works_as_printed(tmp_path, url, monkeypatch, caplog, kind, earlier):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "backup").mkdir()
    where = url if kind == "url" else tmp_path / "Ann's data"
    options = {"backup": tmp_path / "backup"} if kind == "backup" else {}
    variables = {"URL": url, "NEW_URL": url + "2"}
    stop_with(b"wordy", where, earlier, **options)
    assert_one_short_report(caplog.text)

    commands = re.findall("`dengine-sm (.*?)`", caplog.text)
    shown, *_ = [cli(*shlex.split(one), env=variables).stdout for one in commands]
    if kind == "url":
        where = variables["NEW_URL"]
    else:
        where.rename("aside")
        Path("restored").rename(where)

    assert ("wordy" in shown, "add 1" in shown) == (True, False)
    with connect(Brittle, where, **options).serve() as connection:
        assert int(connection.execute(b"add 10")) == earlier + 10


@pytest.fixture(params=["directory", pytest.param("url", marks=pytest.mark.slow)])
def where(request, tmp_path, prompt_departures):  # noqa: F811 - the fixture
    return request.getfixturevalue("url") if request.param == "url" else tmp_path / "data"


def printed_lines(text):
    return re.findall(r"(?m)^ +(?:from dengine_sm|if \(self.entry|raise Rejected).*\n", text)


def test_the_printed_lines_reject_only_that_entry(where, caplog):
    with connect(Till, where) as till, till.serve():
        assert [till.execute(one) for one in (b"100", b"-30")] == [b"99", b"68"]
        with pytest.raises(ClientError):
            till.execute(b"ten")
    assert_one_short_report(caplog.text)
    assert caplog.text.index("applies the command") < caplog.text.index("general check")
    [report] = [record for record in caplog.records if record.levelno == logging.ERROR]
    lines = printed_lines(caplog.text)
    assert printed_lines(_TextFormatter().format(report)) == lines  # the log of `dengine-sm run`
    source = (
        "class Till(Till):\n"
        "    def apply(self, command):\n"
        f"{''.join(lines)}"
        "        return super().apply(command)"
    )
    exec(source, names := {"Till": Till, "__name__": __name__})
    caplog.clear()

    with connect(names["Till"], where) as till, till.serve():
        assert (till.execute(b"1"), "dengine_sm_diverged 0" in till.metrics()) == (b"68", True)
        with pytest.raises(ClientError):
            till.execute(b"ten")


def test_no_lines_are_printed_for_a_command_that_was_answered(where, tmp_path, monkeypatch, caplog):
    with connect(Till, where) as till, till.serve():
        till.execute(b"101")
        till.execute(b"5")
    if isinstance(where, Path):
        shutil.rmtree(where / "snapshots")
        (where / "STATE").unlink()
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "new container"))
    monkeypatch.setenv("DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL", "100")  # to skip the snapshot

    def load(self, path):
        assert path.read_text() == "0", "only the empty state loads, so the log is replayed"

    with pytest.raises(DEngineError):
        connect(type("Till", (Mistyped,), {"load": load}), where).serve()

    assert ("answered this command before" in caplog.text, printed_lines(caplog.text)) == (True, [])


async def test_no_lines_are_printed_for_a_command_from_before_a_restore(tmp_path, caplog):
    async with node_of(Till, tmp_path / "data") as node:
        await node.propose_many([b"101", b"5"])
        await cli_async("restore", tmp_path / "data", "--until", 2, "--target", tmp_path / "copy")

    for _ in range(2):
        _remedy._REPORTED.clear()  # as in a new process
        with pytest.raises(AttributeError):
            await node_of(Mistyped, tmp_path / "copy").start()
    assert (caplog.text.count("general check"), printed_lines(caplog.text)) == (2, [])

    async with node_of(Till, tmp_path / "copy") as node:
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose(b"ten")
    _remedy._REPORTED.clear()
    with pytest.raises(ValueError, match="ten"):
        await node.start()
    assert len(printed_lines(caplog.text)) == 2 * 3


class PlainTill:
    snapshot_format, total, fee = "till/1", 0, 1
    apply, query, save, load = Till.apply, Till.query, Till.save, Till.load


class WithOwnEntry(Till):
    entry = "a name of its own"


@pytest.mark.parametrize("machine", [PlainTill, WithOwnEntry, wallet(1)])
async def test_no_lines_are_printed_for_a_class_without_entry(tmp_path, caplog, machine):
    async with node_of(machine, tmp_path) as node:
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose(b"ten")

    assert ("general check" in caplog.text, "self.entry" in caplog.text) == (True, False)


async def test_the_lines_name_the_entry_that_raised_not_one_that_apply_holds(tmp_path, caplog):
    class Holding(Till):
        def apply(self, command):
            earlier, self._held = getattr(self, "_held", None), self.entry
            return b"%d" % int(command) + bytes(earlier is None)

    async with node_of(Holding, tmp_path) as node:
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose_many([b"1", b"ten", b"2"])

    assert "== (2, " in printed_lines(caplog.text)[1]
    assert "--since 2 --until 2" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("format", ["text", pytest.param("json", marks=pytest.mark.exhaustive)])
def test_the_server_ends_with_one_short_report(tmp_path, format):
    stop_with(b"wordy", tmp_path)
    words = f"run --machine support.sums:Brittle --listen 127.0.0.1:0 --log-format {format}"
    command = [sys.executable, "-m", "dengine_sm.cli", *words.split(), "--target", tmp_path]

    ended = subprocess.run(
        command,
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert ended.returncode == 4
    assert_one_short_report(ended.stderr.replace('"error"', "ERROR"))
