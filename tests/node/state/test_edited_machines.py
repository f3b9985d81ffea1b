"""A custom machine is edited under the same version, and no longer loads its snapshots."""

import json

import pytest
from conformance.stores import Unsynced
from support.wallets import Wallet, node_of, total, wallet

from dengine_sm.config import HistorySection
from dengine_sm.errors import DataLossError, SnapshotError, StorageFormatError
from dengine_sm.log.shared import SharedLog


def edition(field, version="", error=KeyError, **members):
    async def save(self, directory, last_included):
        (directory / field).touch()
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    def load(self, path):
        if not path.with_name(field).exists():
            raise error(field)
        return json.loads(path.read_text())

    members = {"has_reproducible_snapshots": False, **members}
    return wallet(1, snapshot_format=version, generate_snapshot_data=save, load=load, **members)


@pytest.fixture(params=["embedded", "shared"])
def start(request, tmp_path):
    def start(machine, name="data", history=0):
        shared = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"))
        log = shared if request.param == "shared" else "embedded"
        return node_of(machine, tmp_path / name, log, history=HistorySection(history))

    return start


@pytest.mark.slow
@pytest.mark.parametrize(("version", "error"), [("", KeyError), ("wallet/1", FileNotFoundError)])
async def test_each_edit_replays_the_whole_log(start, caplog, version, error):
    for amount, field in enumerate(("first", "second", "third"), 1):
        async with start(edition(field, version, error)) as node:
            await node.propose(b"%d" % amount)
            observed = await total(node)

    assert observed == 6
    assert f"loading it raised {error.__name__}('third')" in caplog.text


async def test_the_next_snapshot_is_one_that_the_edited_code_loads(start):
    async with start(edition("first")) as node:
        await node.propose(b"5")

    async with start(edition("second")) as node:
        assert b"second" in b"".join([piece async for piece in node.backup()])


async def test_the_machines_error_ends_the_start_once_the_log_is_purged(start):
    async with start(edition("first")) as node:
        for _ in range(3):
            await node.propose(b"5")
            await node.take_snapshot()

    with pytest.raises(KeyError, match="second"):
        await start(edition("second")).start()
    async with start(edition("first")) as node:
        assert await total(node) == 15


async def test_the_commands_of_an_earlier_version_are_not_replayed(start):
    async with start(edition("first", "wallet/1"), history="1d") as node:
        await node.propose(b"5000")  # version 2 would reject it
    second = edition("first", "wallet/2", readable_formats=["wallet/1"])
    async with start(second, history="1d") as node:
        await node.propose(b"1")

    with pytest.raises(StorageFormatError, match="cannot load its own snapshot: KeyError"):
        await start(edition("second", "wallet/2"), history="1d").start()
    async with start(second) as node:
        assert await total(node) == 5001


@pytest.mark.slow
@pytest.mark.parametrize("start", ["shared"], indirect=True)
async def test_an_edited_node_does_not_join_replicas_that_are_compared(start):
    async with start(edition("first", has_reproducible_snapshots=True), history="1d") as live:
        await live.propose(b"5")
        await live.take_snapshot()

        with pytest.raises(KeyError, match="second"):
            await start(edition("second", has_reproducible_snapshots=True), "edited").start()

        await live.propose(b"1")
        await live.take_snapshot()
        assert (live.status().divergence, await total(live)) == ("", 6)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["shared"], indirect=True)
async def test_a_stopped_cluster_starts_with_edited_code_and_empty_directories(start):
    async with start(edition("first")) as node:
        await node.propose(b"5")

    async with start(edition("second"), "a") as a, start(edition("second"), "b") as b:
        await b.propose(b"1")
        await b.take_snapshot()

        assert [(one.status().divergence, await total(one)) for one in (a, b)] == [("", 6)] * 2


async def test_a_reported_failure_on_a_purged_log_names_the_snapshot(tmp_path):
    async with node_of(edition("first"), tmp_path) as node:
        for _ in range(3):
            await node.propose(b"5")
            await node.take_snapshot()

    with pytest.raises(DataLossError, match="cannot load the snapshot at index 3"):
        await node_of(edition("second", error=SnapshotError), tmp_path).start()
