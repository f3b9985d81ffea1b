"""A node without `[history]` keeps the retention that its data was last given."""

import asyncio
import os
import shutil
import time
from pathlib import Path

import pytest
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, watched
from support.cli import cli, cli_async
from support.departures import prompt_departures as prompt_departures
from support.polling import until_async
from support.urls import Counter
from support.urls import url as url

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm._connect.target import resolve
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection
from dengine_sm.errors import DEngineError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.node._backup.reader import last_settings, retention_of
from dengine_sm.node._backup.targets import open_target
from dengine_sm.node._internal import core_of
from dengine_sm.snapshots._store import METADATA

MONTH = HistorySection(max_age_s="30d")
ENDED = HistorySection(max_age_s=0)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def take_snapshots(node, command=b"1"):
    """Take three snapshots; return the first log index that is left."""
    for _ in range(3):
        await node.propose(command)
        await node.take_snapshot()
    return node.status().first_index


async def live(machine=None, **sections):
    async with quick_node(machine or watched(), Path("data"), **sections) as node:
        return await take_snapshots(node)


async def store_keys(data_dir, **sections):
    config = NodeConfig(NodeSection(data_dir=Path(data_dir)), **sections)
    async with NodeBuilder(config).build() as node:
        return await take_snapshots(node, encode_command(Put(b"price", b"10")))


async def test_a_directory_keeps_its_retention_until_it_is_ended():
    assert await live(history=MONTH) == 1
    assert await live() == 1
    assert await live(history=ENDED) > 1
    assert StoredRetention(Path("data")).read() == HistorySection()


async def test_the_defaults_that_config_show_writes_end_no_retention():
    await live(history=MONTH)

    assert await live(history=HistorySection(max_age_s=0, max_bytes=0)) == 1


async def test_a_start_that_fails_does_not_lower_the_retention():
    await live(watched(2), history=MONTH)

    with pytest.raises(DEngineError):
        await live(watched(1), history=ENDED)

    assert StoredRetention(Path("data")).read() == MONTH


@pytest.mark.usefixtures("virtual_time")
async def test_a_shared_log_keeps_its_retention_for_hosts_without_one(host):
    async def published(node):
        await take_snapshots(node)
        return len(await core_of(node).log._manifest.published())

    first = await host("a", watched(), history=MONTH)
    await take_snapshots(first)
    await first.stop()

    second = await host("b", watched())
    assert await published(second) >= 6
    await second.stop()

    third = await host("c", watched(), history=ENDED)
    assert await published(third) == 2

    # The directory of the first host still has the month, which must not come back.
    again = await host("a", watched())
    await until_async(lambda: core_of(again).snapshotter.purger.retention() == HistorySection())


@pytest.mark.slow
def test_connect_and_a_node_share_one_retention():
    async def retention_of_a_node(**sections):
        config = NodeConfig(NodeSection(data_dir=Path("data")), **sections)
        async with NodeBuilder(config).state_machine(Counter).build() as node:
            return core_of(node).snapshotter.purger.retention()

    with connect(Counter, "data/", history=MONTH) as counter, counter.serve():
        counter.execute(Counter.add)
    assert asyncio.run(retention_of_a_node()) == MONTH

    week = HistorySection(max_age_s="7d")
    asyncio.run(retention_of_a_node(history=week))
    assert resolve("data/").stored_history() == week


@pytest.mark.slow
@pytest.mark.parametrize("source", ["backup/", "data/"])
async def test_a_restored_directory_keeps_the_retention(source):
    Path("backup").mkdir()
    await store_keys("data", history=MONTH, backup=BackupSection("backup"))

    await cli_async("restore", source, "--target", "new/")

    assert StoredRetention(Path("new")).read() == MONTH


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
@pytest.mark.parametrize("source", ["a node", "a directory", "a continuous backup", "a URL"])
async def test_a_backup_file_has_the_retention(source, url):
    Path("backup").mkdir()
    if source == "a URL":
        await store_keys("host", history=MONTH, log=LogSection(url=url))
    else:
        await store_keys("data", history=MONTH, backup=BackupSection("backup"))

    if source == "a node":
        async with NodeBuilder(NodeConfig(NodeSection(data_dir=Path("data")))).build() as node:
            Path("monday.tar").write_bytes(b"".join([piece async for piece in node.backup()]))
    else:
        target = {"a directory": "data/", "a continuous backup": "backup/", "a URL": url}[source]
        await cli_async("backup", "monday.tar", "--target", target)
    await cli_async("restore", "monday.tar", "--target", "new/")

    assert StoredRetention(Path("new")).read() == MONTH


