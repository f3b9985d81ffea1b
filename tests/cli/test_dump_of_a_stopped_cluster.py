"""The dump of a shared log on which no node runs counts the downtime, as a start would."""

import asyncio
import json
import time
import uuid

import pytest
from support.cli import cli
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import GrantLease, Put, encode_command

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def dumped(*words):
    lines = map(json.loads, cli("dump", *words).stdout.splitlines())
    return {line["key"]: line["ttl_ms"] for line in lines}


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"


@pytest.fixture(autouse=True)
def _two_hours_later(monkeypatch):
    """Advance the wall clock of `dump` alone."""

    class Later:
        @staticmethod
        def time_ns():
            return time.time_ns() + 2 * HOUR_MS * 10**6

    monkeypatch.setattr("dengine_sm.cli._load.time", Later)


async def test_the_time_since_the_last_entry_counts_once_no_node_runs(url, tmp_path):
    config = NodeConfig(NodeSection(data_dir=tmp_path), log=LogSection(url=url))
    async with NodeBuilder(config).build() as node:
        await node.propose(encode_command(Put(b"brief", b"1", HOUR_MS)))
        await node.propose(encode_command(Put(b"long", b"1", 24 * HOUR_MS)))
        await node.propose(encode_command(GrantLease(HOUR_MS, 7)))
        last = await node.propose(encode_command(Put(b"leased", b"1", lease=7)))

        # A node counts as live by its heartbeat, which may be late, and outlasts it by seconds.
        await asyncio.to_thread(until, lambda: "brief" in dumped("--target", url), interval_s=0.5)

    await asyncio.to_thread(until, lambda: "brief" not in dumped("--target", url), interval_s=0.5)
    stopped = await asyncio.to_thread(dumped, "--target", url)
    as_stored = await asyncio.to_thread(dumped, "--target", url, "--at", last.index)

    assert [*as_stored] == ["brief", "leased", "long"]
    assert [*stopped] == ["leased", "long"]
    assert 21 * HOUR_MS < stopped["long"] <= 22 * HOUR_MS
