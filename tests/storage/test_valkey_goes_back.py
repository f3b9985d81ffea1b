"""A real Valkey or Redis server is killed under a node, and comes back with a save."""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest
from releases.processes import LAST_RELEASE, Release, unpacked
from support.effort import EFFORT
from support.rings import Driver, KeyValueDriver, MachineDriver
from support.servers import SERVERS, register
from support.valkey import Client, Valkey, run_valkey

from dengine_sm import DEngineError, Node, StorageError

pytestmark = pytest.mark.slow

KILLS = 6 if EFFORT == 1 else 12
ROUNDS = 3 if EFFORT == 1 else 6
RELEASE_0_12_0 = "1f7307f"
TESTS = Path(__file__).parents[1]
each_kind = pytest.mark.parametrize("kind", [KeyValueDriver, MachineDriver])


@pytest.fixture
def valkey() -> Iterator[Valkey]:
    with run_valkey() as server:
        yield server


@pytest.fixture
def client(valkey, tmp_path, monkeypatch, caplog) -> Iterator[Client]:
    caplog.set_level(logging.WARNING)
    monkeypatch.syspath_prepend(register(tmp_path / "site"))
    with closing(Client(valkey.path)) as connected:
        monkeypatch.setitem(SERVERS, "test", connected)
        yield connected


def rebuilds(caplog) -> list[str]:
    return [text for text in caplog.messages if text.startswith("rebuilding the state")]


class Plan:
    """Runs an action between the request and the answer of a later call."""

    def __init__(self, client: Client, calls_before: int, action) -> None:
        self.is_done = False
        self._client = client
        self._due = client.round_trips + calls_before + 1
        self._action = action
        client.after_send = self._run_if_due

    def _run_if_due(self) -> None:
        if self._client.round_trips >= self._due and not self.is_done:
            self.is_done = True
            self._action()


async def work_until(plan: Plan, driver: Driver, node: Node, random: Random) -> None:
    while not plan.is_done:
        await random.choice([driver.add, driver.add, driver.check, driver.snapshot])(node)


@each_kind
@pytest.mark.parametrize("seed", range(EFFORT))
async def test_kills_of_the_server_lose_nothing(valkey, client, tmp_path, caplog, kind, seed):
    driver, random = kind("overlaying", tmp_path / "data"), Random(seed)

    async with driver.new_node() as node:
        await driver.add(node)
        for _ in range(KILLS):
            await work_until(Plan(client, random.randrange(20), valkey.save), driver, node, random)
            await driver.add(node)

            kill = Plan(client, random.randrange(40), valkey.restart)
            await work_until(kill, driver, node, random)
            await driver.add(node)
            await driver.check(node)

    assert len(rebuilds(caplog)) == KILLS
    assert all("the database has gone back" in text for text in rebuilds(caplog))

    client.run([b"FLUSHALL"])
    async with driver.new_node() as node:
        await driver.check(node)


async def save_in_some_runs(valkey: Valkey, driver: Driver, random: Random) -> list[bytes]:
    """Run the node up to three times, and return two saves of each run, the oldest first."""
    saves = []
    for _ in range(random.randint(1, 3)):
        async with driver.new_node() as node:
            for _ in range(2):
                for _ in range(random.randint(1, 10)):
                    await driver.add(node)
                saves.append(valkey.save())
    return saves


@each_kind
@pytest.mark.parametrize("seed", range(EFFORT))
async def test_saves_in_any_order_lose_nothing(valkey, client, tmp_path, caplog, kind, seed):
    """Each round saves in several runs, starts on one of those saves, and returns to another."""
    driver = kind("overlaying", tmp_path / "data")
    random = Random(seed)
    saves: list[bytes] = []
    async with driver.new_node() as node:
        await driver.add(node)

    for number in range(ROUNDS):
        # A rebuild moves the state to a new table, so only these saves have its rows.
        recent = await save_in_some_runs(valkey, driver, random)
        saves += recent

        # Chance alone seldom brings back a save that has more writes than the node's state.
        if number % 2:
            starting = recent[0]
            returning = recent[-1]
        else:
            starting = random.choice(recent)
            returning = random.choice(random.choice([recent, saves]))

        valkey.restart_from(starting)
        async with driver.new_node() as node:
            await driver.add(node)
            assert rebuilds(caplog) == []

            change = Plan(client, random.randrange(20), partial(valkey.restart_from, returning))
            await work_until(change, driver, node, random)
            await driver.add(node)
            await driver.check(node)

        assert ["the database has gone back" in text for text in rebuilds(caplog)] == [True]
        caplog.clear()

    client.run([b"FLUSHALL"])
    async with driver.new_node() as node:
        await driver.check(node)


