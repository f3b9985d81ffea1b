"""On a shared log, other code continues from a snapshot that a stop or a vote has left."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
from node.snapshotting_nodes import published, settled
from node.snapshotting_nodes import start as start
from support.wallets import Wallet, accepted_index, total, wallet

from dengine_sm import (
    StateDivergenceError,
    Survives,
)
from dengine_sm.errors import StorageFormatError
from dengine_sm.node._disputes import Disputes
from dengine_sm.node._internal import core_of
from dengine_sm.node._snapshots import when_due

pytestmark = pytest.mark.usefixtures("virtual_time")

in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])


def edited(survives):
    return wallet(1, survives, accepts=lambda _, entry: int(entry.data) < 1000)


def broken(survives):
    """Return a version 2 that cannot load a state with a large amount."""

    def load(self, path):
        if "5000" in str((state := Wallet.load(self, path))[2]):
            raise KeyError("currency")
        return state

    return wallet(2, survives, load=load)


# Stops


@pytest.mark.slow
@in_memory_and_on_disk
async def test_an_edited_host_loads_what_was_saved_after_its_own_stop(start, survives):
    for node in [await start(name, wallet(1, survives)) for name in "ab"]:
        await node.propose(b"5000")
        await node.stop()

    assert await total(await start("a", edited(survives))) == 10_000


@pytest.mark.slow
@in_memory_and_on_disk
async def test_a_withdrawn_canary_publishes_nothing_even_after_a_restart(start, survives):
    service = await start("service", wallet(1, survives))
    await service.propose(b"5000")

    for _ in range(2):
        with suppress(StateDivergenceError):  # once the service has told its answer
            await (await start("canary", edited(survives), serves=True)).stop()

    assert await published(service) == []


async def test_a_host_saves_once_a_snapshot_covers_its_replay(start):
    service = await start("service", wallet(1))
    await service.propose(b"1")
    later = await start("later", wallet(1), serves=True)
    await service.take_snapshot()
    await settled(later, 1)
    await later.propose(b"1")

    await later.stop()

    assert await published(service) == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("sign", [None, "declared", "runs long", "follows commands"])
async def test_a_node_that_joins_saves_unless_it_is_a_script(start, sign):
    service = await start("service", wallet(1))
    joined = await start("joined", wallet(1), serves=sign == "declared")
    await (service if sign == "follows commands" else joined).propose(b"1")
    if sign == "runs long":
        await asyncio.sleep(when_due._SCRIPT_S)

    await joined.stop()

    assert await published(service) == ([1] if sign else [])


# Upgrades


@pytest.mark.slow
@in_memory_and_on_disk
async def test_a_failed_load_leaves_the_old_version_startable(start, survives):
    first, last = [await start(name, wallet(1, survives)) for name in "ab"]
    for node, amount in (first, b"1"), (last, b"5000"):
        await node.propose(amount)
        await node.stop()

    with pytest.raises(StorageFormatError, match="currency"):
        await start("a", broken(survives))

    assert await total(await start("a", wallet(1, survives))) == 5001


# Votes


def uncompared(machine):
    return type("Wallet", (machine,), {"has_reproducible_snapshots": False})


@in_memory_and_on_disk
@pytest.mark.parametrize("kind", [uncompared, lambda machine: machine], ids=["", "reproducible"])
async def test_an_outvoted_host_loads_a_snapshot_at_the_index_of_the_vote(
    start, monkeypatch, survives, kind
):
    monkeypatch.setattr(Disputes, "_publish", AsyncMock())  # so that no entry follows the vote
    right = [await start(name, kind(wallet(1, survives))) for name in "ab"]
    wrong = await start("c", kind(edited(survives)))
    await right[0].propose(b"5000")
    with pytest.raises(StateDivergenceError, match="The majority publishes"):
        await wrong.wait_stopped()

    await right[0].take_snapshot()
    await settled(right[1], 1)
    assert await published(right[0]) == [1]

    assert await total(await start("c", kind(wallet(1, survives)))) == 5000


@in_memory_and_on_disk
async def test_a_snapshot_from_before_a_tie_does_not_replace_the_other_state(start, survives):
    right = await start("a", uncompared(wallet(1, survives)))
    wrong = await start("b", uncompared(edited(survives)))
    await right.propose(b"5000")
    async with core_of(right).manager.snapshotting:
        await wrong.take_snapshot()
    assert await published(wrong) == [1]
    for node in right, wrong:
        with pytest.raises(StateDivergenceError, match="No answer has a majority"):
            await node.wait_stopped()

    with pytest.raises(StateDivergenceError) as refusal:
        await start("a", uncompared(wallet(1, survives)))
    accepted = accepted_index(refusal.value)

    assert await total(await start("a", uncompared(wallet(1, survives)), accept=accepted)) == 5000
