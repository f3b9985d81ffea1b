"""The recipe's sessions outlast stalls and still end. All waits here are in virtual time."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from recipes import sessions
from recipes.sessions import TICK_MS, TTL_MS, Sessions
from simulation import world
from simulation.cluster import scenario
from support.applications import node_of
from support.shell import Shell

from dengine_sm import DEngineError, Entry, Rejected, connect, connect_async, pass_time

STALL_S = 20
TTL_S = TTL_MS / 1000
TICK_S = TICK_MS / 1000


class Slow(Sessions):
    """Stalls in the command `slow`, and in the first `save` after `slow save`."""

    snapshot_format = "slow/1"
    _stalls_in_save = False

    def apply(self, command):
        if command == b"slow":
            world.sleep(STALL_S)
        elif command == b"slow save":
            self._stalls_in_save = True
        else:
            return super().apply(command)
        return None

    def save(self, path):
        if self._stalls_in_save:
            self._stalls_in_save = False
            world.sleep(STALL_S)
        super().save(path)


async def live_on(node):
    return json.loads(await node.query_bytes(b"live"))


@asynccontextmanager
async def repeating(send, pause_s, callers=1):
    """Let each caller await `send()` again and again during a block."""

    async def repeat():
        while True:
            with suppress(DEngineError):
                await send()
            await asyncio.sleep(pause_s)

    tasks = [asyncio.create_task(repeat()) for _ in range(callers)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def slow_command(node):
    await node.propose(b"slow")


async def slow_command_while_others_arrive(node):
    async def send_after(delay_s):
        await asyncio.sleep(delay_s)
        await node.propose(b"other")

    await asyncio.gather(node.propose(b"slow"), *(send_after(n / 5) for n in range(5 * STALL_S)))


async def slow_save(node):
    await node.propose(b"slow save")
    await node.take_snapshot()


@pytest.mark.parametrize("stall", [slow_command, slow_command_while_others_arrive, slow_save])
async def test_a_renewed_session_outlasts_a_stall_and_a_silent_one_ends(
    virtual_time, tmp_path, stall
):
    async with node_of(Slow, tmp_path) as node:
        await node.propose_many([b"open renewed", b"open silent"])

        async with repeating(lambda: node.propose(b"beat renewed"), pause_s=TTL_S - 2):
            await asyncio.sleep(0.9)
            await stall(node)
            await asyncio.sleep(TTL_S + TICK_S)

            assert await live_on(node) == ["renewed"]


@pytest.mark.parametrize("command", [b"open busy", b"nonsense"])
def test_a_session_ends_although_commands_precede_each_tick(command):
    """Under load, a tick shares its batch, and so its time, with other commands."""
    machine = Sessions()

    def apply_entry(elapsed_ms, data):
        due_ms = machine.next_deadline()
        machine.entry = Entry(index=1, term=1, time_ms=0, elapsed_ms=elapsed_ms, data=data)
        if due_ms is not None and due_ms <= elapsed_ms:
            machine.on_deadline()
        if data:
            with suppress(Rejected):
                machine.apply(data)

    apply_entry(0, b"open silent")
    for elapsed_ms in range(TICK_MS, TTL_MS + 1, TICK_MS):
        assert "silent" in machine.ends_ms
        apply_entry(elapsed_ms, command)
        apply_entry(elapsed_ms, b"")

    assert "silent" not in machine.ends_ms


async def test_a_node_awaits_its_empty_entry_before_it_appends_the_next(virtual_time, tmp_path):
    """The guarantees state this, and that `entry.data` is empty at such an entry."""
    seen = []

    class Recorder(Slow):
        def on_deadline(self):
            seen.append(self.entry)
            super().on_deadline()

    async with node_of(Recorder, tmp_path) as node:
        await node.propose(b"open a")
        stall = await node.propose(b"slow")
        await asyncio.sleep(0.1)

    first, second, *_ = seen
    assert (first.index, first.data) == (stall.index + 1, b"")
    assert (second.index, second.data) == (stall.index + 2, b"")
    assert first.elapsed_ms < 1000 * STALL_S <= second.elapsed_ms


async def test_the_node_appends_nothing_once_the_last_session_has_ended(virtual_time, tmp_path):
    async with node_of(Sessions, tmp_path) as node:
        opened = await node.propose(b"open a")
        await asyncio.sleep(200)

        assert await live_on(node) == []
        assert node.last_applied.index <= opened.index + TTL_MS // TICK_MS + 1


async def test_a_restart_keeps_the_rest_of_a_session(virtual_time, tmp_path):
    async with node_of(Sessions, tmp_path) as node:
        await node.propose(b"open z")
        await asyncio.sleep(2)
        await node.propose(b"open a")
    await asyncio.sleep(100)

    async with node_of(Sessions, tmp_path) as node:
        assert await live_on(node) == ["a", "z"]
        await asyncio.sleep(TTL_S - 2 + TICK_S)
        assert await live_on(node) == ["a"]


def propose(host, command):
    return host.call(lambda node: node.propose(command))


@pytest.mark.parametrize("trouble", ["slow command", "outage of the log", "another host is paused"])
@scenario
async def test_a_renewed_session_outlasts_a_stall_of_a_cluster(cluster, trouble):
    first, second, own = await cluster.start(Slow, 3)
    await propose(own, b"open renewed")
    await propose(own, b"open silent")

    async with repeating(lambda: propose(own, b"beat renewed"), pause_s=TTL_S - 2):
        await asyncio.sleep(0.9)
        if trouble == "slow command":
            await second.call(slow_command_while_others_arrive)
        elif trouble == "outage of the log":
            with first.cut_off(), second.cut_off(), own.cut_off():
                await asyncio.sleep(STALL_S)
        else:
            with first.paused():
                await asyncio.sleep(STALL_S)
        await asyncio.sleep(15)

        for host in first, second, own:
            assert await host.call(live_on) == ["renewed"]


@scenario
async def test_a_session_ends_on_a_busy_cluster_whose_first_host_was_killed(cluster):
    first, left = await cluster.start(Sessions, 2)
    first.kill()

    async with repeating(lambda: propose(left, b"open busy"), pause_s=0, callers=8):
        await propose(left, b"open silent")
        await asyncio.sleep(TTL_S + 2 * TICK_S)

        assert await left.call(live_on) == ["busy"]


@pytest.mark.parametrize("opened_ms", [0, 1, 499, 777, 60_000])
def test_a_session_ends_after_its_ttl_and_within_a_tick(opened_ms):
    machine = Sessions()
    pass_time(machine, opened_ms)
    machine.apply(b"open a")

    pass_time(machine, TTL_MS - 1)
    assert machine.query(b"live") == b'["a"]'
    pass_time(machine, TICK_MS)

    with pytest.raises(Rejected, match="the session 'a' is not live; open a new one"):
        machine.apply(b"beat a")


BAD_COMMANDS = [
    b"open",
    b"open ",
    b"open \xff",
    b"open a b",
    b"open " + b"a" * 201,
    b"beat b",
    b"x",
]


def test_bad_commands_are_rejected(tmp_path):
    with connect(Sessions, tmp_path) as service, service.serve():
        outcomes = service.execute_many(BAD_COMMANDS, return_exceptions=True)

        assert all(isinstance(outcome, Rejected) for outcome in outcomes)
        assert service.query(b"live") == b"[]"


async def test_an_async_caller_sees_a_session_end(tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "TTL_MS", 1)
    monkeypatch.setattr(sessions, "TICK_MS", 1)

    async with connect_async(Sessions, tmp_path) as service, service.serve():
        await service.execute(b"open a")
        async for answer in service.watch(b"live"):
            if answer == b"[]":
                break

        with pytest.raises(Rejected, match="is not live"):
            await service.execute(b"beat a")


@pytest.mark.slow
def test_the_recipe_passes_the_kit(tmp_path):
    recipes = Path(sessions.__file__).parent
    shell = Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=str(recipes))
    commands = ["open a", "beat a", "open b", "beat c", "nonsense"]
    examples = " ".join(f"--command '{command}'" for command in commands)

    output = shell.run(
        f"dengine-sm conformance sessions:Sessions {examples} --query live --profile quick"
    )

    assert output.endswith("verdict: passed")
