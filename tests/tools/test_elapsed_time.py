"""`elapsed_ms` goes on where it was, whenever a custom machine's state meets a new log."""

import shutil
import time
from pathlib import Path

import pytest
from cli.log_urls import no_wait as no_wait
from support.cli import cli_async
from support.departures import prompt_departures as prompt_departures
from support.uptimes import (
    HOUR_MS,
    FourMethods,
    ManualClock,
    TwentyMethods,
    elapsed_on,
    first_elapsed,
    node_of,
    run_for_an_hour,
)
from support.urls import url as url
from support.variants import spread
from support.wallets import crash

from dengine_sm import NodeConfig
from dengine_sm._tools import recover
from dengine_sm.config import BackupSection, NodeSection
from dengine_sm.log._embedded import segment_paths
from dengine_sm.server import NodeServer
from dengine_sm.snapshots import send_files

pytestmark = pytest.mark.usefixtures("prompt_departures", "no_wait")
both = pytest.mark.parametrize("machine", [FourMethods, TwentyMethods])


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def code_of(machine):
    return "--machine", f"support.uptimes:{machine.__name__}"


def continuous(**options):
    Path("backup").mkdir(exist_ok=True)
    return BackupSection("backup", **options)


async def restored_elapsed(machine, source, *flags):
    await cli_async("restore", source, "--target", "restored/", *flags)
    return await first_elapsed(machine, "restored")


async def recover_data(machine, *, from_state):
    config = NodeConfig(NodeSection(data_dir=Path("data")))
    await recover.go_on(config, machine, from_state=from_state)


# Backup files


@pytest.mark.parametrize(
    ("machine", "file"), [(FourMethods, "monday.tar"), (TwentyMethods, "monday.tar.gz")]
)
async def test_a_backup_of_a_stopped_directory_has_the_time(machine, file):
    await run_for_an_hour(machine, "data")

    await cli_async("backup", file, "--target", "data/", *code_of(machine))

    assert await restored_elapsed(machine, file) == HOUR_MS


@pytest.mark.slow
async def test_a_node_that_has_replayed_nothing_sends_the_time_of_the_last_entry():
    await run_for_an_hour(FourMethods, "data")
    clock = ManualClock()

    async with (
        node_of(FourMethods, "data", clock) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
    ):
        clock.advance(60)
        await cli_async("backup", "monday.tar", "--target", server.address)

    assert await restored_elapsed(FourMethods, "monday.tar") == HOUR_MS


@pytest.mark.slow
async def test_a_restored_directory_passes_the_time_on_before_its_first_entry():
    await run_for_an_hour(FourMethods, "data")
    await cli_async("backup", "first.tar", "--target", "data/", *code_of(FourMethods))
    await cli_async("restore", "first.tar", "--target", "first/")
    await cli_async("restore", "first/", "--target", "second/")
    await cli_async("backup", "second.tar", "--target", "second/", *code_of(FourMethods))
    await cli_async("restore", "second.tar", "--target", "third/")

    async with node_of(FourMethods, "third") as node:
        await crash(node)

    assert await first_elapsed(FourMethods, "third") == HOUR_MS


async def test_a_backup_without_a_header_begins_at_zero():
    await run_for_an_hour(FourMethods, "data")
    [snapshot] = Path("data/snapshots").iterdir()
    Path("old.tar").write_bytes(b"".join(send_files(snapshot)))

    assert await restored_elapsed(FourMethods, "old.tar") == 0


# Histories


@pytest.mark.parametrize("source", ["data/", "backup"])
async def test_a_restore_until_a_snapshot_has_the_time_of_that_snapshot(source):
    index = await run_for_an_hour(TwentyMethods, "data", backup=continuous())
    await run_for_an_hour(TwentyMethods, "data", backup=continuous())
    flags = ["--until", index, *(["--since", index] if source == "backup" else [])]

    assert await restored_elapsed(TwentyMethods, source, *flags) == HOUR_MS


