"""A replay that gives another answer than a caller got does not become the state."""

import asyncio
import shutil

import pytest
from conformance.plugins.stores import Unsynced
from support.cli import cli_async
from support.tills import Dearer, Till
from support.wallets import accepted_index, crash, node_of, total, wallet

from dengine_sm import ConfigError, StateDivergenceError, Survives, connect
from dengine_sm.errors import StorageFormatError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.data_directory import DIVERGED
from dengine_sm.node._versions.replayed_answers import ANSWERS

in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])


def edited(survives, version=1, **members):
    """Return a wallet that rejects the large amounts which the first code has accepted."""
    return wallet(version, survives, accepts=lambda _, entry: int(entry.data) < 1000, **members)


class Place:
    """A data directory, with its own log or on a shared one."""

    def __init__(self, root, is_shared):
        self.root, self.is_shared = root, is_shared
        self.data = root / "data"

    def node(self, machine, **settings):
        log = "embedded"
        if self.is_shared:
            log = SharedLog(self.data / "log", Unsynced(self.root / "log.db"))
        return node_of(machine, self.data, log, **settings)

    async def kill_after_deposits(self, survives):
        """Acknowledge 7 and 5000, and leave a stored state that lacks both."""
        async with self.node(wallet(1, survives)) as node:
            await node.propose(b"7")
            await node.propose(b"5000")
            if exchange := core_of(node).manager.exchange:
                await exchange._tell()
            await crash(node)
        for file in self.data.glob("state-*/state"):
            file.unlink()

    async def total(self, machine, **settings):
        async with self.node(machine, **settings) as node:
            return await total(node)

    async def refusal(self, machine, **settings):
        with pytest.raises(StateDivergenceError) as raised:
            await self.total(machine, **settings)
        return raised.value


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def place(request, tmp_path):
    return Place(tmp_path, is_shared=request.param == "shared")


@in_memory_and_on_disk
@pytest.mark.parametrize(
    "members",
    [{}, {"version": 2, "same_commands_as": ["wallet/1"]}],
    ids=["same version", "same commands"],
)
async def test_the_earlier_code_starts_after_each_refusal(place, survives, members):
    await place.kill_after_deposits(survives)
    new = edited(survives, **members)

    for _ in range(2):
        refusal = await place.refusal(new)
        assert ("entry at log index 2 " in str(refusal), refusal.log_id.index) == (True, 2)

    assert not (place.data / DIVERGED).exists()
    assert await place.total(wallet(1, survives)) == 5007
    assert await place.total(new) == 5007


@in_memory_and_on_disk
async def test_it_also_starts_after_code_without_its_rules_was_refused(place, survives):
    await place.kill_after_deposits(survives)
    new = edited(survives, version=2)

    for _ in range(2):
        with pytest.raises(StorageFormatError, match=r"from log index 1 on.*lacks the rules"):
            await place.total(new)

    assert await place.total(wallet(1, survives)) == 5007
    assert await place.total(new) == 5007


@in_memory_and_on_disk
async def test_the_printed_index_accepts_one_replay_and_no_later_one(place, survives):
    await place.kill_after_deposits(survives)
    index = accepted_index(await place.refusal(edited(survives)))
    await place.refusal(edited(survives), accept=index - 1)

    async with place.node(edited(survives), accept=index) as node:
        assert node.status().snapshot.last_included.index > index
        assert "log index 2 " in node.status().replay_difference
        await node.propose(b"900")
        await crash(node)
    for file in place.data.glob("state-*/state"):
        shutil.rmtree(file.parent)

    await place.refusal(wallet(1, survives, accepts=lambda *_: False), accept=index)
    assert await place.total(edited(survives)) == 907


