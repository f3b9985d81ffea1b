"""Commands that read a stopped directory leave out the keys that have expired since the stop."""

import asyncio
import json
import time

import pytest
from support.cli import cli, cli_json
from support.nodes import node_on

from dengine_sm import ManualClock
from dengine_sm.kv import GrantLease, Put, encode_command

HOUR_MS = 3_600_000


@pytest.fixture
def data(tmp_path):
    """Return a directory whose node has stopped two hours ago."""

    async def fill():
        clock = ManualClock(time.time_ns() // 10**6 - 2 * HOUR_MS)
        async with node_on(tmp_path / "data", clock=clock) as node:
            for command in (
                Put(b"brief", b"1", HOUR_MS),
                Put(b"long", b"1", 24 * HOUR_MS),
                GrantLease(HOUR_MS, 7),
                Put(b"leased", b"1", lease=7),
            ):
                await node.propose(encode_command(command))

    asyncio.run(fill())
    return tmp_path / "data"


def dumped(*words):
    return [json.loads(line)["key"] for line in cli("dump", *words).stdout.splitlines()]


def test_an_expired_key_is_absent(data):
    cli("get", "brief", "--target", data, code=1)

    entries = cli_json("scan", "--target", data)
    assert [entry["key"] for entry in entries] == ["leased", "long"]
    assert dumped("--target", data) == ["leased", "long"]


def test_exact_copies_keep_it(data, tmp_path):
    cli("backup", tmp_path / "backup.tar", "--target", data)

    assert cli("get", "brief", "--target", tmp_path / "backup.tar").stdout == "1\n"
    assert dumped("--target", tmp_path / "backup.tar") == ["brief", "leased", "long"]

    [status] = cli_json("status", "--target", data)
    assert dumped("--target", data, "--at", status["commit_index"]) == ["brief", "leased", "long"]


@pytest.mark.parametrize("options", [[], ["--bump-revision", 0]], ids=["raised", "exact"])
def test_the_time_before_the_backup_counts_after_a_restore(data, tmp_path, options):
    cli("backup", tmp_path / "backup.tar", "--target", data)
    cli("restore", tmp_path / "backup.tar", "--target", tmp_path / "restored", *options)

    entries = cli_json("scan", "--target", tmp_path / "restored")
    assert [entry["key"] for entry in entries] == ["leased", "long"]
