"""One edited host stops only itself, also beside hosts that are slow, stop or have restarted."""

import asyncio
import json
import pickle

import pytest
from simulation import world
from simulation.cluster import scenario
from simulation.journal import UncomparedLines
from simulation.world import current

from dengine_sm import Node, SimpleStateMachine, StateDivergenceError
from dengine_sm.log._records import Activity, Duty

pytestmark = pytest.mark.slow


class Right(UncomparedLines):
    def apply(self, command):
        while current() and getattr(current().process.host, "is_busy", False):
            world.sleep(0.1)  # as in a long save, the heartbeats go on
        return super().apply(command)


class Edited(Right):
    def fee(self):
        return 2


class ComparedRight(Right):
    has_reproducible_snapshots = True


class ComparedEdited(Edited):
    has_reproducible_snapshots = True


both_kinds = pytest.mark.parametrize(
    ("right", "edited"), [(Right, Edited), (ComparedRight, ComparedEdited)]
)


async def join(cluster, *machines):
    return [(await cluster.start(machine, 1))[0] for machine in machines]


async def add_line(host):
    await host.call(lambda node: node.propose(b"1"))


async def fees_on(host):
    lines = json.loads(await host.call(lambda node: node.query_bytes(b"")))
    return [fee for *_, fee in lines]


async def failure_of(host, within_s):
    with pytest.raises(StateDivergenceError) as raised:
        await asyncio.wait_for(host.service.call(Node.wait_stopped), within_s)
    host.service.end()
    return str(raised.value)


async def begin_a_tie(cluster, right=Right, edited=Edited):
    """Return a right, a silent and an edited host, whose vote has been tied for some seconds."""
    hosts = first, slow, _ = await join(cluster, right, right, edited)
    slow.is_busy = True
    await add_line(first)
    await asyncio.sleep(8)
    return hosts


@both_kinds
@scenario
async def test_a_slow_host_ends_a_tie_and_commands_pause_meanwhile(cluster, right, edited):
    first, slow, wrong = await begin_a_tie(cluster, right, edited)
    writing = asyncio.create_task(add_line(first))
    await asyncio.sleep(45)
    assert not writing.done()

    slow.is_busy = False

    assert "a and b, where this node is c." in await failure_of(wrong, 2)
    await writing
    assert [await fees_on(host) for host in (first, slow)] == [[1, 1]] * 2
    status = await first.call(Node.describe_log)
    assert status["divergence"].endswith("differently: a and b against c, where this node is a")


@scenario
async def test_a_tie_waits_for_a_slow_host_that_is_stopping(cluster):
    first, slow, wrong = await join(cluster, Right, Right, Edited)
    await slow.call(lambda node: node._core.snapshotter.turns.leave())
    slow.is_busy = True
    await add_line(first)
    await asyncio.sleep(8)

    slow.is_busy = False

    assert "The majority publishes" in await failure_of(wrong, 2)
    assert await fees_on(first) == [1]


@scenario
async def test_a_tie_waits_for_a_host_whose_save_stops_its_heartbeats(cluster):
    first, slow, wrong = await join(cluster, Right, Right, Edited)
    saving = Duty(Right.snapshot_format, Activity.SAVES)
    await slow.call(lambda node: node._core.snapshotter.turns.log.tell_duty(saving))

    with slow.paused():  # as in a `save` that holds the GIL
        await add_line(first)
        await asyncio.sleep(20)

    assert "The majority publishes" in await failure_of(wrong, 5)
    assert [await fees_on(host) for host in (first, slow)] == [[1]] * 2


@scenario
async def test_a_host_that_is_outvoted_during_its_turn_to_save_gives_it_up(cluster):
    async def take_turn(node):
        turns = node._core.snapshotter.turns
        async with turns.turn(turns.log):
            pass

    first, _, wrong = await join(cluster, Right, Right, Edited)
    saving = Duty(Edited.snapshot_format, Activity.SAVES)
    await wrong.call(lambda node: node._core.snapshotter.turns.log.tell_duty(saving))

    await add_line(first)
    await failure_of(wrong, 10)

    await asyncio.wait_for(first.call(take_turn), 5)


@scenario
async def test_a_tie_stops_the_hosts_after_a_minute(cluster):
    first, slow, wrong = await begin_a_tie(cluster)

    for host in first, wrong:
        assert "No answer has a majority" in await failure_of(host, 56)
    slow.is_busy = False

    await asyncio.sleep(3)
    await first.start()
    assert await fees_on(first) == [1]


@scenario
async def test_a_tie_awaits_no_host_that_has_died(cluster):
    first, slow, wrong = await begin_a_tie(cluster)

    slow.kill()
    slow.is_busy = False

    for host in first, wrong:
        assert "No answer has a majority" in await failure_of(host, 10)


