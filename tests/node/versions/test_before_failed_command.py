"""A start that fails at a command saves the state before it, unless that command was answered."""

from contextlib import suppress

import pytest
from support.tills import Dearer, Picky, Till
from support.virtual_time import VirtualStore
from support.wallets import Wallet, crash, node_of, total, wallet

from dengine_sm import DEngineError, StateDivergenceError, Survives
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Purpose, Role
from dengine_sm.snapshots import SnapshotStore

pytestmark = pytest.mark.usefixtures("virtual_time")


class Corrected(Picky, Dearer):
    """Rejects the bad command, and also changes the answers."""


class HalfDone(Till):
    """Changes its state before it raises."""

    def apply(self, command):
        self.total += not command.isdigit()
        return super().apply(command)


class Fragile(Till):
    """An edit that raises for a command which `Till` applies."""

    def apply(self, command):
        return super().apply(b"ten" if command == b"200" else command)


class Place:
    def __init__(self, root, is_shared):
        self.root = root
        self.is_shared = is_shared

    def node(self, machine, name="a", **settings):
        log = "embedded"
        if self.is_shared:
            log = SharedLog(self.root / name / "log", VirtualStore(self.root / "log"))
        return node_of(machine, self.root / name, log, **settings)

    async def fail_after(self, machine, *commands):
        async with self.node(machine) as node:
            for command in commands:
                await node.propose(command)
            with suppress(DEngineError):
                await node.propose(b"ten")
            with suppress(ValueError):
                await node.wait_stopped()

    async def fail_to_start(self, machine, **settings):
        with pytest.raises(ValueError, match="ten"):
            await self.node(machine, **settings).start()

    def saved(self, name="a"):
        snapshots = SnapshotStore(self.root / name / "snapshots").list()
        return [snapshot.metadata.last_included.index for snapshot in snapshots]


@pytest.fixture(params=["directory", "shared"])
def place(request, tmp_path):
    return Place(tmp_path, is_shared=request.param == "shared")


async def test_the_advice_to_start_the_earlier_code_works(place):
    await place.fail_after(HalfDone, b"101", b"101")
    with pytest.raises(StateDivergenceError):
        await place.node(Corrected).start()

    await place.fail_to_start(HalfDone)
    await place.fail_to_start(HalfDone)

    assert place.saved() == [2]
    async with place.node(Corrected) as node:
        assert await node.query_bytes(b"") == b"200"


@pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
@pytest.mark.parametrize("knows_entry", [True, False])
async def test_it_works_with_twenty_methods(place, survives, knows_entry):
    async def apply_chunk(self, chunk):
        for command in [entry.data for entry in chunk]:
            int(command or b"0")
        return await Wallet.apply_chunk(self, chunk)

    earlier = wallet(1, survives) if knows_entry else wallet(1, survives, apply_chunk=apply_chunk)
    corrected = wallet(1, survives, accepts=lambda _, entry: len(entry.data) == 1)
    await place.fail_after(earlier, b"7", b"5000")
    for file in place.root.glob("a/state-*/state"):
        file.unlink()

    await place.fail_to_start(earlier)

    async with place.node(corrected) as node:
        assert await total(node) == 5007


async def test_a_stored_state_is_not_replaced_by_a_replay(tmp_path):
    place = Place(tmp_path, is_shared=False)
    await place.fail_after(wallet(1, Survives.KILL), b"7")

    await place.fail_to_start(wallet(1, Survives.KILL))

    assert place.saved() == []


async def test_code_that_raises_for_an_answered_command_saves_nothing(place):
    async with place.node(Till) as node:
        await node.propose(b"100")
        await node.propose(b"200")
        if exchange := core_of(node).manager.exchange:
            await exchange._tell()
        await crash(node)
    name = "without notes" if place.is_shared else "a"

    await place.fail_to_start(Fragile, name=name)

    assert place.saved(name) == []


async def test_code_that_answers_differently_saves_nothing(place):
    await place.fail_after(Till, b"100")

    with pytest.raises((ValueError, StateDivergenceError)):
        await place.node(Dearer).start()

    assert place.saved() == []


async def test_a_new_version_saves_nothing(place):
    class Next(Till):
        snapshot_format = "till/2"
        readable_formats = same_commands_as = ("till/1",)

    await place.fail_after(Till, b"100")

    await place.fail_to_start(Next)

    assert place.saved() == []


async def test_a_client_saves_nothing(place):
    await place.fail_after(Till, b"100")

    await place.fail_to_start(Till, role=Role(purpose=Purpose.TEMPORARY))

    assert place.saved() == []