@each_kind
async def test_a_call_that_the_client_repeats_is_no_alarm(client, tmp_path, caplog, kind):
    """The server runs each call of a command in turn, and its answer is lost."""
    driver = kind("overlaying", tmp_path / "data")

    def lose_answer() -> None:
        with client._socket.makefile("rb") as stream:
            stream.peek(1)
        raise ConnectionError

    async with driver.new_node() as node:
        for calls_before in range(8):
            plan = Plan(client, calls_before, lose_answer)
            while not plan.is_done:
                await driver.add(node)
            await driver.check(node)

    assert rebuilds(caplog) == []


@each_kind
async def test_an_outage_without_a_loss_is_no_alarm(valkey, client, tmp_path, caplog, kind):
    driver = kind("overlaying", tmp_path / "data")
    node = driver.new_node()
    await node.start()
    await driver.add(node)

    valkey.save()
    valkey.kill()
    with pytest.raises(DEngineError):
        await driver.send(node, 2)
    with suppress(StorageError):
        await node.stop()
    valkey.start()

    async with driver.new_node() as node:
        await driver.add(node)
        await driver.check(node)
    assert rebuilds(caplog) == []


@pytest.mark.parametrize(("kind", "most"), [(KeyValueDriver, 2), (MachineDriver, 6)])
async def test_the_round_trips_of_a_command(client, tmp_path, kind, most):
    driver = kind("overlaying", tmp_path / "data")

    async with driver.new_node() as node:
        for _ in range(3):
            await driver.add(node)
        before = client.round_trips
        for _ in range(10):
            await driver.add(node)

        assert client.round_trips - before <= 10 * most


ADD = """
import asyncio, os, pathlib, signal, sys
from dengine_sm import NodeBuilder
from support.servers import SERVERS, Ring, config_on
from support.valkey import Client

path, data_dir, first, last, kill_at = sys.argv[1:]
SERVERS["test"] = client = Client(path)

async def main():
    builder = NodeBuilder(config_on("overlaying", pathlib.Path(data_dir))).state_machine(Ring)
    async with builder.build() as node:
        for number in range(int(first), int(last) + 1):
            await node.execute(Ring.add, number)

        if kill_at:
            due = client.round_trips + int(kill_at)
            kill = lambda: os.kill(os.getpid(), signal.SIGKILL)
            client.after_send = lambda: client.round_trips == due and kill()
            await node.execute(Ring.add, int(last) + 1)

asyncio.run(main())
"""


def add_in_process(release: Release, valkey: Valkey, driver: Driver, *, kill_at="") -> None:
    """Let another process add three numbers, and kill it at a call of the next command."""
    data_dir = driver.config.node.data_dir
    paths = f"import sys; sys.path += {[str(TESTS), str(data_dir.with_name('site'))]}"
    numbers = driver.number + 1, driver.number + 3

    finished = release.run("-c", paths + ADD, valkey.path, data_dir, *numbers, kill_at)

    assert finished.returncode == (-signal.SIGKILL if kill_at else 0), finished.stderr
    assert "rebuilding" not in finished.stderr
    driver.number += 3


async def test_a_kill_between_a_write_and_its_confirmation_is_no_alarm(
    valkey, client, tmp_path, caplog
):
    driver = MachineDriver("overlaying", tmp_path / "data")
    add_in_process(Release(), valkey, driver, kill_at=5)

    async with driver.new_node() as node:
        driver.number += 1  # the command was in the log before its write
        await driver.check(node)

    assert rebuilds(caplog) == []


async def test_a_loss_is_noticed_in_the_rows_that_0_12_0_wrote(valkey, client, tmp_path, caplog):
    driver = MachineDriver("overlaying", tmp_path / "data")
    earlier = unpacked(tmp_path, RELEASE_0_12_0)

    add_in_process(earlier, valkey, driver)
    valkey.save()
    add_in_process(earlier, valkey, driver)

    async with driver.new_node() as node:
        await driver.check(node)
        assert rebuilds(caplog) == []

        valkey.restart()  # this loses the writes of 0.12.0, which have no numbers
        await driver.check(node)
        assert len(rebuilds(caplog)) == 1


async def test_the_last_release_may_write_before_and_between_runs(valkey, client, tmp_path, caplog):
    driver = MachineDriver("overlaying", tmp_path / "data")
    earlier = unpacked(tmp_path, LAST_RELEASE)

    for _ in range(2):
        add_in_process(earlier, valkey, driver)
        async with driver.new_node() as node:
            await driver.check(node)
            await driver.add(node)

    assert rebuilds(caplog) == []
