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


@pytest.mark.parametrize("is_shared", [False])
@pytest.mark.parametrize(("version", "error"), [("", KeyError), ("wallet/1", FileNotFoundError)])
async def test_each_edit_replays_the_whole_log(tmp_path, caplog, is_shared, version, error):
    for amount, field in enumerate(("first", "second", "third"), 1):
        log = SharedLog(tmp_path / "data" / "log", Unsynced(tmp_path / "log.db"))
        machine = edition(field, version, error)
        async with node_of(machine, tmp_path / "data", log if is_shared else "embedded") as node:
            await node.propose(b"%d" % amount)
            observed = await total(node)

    assert observed == 6
    assert f"loading it raised {error.__name__}('third')" in caplog.text


async def test_the_next_snapshot_is_one_that_the_edited_code_loads(tmp_path):
    async with node_of(edition("first"), tmp_path) as node:
        await node.propose(b"5")

    async with node_of(edition("second"), tmp_path) as node:
        assert b"second" in b"".join([piece async for piece in node.backup()])


async def test_the_machines_error_ends_the_start_once_the_log_is_purged(tmp_path):
    async with node_of(edition("first"), tmp_path) as node:
        for _ in range(3):
            await node.propose(b"5")
            await node.take_snapshot()

    with pytest.raises(KeyError, match="second"):
        await node_of(edition("second"), tmp_path).start()
    async with node_of(edition("first"), tmp_path) as node:
        assert await total(node) == 15
