"""A custom machine is edited under the same version, and no longer loads its snapshots."""

import json

import pytest
from conformance.stores import Unsynced
from support.wallets import Wallet, node_of, total, wallet

from dengine_sm.log.shared import SharedLog


def edition(field, version="", error=KeyError):
    async def save(self, directory, last_included):
        (directory / field).touch()
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    def load(self, path):
        if not path.with_name(field).exists():
            raise error(field)
        return json.loads(path.read_text())

    return wallet(1, snapshot_format=version, generate_snapshot_data=save, load=load)


@pytest.fixture(params=["embedded", "shared"])
def start(request, tmp_path):
    def start(machine):
        shared = SharedLog(tmp_path / "data" / "log", Unsynced(tmp_path / "log.db"))
        log = shared if request.param == "shared" else "embedded"
        return node_of(machine, tmp_path / "data", log)

    return start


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