@pytest.mark.slow
@both
async def test_instances_that_take_a_backup_over_go_on_with_its_time(machine):
    backup = continuous(auto_restore=True)
    await run_for_an_hour(machine, "first", backup=backup)

    async with node_of(machine, "idle", backup=backup):
        pass

    assert await first_elapsed(machine, "third", backup=backup) == HOUR_MS


# Shared logs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "way"),
    spread([FourMethods, TwentyMethods], ["move", "seed a file", "seed a directory"]),
)
async def test_a_new_shared_log_goes_on_with_the_time(machine, url, way):
    await run_for_an_hour(machine, "data")

    if way == "move":
        await cli_async("move", "data/", "--target", url, *code_of(machine))
    elif way == "seed a file":
        await cli_async("backup", "monday.tar", "--target", "data/", *code_of(machine))
        await cli_async("cluster", "seed", "monday.tar", "--target", url)
    else:
        await cli_async("cluster", "seed", "data/", "--target", url)

    assert_about_an_hour(await first_elapsed(machine, "host", url=url))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["move", "restore", "backup"])
async def test_a_seeded_log_without_entries_passes_the_time_on(url, way):
    await run_for_an_hour(FourMethods, "data")
    await cli_async("cluster", "seed", "data/", "--target", url)

    if way == "backup":
        await cli_async("backup", "monday.tar", "--target", url, *code_of(FourMethods))
        await cli_async("restore", "monday.tar", "--target", "new/")
    else:
        await cli_async(way, url, "--target", "new/")

    assert await first_elapsed(FourMethods, "new") == HOUR_MS


@pytest.mark.slow
async def test_the_directory_of_a_host_has_the_time_of_its_lost_log(url):
    await run_for_an_hour(FourMethods, "host", url=url)
    new_url = url.replace("log.db", "new.db")

    await cli_async("cluster", "seed", "host/", "--target", new_url)

    assert_about_an_hour(await first_elapsed(FourMethods, "new", url=new_url))


def assert_about_an_hour(elapsed_ms):
    """A host also takes the time of other members over, whose clocks do not stand still."""
    assert HOUR_MS <= elapsed_ms < 1.1 * HOUR_MS


# Recoveries


@pytest.mark.parametrize(
    ("machine", "from_state"), [(FourMethods, False), (TwentyMethods, False), (TwentyMethods, True)]
)
@pytest.mark.parametrize("lost", ["log", ".elapsed"])
async def test_a_recovery_goes_on_with_the_time(machine, from_state, lost):
    await run_for_an_hour(machine, "data", takes_snapshot=not from_state)
    Path("data", lost).rename("lost")

    await recover_data(machine, from_state=from_state)

    assert await first_elapsed(machine, "data") == HOUR_MS


async def test_a_recovery_that_is_repeated_after_a_crash_has_the_time():
    await run_for_an_hour(FourMethods, "data")
    Path("data/.elapsed").unlink()
    await recover_data(FourMethods, from_state=False)
    shutil.rmtree("data/log")

    await recover_data(FourMethods, from_state=False)

    assert await first_elapsed(FourMethods, "data") == HOUR_MS


@pytest.mark.parametrize("left", ["the note of the start", "the first entry"])
async def test_a_killed_node_counts_as_running_since_its_last_known_time(left):
    clock = ManualClock(time.time_ns() // 10**6 - HOUR_MS)
    async with node_of(TwentyMethods, "running", clock) as node:
        await elapsed_on(node)
        clock.advance(3600)
        await node.propose(b"the last command")
        note = Path("running/.elapsed").read_bytes()

    data = Path("running").rename("data")
    if left == "the note of the start":
        (data / ".elapsed").write_bytes(note)
        shutil.rmtree(data / "log")
    else:
        (data / ".elapsed").unlink()
        newest = segment_paths(data / "log")[-1]
        newest.write_bytes(newest.read_bytes().replace(b"the last", b"the lost"))

    await recover_data(TwentyMethods, from_state=True)

    assert_about_an_hour(await first_elapsed(TwentyMethods, "data"))
