"""A host that has ended with an unpublished conversion restarts on the one that counts."""

import itertools
from unittest.mock import AsyncMock, patch

import pytest
from node.snapshotting_nodes import start as start
from support.virtual_time import VirtualStore
from support.wallets import Wallet, crash, rows, wallet

from dengine_sm import CommitLogError, Survives
from dengine_sm.node._conversions import Conversions
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")
in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])


def drawing_ids(survives):
    """Return a version 2 whose `load` gives the rows of version 1 other ids each time."""
    ids = itertools.count()

    def load(self, path):
        *last_applied, saved = Wallet.load(self, path)
        drawn = [[amount, next(ids) if tag == "wallet/1" else tag] for amount, tag in saved]
        return [*last_applied, drawn]

    return wallet(2, survives, load=load)


def refused_uploads(store=VirtualStore):
    return patch.object(store, "write_blob", AsyncMock(side_effect=CommitLogError("no room")))


@pytest.fixture
def convert_without_upload(start):
    async def convert(machine):
        """Kill the host "a" after it has served and saved its conversion; return its rows."""
        old = await start("old", wallet(1))
        await old.propose(b"7")
        await old.stop()

        with refused_uploads():
            host = await start("a", machine)
            converted = await rows(host)
            await crash(host)
        return converted

    return convert


@in_memory_and_on_disk
async def test_the_published_conversion_replaces_it(start, convert_without_upload, survives):
    machine = drawing_ids(survives)
    lost = await convert_without_upload(machine)
    with patch.object(Conversions, "_adopt", AsyncMock()):  # the kill comes first
        with refused_uploads():
            loser = await start("a", machine)
        with refused_uploads(core_of(loser).log.store):
            winner = await start("b", machine)
        await loser.propose(b"1")
        await core_of(loser).snapshotter.take_here(is_interim=True)
        assert (await rows(loser))[:1] == lost != (await rows(winner))[:1]
        await crash(loser)

    restarted = await start("a", machine)

    assert await rows(restarted) == await rows(winner)


@in_memory_and_on_disk
async def test_without_a_rival_it_stays_and_is_published(start, convert_without_upload, survives):
    machine = drawing_ids(survives)
    converted = await convert_without_upload(machine)

    restarted = await start("a", machine)

    assert await rows(restarted) == await rows(await start("b", machine)) == converted
