"""The production checklist of a custom state machine works on PostgreSQL."""

import importlib
import os
import re
import shlex
import sys
import uuid
from pathlib import Path

import pytest
from support.cli import cli
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import connect

PAGE = (Path(__file__).parents[2] / "docs/plugins/write-a-state-machine.md").read_text()
CHECKLIST = PAGE.partition("## Go to production")[2].partition("\n## ")[0]


@pytest.fixture
def wallet_class(tmp_path, monkeypatch, postgres_dsn):  # noqa: F811 - the fixture
    (tmp_path / "wallet.py").write_text(re.findall(r"```python\n(.*?)```", PAGE, re.S)[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "wallet", raising=False)
    for name in ("DATABASE_URL", "REHEARSAL_URL"):
        monkeypatch.setenv(name, f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}")
    yield importlib.import_module("wallet").Wallet
    sys.modules.pop("wallet", None)


@pytest.mark.slow
def test_the_service_starts_and_every_command_works(wallet_class, monkeypatch):
    monkeypatch.setenv("FIRST_START", "1")
    names = {"os": os, "connect": connect, "Wallet": wallet_class}
    exec(re.findall(r"```py\n(.*?)```", CHECKLIST, re.S)[0], names)
    for amount in (b"1", b"20", b"300"):
        names["wallet"].execute(amount)
    names["wallet"].close()

    lines = re.findall(r"^ +dengine-sm (.*)", CHECKLIST, re.M)
    printed = {line.split()[0]: cli(*shlex.split(line)).stdout for line in lines}

    assert (printed["query"].strip(), printed["call"].strip()) == ("321", "326")
    amounts = re.findall(r"^ *(\d+) .* (\d+)$", printed["history"], re.M)
    assert [amount for _, amount in amounts] == ["1", "20", "300"]
    earlier = sum(int(amount) for index, amount in amounts if int(index) <= 4)
    for copy, total in ((os.environ["REHEARSAL_URL"], 321), ("before/", earlier)):
        with connect(wallet_class, copy, create=False) as wallet, wallet.serve():
            assert int(wallet.query(b"total")) == total