async def test_a_kill_within_a_differing_replay_leaves_no_state_to_reuse(place, caplog):
    await place.kill_after_deposits(Survives.KILL)
    at_kill = []

    def store(self, state):
        (self.directory / "state").write_text(str(state).replace("'", '"'))
        self.state = state
        if self.directory.parent == place.data and state[1]:
            at_kill.append((place.data / "STATE").read_bytes())

    await place.refusal(edited(Survives.KILL, store=store))
    (place.data / "STATE").write_bytes(at_kill[0])

    assert await place.total(wallet(1, Survives.KILL)) == 5007
    assert "before its replay had given the acknowledged answers" in caplog.text


async def test_a_state_is_reused_again_once_its_replay_has_agreed(place, caplog):
    await place.kill_after_deposits(Survives.KILL)
    async with place.node(wallet(1, Survives.KILL)) as node:
        await crash(node)

    assert await place.total(wallet(1, Survives.KILL)) == 5007
    assert "rebuilding the state" not in caplog.text


async def test_a_replay_leaves_no_checksums_against_the_right_code(place):
    async with place.node(wallet(1)) as node:
        await node.propose(b"5000")
        await crash(node)
    (place.data / ANSWERS).unlink()

    async with place.node(edited(Survives.NOTHING)) as node:
        if exchange := core_of(node).manager.exchange:
            await exchange._tell()
        await crash(node)

    assert await place.total(wallet(1)) == 5000


@pytest.mark.slow
async def test_a_new_host_saves_nothing_at_a_mark_before_the_checksums(tmp_path, monkeypatch):
    async def read_one(self, after):
        await asyncio.sleep(0.01)
        return (await read(self, after))[:1]

    place = Place(tmp_path, is_shared=True)
    async with place.node(wallet(1)) as node:
        core = core_of(node)
        core.applier.skips_marks = True
        await node.propose(b"5000")
        await core.shared.request_snapshot()
        for _ in range(30):
            await core.shared.announce_extra_mark()
        await core.manager.exchange._tell()
        await crash(node)
    shutil.rmtree(place.data)
    read = Unsynced.read
    monkeypatch.setattr(Unsynced, "read", read_one)

    await place.refusal(edited(Survives.NOTHING))

    assert list((place.data / "snapshots").glob("0*")) == []
    assert await place.total(wallet(1)) == 5000


@pytest.mark.slow
async def test_connect_and_the_tools_read_the_variable(tmp_path, monkeypatch):
    def count():
        with connect(Dearer, tmp_path / "data") as till, till.serve():
            return till.query(b"")

    async with node_of(Till, tmp_path / "data") as node:
        await node.propose(b"100")
        await crash(node)
    machine = "--target", tmp_path / "data", "--machine", "support.tills:Dearer"

    for command in ("query", "total"), ("call", "5"), ("backup", tmp_path / "file.tar"):
        refused = await cli_async(*command, *machine, code=4)
        assert accepted_index(refused.stderr) == 1
    with pytest.raises(StateDivergenceError):
        await asyncio.to_thread(count)

    monkeypatch.setenv("DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL", "1")
    assert (await cli_async("query", "total", *machine)).stdout.strip() == "90"
    assert await asyncio.to_thread(count) == b"90"


def test_a_variable_that_is_no_index_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL", "yes")

    with pytest.raises(ConfigError, match="DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL"):
        node_of(wallet(1), tmp_path)


async def test_an_index_beyond_the_log_is_reported(tmp_path, caplog):
    async with node_of(wallet(1), tmp_path, accept=99):
        assert "accept_replay_until is 99, but the log ends at 0" in caplog.text


async def test_the_refusal_is_raised_and_not_logged_as_well(tmp_path, caplog):
    def serve():
        with connect(Dearer, tmp_path / "data") as till, till.serve():
            pass

    async with node_of(Till, tmp_path / "data") as node:
        await node.propose(b"100")
        await crash(node)

    with pytest.raises(StateDivergenceError, match="another answer"):
        await asyncio.to_thread(serve)

    assert "another answer" not in caplog.text