@pytest.mark.slow
async def test_a_configuration_replaces_the_retention_of_a_backup_file():
    await store_keys("data", history=MONTH)
    await cli_async("backup", "monday.tar", "--target", "data/")
    await cli_async("restore", "monday.tar", "--until", 3, "--target", "new/")
    assert StoredRetention(Path("new")).read() == MONTH

    await store_keys("new", history=ENDED)

    assert StoredRetention(Path("new")).read() == HistorySection()


@pytest.mark.slow
async def test_a_directory_without_a_retention_keeps_that_of_the_backup_that_it_takes_over():
    Path("backup").mkdir()
    await store_keys("data", history=MONTH, backup=BackupSection("backup"))
    await cli_async("restore", "backup/", "--take-over", "--target", "new/")
    shutil.rmtree("new/.connect")  # as after a restore by 0.14.0

    await store_keys("new", backup=BackupSection("backup"))

    assert retention_of(last_settings(open_target("backup"))) == MONTH
    await cli_async("restore", "backup/", "--until", 1, "--target", "first/")


@pytest.mark.slow
async def test_a_purge_leaves_the_retention_as_it_is():
    Path("backup").mkdir()
    await store_keys("data", history=MONTH, backup=BackupSection("backup"))

    await cli_async("purge", "--target", "data/", "--yes")

    assert StoredRetention(Path("data")).read() == MONTH
    assert retention_of(last_settings(open_target("backup"))) == MONTH


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_a_move_to_a_directory_takes_the_retention_along(url):
    asyncio.run(store_keys("host", history=MONTH, log=LogSection(url=url)))

    cli("move", url, "--target", "data/")

    assert asyncio.run(store_keys("data")) == 1


async def test_a_damaged_oldest_snapshot_does_not_replace_its_predecessor(caplog):
    def age(snapshot, days):
        os.utime(snapshot, (time.time() - days * 86_400,) * 2)

    async with quick_node(watched(), Path("data"), history=MONTH) as node:
        await take_snapshots(node)
        await take_snapshots(node)
        expired, sound, damaged, *_ = sorted(Path("data/snapshots").iterdir())
        max(damaged.iterdir(), key=lambda file: file.name != METADATA).write_bytes(b"damaged")
        for snapshot, days in (expired, 33), (sound, 32), (damaged, 31):
            age(snapshot, days)

        first_index = await take_snapshots(node)

    assert (expired.exists(), sound.exists()) == (False, True)
    assert first_index == int(sound.name.partition("-")[2]) + 1
    assert "this snapshot is not used" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
@pytest.mark.parametrize("command", ["move data/", "cluster seed data/", "cluster seed monday.tar"])
def test_a_new_shared_log_gets_the_retention_of_its_source(url, command):
    async def retention_of_a_host(name, **sections):
        config = NodeConfig(NodeSection(data_dir=Path(name)), log=LogSection(url=url), **sections)
        async with NodeBuilder(config).build() as node:
            await take_snapshots(node, encode_command(Put(b"price", b"20")))
            return StoredRetention(Path(name)).read()

    asyncio.run(store_keys("data", history=MONTH))
    cli("backup", "monday.tar", "--target", "data/")

    cli(*command.split(), "--target", url)

    assert asyncio.run(retention_of_a_host("first")) == MONTH
    assert asyncio.run(retention_of_a_host("second")) == MONTH
    asyncio.run(retention_of_a_host("third", history=ENDED))
    assert asyncio.run(retention_of_a_host("first")) == HistorySection()
