"""A start notices that the install of a snapshot has had no effect on a given instance."""

import json

import pytest
from support.wallets import node_of, wallet

from dengine_sm.errors import StorageFormatError


class Forgetful(wallet(1)):
    """A wallet whose install of a snapshot takes the log id, and ignores the state."""

    def load(self, path):
        return [*super().load(path)[:2], []]


class WithTombstones(wallet(1)):
    """The amount 0 deletes all rows, and leaves a tombstone that only its snapshots have."""

    has_reproducible_snapshots = False
    tombstones = ""

    def store(self, state):
        is_cleared = bool(state[2]) and state[2][-1][0] == 0
        self.tombstones = "deleted" if is_cleared else ""
        super().store([*state[:2], [] if is_cleared else state[2]])

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "tombstones").write_text(self.tombstones)
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)


@pytest.fixture
def node(tmp_path):
    (tmp_path / "own").mkdir()
    return lambda cls: node_of(cls(tmp_path / "own"), tmp_path / "data")


async def fill(node, *rounds):
    """Take a snapshot after the amounts of each round."""
    async with node:
        for amounts in rounds:
            for amount in amounts:
                await node.propose(b"%d" % amount)
            await node.take_snapshot()


async def amounts_of(node):
    async with node:
        return [amount for amount, _ in json.loads(await node.read(b"all"))]


@pytest.mark.parametrize("rounds", [[[1, 2, 3]], [[1], [2], [3]]], ids=["whole log", "purged log"])
async def test_the_start_is_refused_until_the_code_is_corrected(node, rounds):
    await fill(node(Forgetful), *rounds)

    with pytest.raises(StorageFormatError, match=r"log index 3,.*after its install, len\(\) is 0"):
        await amounts_of(node(Forgetful))

    assert await amounts_of(node(wallet(1))) == [1, 2, 3]


@pytest.mark.parametrize(("last_round", "is_in_doubt"), [([3, 0], False), ([0], True)])
async def test_an_emptied_state_is_not_refused(node, caplog, last_round, is_in_doubt):
    await fill(node(WithTombstones), [1, 0], [2, 0], last_round)

    assert await amounts_of(node(WithTombstones)) == []
    assert ("the state may be lost" in caplog.text) is is_in_doubt


async def test_an_emptied_state_with_its_whole_log_is_not_refused(node, caplog):
    await fill(node(WithTombstones), [0])

    assert await amounts_of(node(WithTombstones)) == []
    assert "the state may be lost" not in caplog.text