@pytest.mark.parametrize("has_caller", [False, True])
@scenario
async def test_a_stop_does_not_wait_for_a_tie_and_its_vote_counts(cluster, has_caller):
    first, slow, wrong = await begin_a_tie(cluster)
    if has_caller:
        writing = asyncio.create_task(add_line(first))
        writing.add_done_callback(asyncio.Task.exception)
        await asyncio.sleep(1)

    await asyncio.wait_for(first.service.stop(), 2)
    first.service.end()

    assert len(first.service.node._core.manager.snapshots.list()) == 1
    assert cluster.servers.published_index == 0
    slow.is_busy = False
    assert "The majority publishes" in await failure_of(wrong, 2)
    await asyncio.sleep(3)
    await first.start()
    assert await fees_on(first) == [1] * (1 + has_caller)


@pytest.mark.parametrize("right_hosts", [1, 2], ids=["in a tie", "by a majority"])
@scenario
async def test_a_host_that_is_outvoted_during_its_stop_ends_at_once(cluster, right_hosts):
    first, *_ = await join(cluster, *[Right] * right_hosts)
    slow, wrong = await join(cluster, Right, Edited)
    slow.is_busy = True
    await add_line(first)
    await asyncio.sleep(2)

    await asyncio.wait_for(wrong.service.stop(), 4)

    assert isinstance(wrong.service.failure, StateDivergenceError)
    slow.is_busy = False


@scenario
async def test_a_host_that_stops_before_it_has_counted_the_votes_keeps_its_state(cluster):
    slow, wrong = await join(cluster, Right, Edited)
    await slow.call(lambda node: node.propose(b"compute 0"))
    [first] = await join(cluster, Right)  # after a replay, it leaves its last snapshot to others
    slow.is_busy = True
    await add_line(first)
    while not first.service.node._core.manager.custom.votes.undecided:
        await asyncio.sleep(0.05)

    await first.service.stop()

    assert first.service.failure is None
    assert len(first.service.node._core.manager.snapshots.list()) == 1
    slow.is_busy = False
    await failure_of(wrong, 2)


@both_kinds
@pytest.mark.parametrize("restarted", ["ab", "a", "b"])
@scenario
async def test_a_vote_on_entries_before_a_snapshot_stops_no_right_host_and_no_start(
    cluster, right, edited, restarted
):
    *hosts, wrong = await join(cluster, right, right, edited)
    wrong.is_busy = True
    await add_line(hosts[0])
    await asyncio.sleep(2)
    await hosts[0].call(Node.take_snapshot)
    for host in hosts:
        if host.name in restarted:
            await host.stop()
            await host.start()
    await add_line(hosts[0])

    wrong.is_busy = False

    assert "accept_replay_until" not in await failure_of(wrong, 5)
    await asyncio.sleep(5)  # a right host that was in the tie loads the published state
    await add_line(hosts[1])
    hosts += await join(cluster, right)
    assert [await fees_on(host) for host in hosts] == [[1, 1, 1]] * 3


class Rooms(SimpleStateMachine):
    def __init__(self):
        self.rooms = {}

    def apply(self, command):
        before = self.rooms.get("blue")
        self.rooms["blue"] = {"team": command.decode(), "state": "booked"}
        return pickle.dumps((before, self.rooms["blue"]), protocol=5)

    def query(self, query):
        return repr(self.rooms).encode()

    def save(self, path):
        path.write_text(json.dumps(self.rooms))

    def load(self, path):
        self.rooms = json.loads(path.read_text())


@scenario
async def test_a_refused_replay_names_the_host_and_each_way_out_in_a_paragraph(cluster):
    [first] = await join(cluster, Right)
    await add_line(first)
    await asyncio.sleep(2)

    with pytest.raises(StateDivergenceError) as raised:
        await join(cluster, Edited)

    what, causes, *ways_out = str(raised.value).split("\n\n")
    assert "gave another answer than the node a gave" in what
    assert all(cause in causes for cause in ("pickle", "hash()", "another Python"))
    assert ways_out[-1].startswith("If the data is only for development, you may instead delete")


@scenario
async def test_the_error_about_a_pickled_answer_names_pickle(cluster):
    [first] = await join(cluster, Rooms)
    await first.call(lambda node: node.propose(b"sales"))
    await first.call(Node.take_snapshot)
    [second] = await join(cluster, Rooms)

    await first.call(lambda node: node.propose(b"legal"))

    for host in first, second:
        assert "An answer is a pickle" in await failure_of(host, 5)
