"""The manual's commands explain the guide's lock, and the benchmark of those commands runs."""

import importlib
import re
import shlex
import sys
from pathlib import Path

import pytest
from support.cli import cli
from support.polling import until

from dengine_sm import connect

ROOT = Path(__file__).parents[2]


def block_with(page, text):
    blocks = re.findall(r"^```\w+\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.S | re.M)
    return next(block for block in blocks if text in block)


def test_the_commands_show_why_the_lock_is_free(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("lock.py").write_text(block_with("plugins/write-a-state-machine.md", "class Lock("))
    try:
        with connect(importlib.import_module("lock").Lock, "data/") as lock, lock.serve():
            lock.execute_many([b'{"ttl_ms": 50}', b"{}"], return_exceptions=True)
            until(lambda: lock.query(b"state") == b"free")

        lines = block_with("operate/when-something-fails.md", "history --replay").splitlines()
        steps, changes, earlier = (cli(*shlex.split(line, comments=True)[1:]) for line in lines)
    finally:
        sys.modules.pop("lock", None)

    assert re.search(r"(?s)50.*REJECTED.*malformed.*\(on_deadline\)", steps.stdout)
    assert re.findall(r"\w+ => \w+", changes.stdout) == ["free => held", "held => free"]
    assert earlier.stdout == "held"


@pytest.mark.slow
def test_the_benchmark_prints_a_row_for_each_command_line(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(ROOT)

    importlib.import_module("benchmarks.past").run(tmp_path, count=20, rounds=1)

    assert capsys.readouterr().out.count("Ratio to `verify --replay`: ") == 5
