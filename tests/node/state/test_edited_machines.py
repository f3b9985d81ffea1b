"""A custom machine is edited under the same version, and no longer loads its snapshots."""

import json

import pytest
from conformance.plugins.stores import Unsynced
from support.wallets import Wallet, accepted_index, crash, node_of, total, wallet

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
    def start(machine, name="data", history=0, accept=0):
        shared = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"))
        log = shared if request.param == "shared" else "embedded"
        return node_of(
            machine, tmp_path / name, log, accept=accept, history=HistorySection(history)
        )

    return start


async def refusal(node):
    with pytest.raises(StorageFormatError, match="cannot load the sound snapshot") as raised:
        await node.start()
    return raised.value


@pytest.mark.parametrize(
    ("version", "error"), [("", KeyError), ("wallet/1", FileNotFoundError), ("", SnapshotError)]
)
async def test_the_start_is_refused_and_the_earlier_code_keeps_its_state(start, version, error):
    async with start(edition("first", version)) as node:
        await node.propose(b"5")

    for _ in range(2):
        refused = await refusal(start(edition("second", version, error)))
        assert "second" in str(refused)
        assert "wallets.py:" in str(refused)

    async with start(edition("first", version)) as node:
        assert await total(node) == 5


async def test_the_printed_index_accepts_one_replay_in_place_of_the_snapshot(start):
    async with start(edition("first")) as node:
        await node.propose(b"4")
        await node.propose(b"5")
    index = accepted_index(await refusal(start(edition("second"))))
    await refusal(start(edition("second"), accept=index - 1))

    async with start(edition("second"), accept=index) as node:
        assert "cannot load the snapshot at log index 2" in node.status().replay_difference
        await crash(node)

    await refusal(start(edition("third"), accept=index))
    async with start(edition("second")) as node:
        assert await total(node) == 9


async def test_an_accepted_replay_needs_the_log_that_the_snapshots_cover(tmp_path):
    async with node_of(edition("first"), tmp_path) as node:
        for _ in range(3):
            await node.propose(b"5")
            await node.take_snapshot()

    with pytest.raises(DataLossError, match="cannot load the snapshot at index 3"):
        await node_of(edition("second"), tmp_path, accept=3).start()
    async with node_of(edition("first"), tmp_path) as node:
        assert await total(node) == 15


async def test_the_commands_of_an_earlier_version_are_not_replayed(start):
    async with start(edition("first", "wallet/1"), history="1d") as node:
        await node.propose(b"5000")  # version 2 would reject it
    second = edition("first", "wallet/2", readable_formats=["wallet/1"])
    async with start(second, history="1d") as node:
        await node.propose(b"1")

    await refusal(start(edition("second", "wallet/2"), history="1d"))

    async with start(second) as node:
        assert await total(node) == 5001


async def test_equal_commands_do_not_replace_a_snapshot_that_the_code_does_not_read(start):
    async with start(wallet(1)) as node:
        await node.propose(b"5")

    unlisting = wallet(2, readable_formats=[], same_commands_as=["wallet/1"])

    assert "does not list in readable_formats" in str(await refusal(start(unlisting)))


@pytest.mark.slow
@pytest.mark.parametrize("start", ["shared"], indirect=True)
async def test_an_edited_node_does_not_join_replicas_that_are_compared(start):
    async with start(edition("first", has_reproducible_snapshots=True), history="1d") as live:
        await live.propose(b"5")
        await live.take_snapshot()

        await refusal(start(edition("second", has_reproducible_snapshots=True), "edited"))

        await live.propose(b"1")
        await live.take_snapshot()
        assert (live.status().divergence, await total(live)) == ("", 6)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["shared"], indirect=True)
async def test_the_other_hosts_load_the_state_of_an_accepted_replay(start):
    async with start(edition("first")) as node:
        await node.propose(b"5")

    async with start(edition("second"), "a", accept=1) as a, start(edition("second"), "b") as b:
        await b.propose(b"1")
        await b.take_snapshot()

        assert [(one.status().divergence, await total(one)) for one in (a, b)] == [("", 6)] * 2
