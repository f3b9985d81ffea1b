"""Every way back to an earlier state of a key-value store raises its revision."""

import asyncio
import json
import shutil
import time
from pathlib import Path

import attrs
import pytest
from node.backup.takeovers import node_on as instance_on
from support.cli import cli_async
from support.nodes import node_on
from support.urls import url  # noqa: F401 - a fixture

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._tools import move
from dengine_sm._tools.history import wire
from dengine_sm._tools.history.etcd_import import state_in
from dengine_sm._tools.history.replay import keys_at
from dengine_sm._tools.history.source import OLDEST, InBackup, InDirectory, range_of
from dengine_sm._tools.restore import with_raised_revision
from dengine_sm.config import BackupSection, LogSection, NodeSection
from dengine_sm.contract import LogId
from dengine_sm.errors import RevisionError
from dengine_sm.kv import Put, Range, encode_command
from dengine_sm.log._revision_entry import Rise
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.ranges import KnownRanges
from dengine_sm.node._internal import core_of
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._snapshot_file import read_rows


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()


def clock_us():
    return time.time_ns() // 1000


def backed_up(data):
    config = NodeConfig(NodeSection(data_dir=Path(data)), backup=BackupSection("backup"))
    return NodeBuilder(config).build()


async def put(node, value):
    """Put the key `k`, and return the revision."""
    result = await node.propose(encode_command(Put(b"k", value)))
    return int.from_bytes(result.value, "big")


async def next_revision(data):
    async with node_on(Path(data)) as node:
        return await put(node, b"later")


async def fill():
    """Leave two puts in `data`, its continuous backup and `monday.tar`; return their indexes."""
    async with backed_up("data") as node:
        results = await node.propose_many([encode_command(Put(b"k", one)) for one in (b"1", b"2")])
        Path("monday.tar").write_bytes(b"".join([piece async for piece in node.backup()]))
    return [result.index for result in results]


async def value_at(data, index):
    dump = await cli_async("dump", "--target", data, "--at", index)
    return json.loads(dump.stdout)["value"]


async def calls_in(data, *options):
    history = await cli_async("history", "--target", data, "--json", *options)
    return [json.loads(line)["calls"][0]["name"] for line in history.stdout.splitlines()]


@pytest.mark.parametrize("source", ["monday.tar", "data", "backup"])
async def test_each_restore_goes_above_all_earlier_revisions(source):
    await fill()
    handed_out = clock_us()

    for data in "first", "second":
        await cli_async("restore", source, "--target", data)
        revision = await next_revision(data)

        assert handed_out < revision <= clock_us()
        handed_out = revision


async def test_keys_keep_their_revisions_and_old_watches_end():
    await fill()
    await cli_async("restore", "monday.tar", "--target", "new")

    async with node_on(Path("new")) as node:
        [entry] = (await node.range(Range(b"k"))).entries
        assert (entry.value, entry.mod_revision) == (b"2", 3)
        with pytest.raises(RevisionError, match="compacted"):
            await anext(node.events(50))  # a revision that only the lost store has had

        revision = await put(node, b"3")
        await node.take_snapshot()

    async with node_on(Path("new"), "journal") as node:
        _, events = await anext(node.events(revision - 1))
        assert [(event.revision, event.previous.value) for event in events] == [(revision, b"2")]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["monday.tar", "data", "backup"])
@pytest.mark.parametrize("amount", [0, 1000])
async def test_a_given_amount_is_added(source, amount):
    await fill()

    await cli_async("restore", source, "--target", "new", "--bump-revision", amount)

    assert await next_revision("new") == 4 + amount


def test_a_revision_rises_even_if_the_clock_is_behind_it():
    assert Rise(1, least=1000).above(5000) == 5001


async def test_the_history_reaches_across_a_restore_and_into_the_next():
    first, second = await fill()
    await cli_async("restore", "backup", "--target", "new", "--take-over", "--since", first)
    async with backed_up("new") as node:
        revision = await put(node, b"3")

    await cli_async("restore", "backup", "--target", "copy", "--bump-revision", 0)

    for data in "new", "backup", "copy":
        assert await calls_in(data, "--since", second + 1) == ["restore", "put"]
    assert await value_at("backup", first) == "1"
    assert await value_at("new", second) == "2"
    assert await next_revision("copy") == revision + 1


async def test_a_restore_keeps_the_whole_history_of_a_continuous_backup():
    async with backed_up("data") as node:
        first = (await node.propose(encode_command(Put(b"k", b"1")))).index
        await put(node, b"2")

    await cli_async("restore", "backup", "--target", "new")

    assert await calls_in("new") == ["put", "put", "restore"]
    assert await value_at("new", first) == "1"


