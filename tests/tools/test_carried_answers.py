"""`move`, `recover` and a restore from a shared log let no other rules replay a command."""

import asyncio
from pathlib import Path

import pytest
from support.cli import cli_async
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.tills import Dearer, Raised, Till
from support.urls import url as url
from support.wallets import crash, node_of

from dengine_sm import connect
from dengine_sm._tools.purge import purge
from dengine_sm._tools.recover import go_on
from dengine_sm.config import HistorySection, NodeConfig, NodeSection
from dengine_sm.errors import DEngineError
from dengine_sm.node._snapshots.at_stop import LastSnapshot
from dengine_sm.node._state.carried_files import read_ranges
from dengine_sm.node._versions.replayed_answers import ANSWERS

pytestmark = pytest.mark.usefixtures("prompt_departures")


@pytest.fixture(autouse=True)
def in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(machine, where, *commands):
    """Return the log index of the last command."""
    with connect(machine, where, history=HistorySection(max_age_s=10**6)) as till, till.serve():
        for command in commands:
            till.execute(command)
        return till.status()["last_applied"]["index"]


async def total_in(data, machine):
    async with node_of(machine, Path(data)) as node:
        return int(await node.query_bytes(b"total"))


@pytest.fixture
def without_last_snapshot(monkeypatch):
    async def leave_none(self):
        pass

    monkeypatch.setattr(LastSnapshot, "leave", leave_none)


@pytest.mark.slow
@pytest.mark.usefixtures("without_last_snapshot")
@pytest.mark.parametrize("way", ["move", "restore", "restore twice"])
async def test_a_directory_from_a_shared_log_refuses_other_rules(url, way):
    last = await asyncio.to_thread(run, Till, url, b"100", b"5")
    if way == "move":
        await cli_async("move", url, "--target", "new")
    else:
        await asyncio.to_thread(run, Till, url, b"1000")
        first = "new" if way == "restore" else "between"
        await cli_async("restore", url, "--until", last, "--target", first)
        if way == "restore twice":
            await cli_async("restore", first, "--until", last, "--target", "new")

    assert read_ranges(Path("new"))[-1].last == last
    verify = "verify", "--replay", "--target", "new", "--machine"
    await cli_async(*verify, "support.tills:Dearer", code=1)
    await cli_async(*verify, "support.tills:Till")
    with pytest.raises(DEngineError, match="accept_replay_until"):
        await total_in("new", Dearer)
    assert await total_in("new", Till) == 103

    async with node_of(Till, Path("new")) as node:
        await purge(node)
    assert read_ranges(Path("new")) == []


@pytest.mark.slow
async def test_a_moved_directory_replays_no_command_of_an_earlier_version(url):
    await asyncio.to_thread(run, Till, url, b"100")
    await asyncio.to_thread(run, Raised, url, b"100")

    await cli_async("move", url, "--target", "new")

    assert await total_in("new", Raised) == 99 + 90


@pytest.mark.slow
@pytest.mark.parametrize("edited", [Dearer, Raised])
async def test_recover_refuses_other_rules_unless_their_replay_is_accepted(edited):
    node = node_of(Till, Path("data"))
    await node.start()
    last = (await node.propose_many([b"100", b"5"]))[-1].index
    await crash(node)

    def accepting(index):
        return NodeConfig(NodeSection(data_dir=Path("data"), accept_replay_until=index))

    with pytest.raises(DEngineError, match=f"accept_replay_until = {last},"):
        await go_on(accepting(last - 1), edited, from_state=False)
    assert not [*Path("data").glob("before-recovery-*")]

    await go_on(accepting(last), edited, from_state=False)

    assert not Path("data", ANSWERS).exists()
    assert await total_in("data", edited) == 85
