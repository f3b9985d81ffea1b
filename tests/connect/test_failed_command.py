"""What a process logs when `apply` raises, and that the remedy in it works."""

import logging
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from connect.test_urls import url as url
from support.cli import cli
from support.sums import Brittle
from support.wallets import node_of, wallet

from dengine_sm import ClientError, DEngineError, ProposalOutcomeUnknown, connect


def stop_with(command, where, earlier=1, **options):
    with connect(Brittle, where, **options) as connection:
        for _ in range(earlier):
            connection.execute(b"add 1")
        with pytest.raises(ClientError):
            connection.execute(command)


def assert_one_short_report(text):
    assert len(text.splitlines()) <= 30
    assert len(text) < 6000
    assert text.count("fix the code") == text.count("Traceback") == text.count("ERROR") == 1
    assert "hunter2" not in text


@pytest.mark.parametrize("kind", ["deep", "chained", "group", "wordy", "secret", "storage"])
def test_all_starts_of_a_process_log_one_short_report(tmp_path, caplog, kind):
    caplog.set_level(logging.WARNING if kind == "storage" else logging.INFO, "dengine_sm")

    stop_with(f"{kind} password=hunter2".encode(), tmp_path)
    with pytest.raises(DEngineError), connect(Brittle, tmp_path):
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
    with connect(Brittle, where, **options) as connection:
        assert int(connection.execute(b"add 10")) == earlier + 10


@pytest.mark.slow
@pytest.mark.parametrize("format", ["text", pytest.param("json", marks=pytest.mark.exhaustive)])
def test_the_server_ends_with_one_short_report(tmp_path, format):
    stop_with(b"wordy", tmp_path)
    words = f"run --machine support.sums:Brittle --listen 127.0.0.1:0 --log-format {format}"
    command = [sys.executable, "-m", "dengine_sm.cli", *words.split(), "--target", tmp_path]

    ended = subprocess.run(
        command,
        cwd=Path(__file__).parents[1],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert ended.returncode == 4
    assert_one_short_report(ended.stderr.replace('"error"', "ERROR"))