async def test_the_same_bytes_from_a_client_are_rejected():
    async with node_on(Path("data")) as node:
        revision = await put(node, b"1")
        [entry] = Rise(1000).entry_after(LogId.ZERO, (0, 0))

        assert not (await node.propose(entry.data)).succeeded
        assert await put(node, b"2") == revision + 1


@pytest.mark.parametrize("source", ["log", "state"])
async def test_a_recovery_raises_the_revision(source):
    async with node_on(Path("data"), "sqlite") as node:
        await put(node, b"1")
    before_us = clock_us()

    await cli_async("recover", "--target", "data", "--from", source)

    assert await next_revision("data") > before_us


async def test_a_recovery_can_be_exact():
    async with node_on(Path("data")) as node:
        await put(node, b"1")
    exact = "recover", "--target", "data", "--bump-revision", 0

    assert "expected --from" in (await cli_async(*exact, code=2)).stderr
    await cli_async(*exact, "--from", "log")

    assert await next_revision("data") == 3


async def test_a_seed_has_the_state_that_the_entry_gives(tmp_path):
    await fill()
    await cli_async("restore", "monday.tar", "--target", "new", "--bump-revision", 7)

    def states():
        replayed = keys_at(range_of(InDirectory(Path("new")), None, None), tmp_path)
        original = range_of(InBackup(Path("monday.tar"), tmp_path), None, None).snapshot
        return replayed, with_raised_revision(original, Rise(7), tmp_path / "seed")

    replayed, seeded = await asyncio.to_thread(states)

    assert state_in(seeded.directory) == attrs.evolve(
        state_in(replayed.directory), term=seeded.metadata.last_included.term
    )
    assert other_rows(seeded) == other_rows(replayed)


def other_rows(snapshot):
    rows = (row for block in read_rows(snapshot.directory) for row in zip(*block, strict=True))
    return [row for row in rows if row[0] != STATE]


@pytest.mark.slow
async def test_a_shared_log_is_raised_by_a_seed_and_a_restore_but_not_by_a_move(url, monkeypatch):  # noqa: F811 - the fixture
    monkeypatch.setattr(move.OnServers, "nodes", lambda _: [])
    await fill()
    before_us = clock_us()

    await cli_async("cluster", "seed", "monday.tar", "--target", url)
    async with NodeBuilder(NodeConfig(log=LogSection(url=url))).build() as node:
        seeded = await put(node, b"3")
    before_restore_us = clock_us()
    await cli_async("restore", url, "--target", "restored")
    await cli_async("move", url, "--target", "moved")

    assert seeded > before_us
    assert await next_revision("restored") > before_restore_us
    assert await next_revision("moved") == seeded + 1


async def test_a_takeover_after_a_clean_stop_keeps_the_revision():
    async with instance_on("first", "file") as node:
        revision = await put(node, b"1")

    async with instance_on("second", "file") as node:
        assert await put(node, b"2") == revision + 1


@pytest.mark.slow
@pytest.mark.parametrize("has_shipped", [True, False])
async def test_a_takeover_without_a_handover_raises_the_revision(has_shipped, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._backup.takeover.handover_s", lambda _: 0)
    async with instance_on("first", "file") as node:
        await put(node, b"1")

    async with instance_on("second", "file") as node:
        if has_shipped:
            await put(node, b"2")
        await core_of(node).shipper.flush()
        shutil.copytree("backup", "left-by-a-kill")
    shutil.rmtree("backup")
    Path("left-by-a-kill").rename("backup")
    before_us = clock_us()

    async with instance_on("third", "file") as node:
        revision = await put(node, b"3")
    async with instance_on("fourth", "file") as node:
        assert await put(node, b"4") == revision + 1

    assert revision > before_us


def test_a_merged_range_keeps_its_format():
    target = DirectoryTarget(Path("backup"))
    content = layout.encode_range([Rise(1).entry_after(LogId.ZERO, (0, 0))])

    KnownRanges().create(target, 1, layout.Range(1, 1), content)

    assert target.read(layout.range_name(1, 1, 1)).startswith(b"backup/3\n")


@pytest.mark.slow
async def test_the_entry_is_in_a_history_that_a_node_sends(tmp_path):
    await fill()
    await cli_async("restore", "monday.tar", "--target", "new")
    log_range = range_of(InDirectory(Path("new"), is_copied=True), OLDEST, None)
    Path("sent").write_bytes(b"".join(wire.pieces_of(log_range)))

    with open("sent", "rb") as file:
        [block] = wire.range_in(file, tmp_path).blocks()

    assert [block] == [*log_range.blocks()]
