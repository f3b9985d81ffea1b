"""Of hosts whose answers differ, the minority stops, and in a tie all do."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
from node.answering_hosts import Store, exchange, metric_of, stopped_by_a_tie
from node.answering_hosts import hosts as hosts
from support.polling import until_async
from support.tills import Dearer, Raised, Till
from support.wallets import crash, total, wallet

from dengine_sm import DEngineError, StateDivergenceError, Survives
from dengine_sm._base.system.clock import LogClock, SystemClock
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._answer_votes import winner_of
from dengine_sm.log._records import Position, RecordDecoder, pack_commands, pack_votes
from dengine_sm.log.store import Record, StoreUnavailableError
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._state.data_directory import DIVERGED
from dengine_sm.node._versions import refusals
from dengine_sm.node._versions.state_answers import STATE_ANSWERS

pytestmark = pytest.mark.usefixtures("virtual_time")

CLIENT = Role(purpose=Purpose.TEMPORARY)
in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])


def edited(survives):
    return wallet(1, survives, accepts=lambda _, entry: int(entry.data) < 1000)


async def outvoted(node):
    with pytest.raises(StateDivergenceError, match="The majority publishes its state"):
        await node.wait_stopped()


async def published_index(node):
    newest = await core_of(node).log.newest_published()
    return newest.last_included.index if newest else 0


async def until_published(node, after):
    while await published_index(node) <= after:
        await asyncio.sleep(0.1)


def without_votes(node):
    """Make a host ignore all votes and differences, so that the others wait for it in vain."""
    exchange = core_of(node).manager.exchange
    exchange._follower.decoder.on_vote = lambda vote: None
    note = exchange._note
    exchange._comparison._on_compared = lambda told, is_equal: is_equal and note(told, is_equal)
    return node


def decide_late(node):
    """Make a host count the votes only after the others have published their snapshot."""
    log = core_of(node).log
    other_nodes = log.other_nodes

    async def slowly():
        await asyncio.sleep(10)
        return await other_nodes()

    log.other_nodes = slowly


def vote_late(node):
    """Make a host neither begin nor join a vote for half a minute."""
    exchange = core_of(node).manager.exchange
    vote = exchange.vote

    async def slowly(*votes):
        await asyncio.sleep(30)
        await vote(*votes)

    exchange.vote = slowly


@pytest.mark.parametrize(
    ("host_names", "expected"),
    [
        ({"x/1": "a", "x/2": "b", "x/3": "c"}, "a and b against c, where this node is a"),
        ({"x/1": "a", "x/2": ""}, "a and x/2 against x/3, where this node is a"),
        ({"x/1": "a", "x/3": "a"}, "x/1 and x/2 against x/3, where this node is x/1"),
    ],
    ids=["named", "unnamed or of 0.15.0", "namesakes"],
)
def test_a_dispute_names_the_hosts(host_names, expected):
    own, *others = (
        Told(1, 1, 7, True, "x/1"),
        Told(1, 1, 7, True, "x/2"),
        Told(1, 1, 8, True, "x/3"),
    )

    assert refusals.dispute(own, others, host_names).endswith(f"differently: {expected}")


def test_a_chunk_ends_at_a_vote():
    vote = pack_votes([Told(1, 1, 7, True, "a")])
    commands = [("log", pack_commands(key, (0, 0), [b"1"])) for key in range(4)]
    contents = [*commands[:2], ("state", vote), *commands[2:]]
    records = [
        Record(position=at, tag=0, kind=kind, data=data, stored_ms=0)
        for at, (kind, data) in enumerate(contents, 1)
    ]
    decoder = RecordDecoder(Position(), 1, 1, "b", LogClock(SystemClock()), {})

    assert [item.entries.last_id.index for item in decoder.read(records)] == [2, 4]


@pytest.mark.parametrize(
    ("checksums", "expected"), [("112", 1), ("12", None), ("123", None), ("1123", 1), ("1", 1)]
)
def test_the_most_frequent_checksum_wins(checksums, expected):
    votes = {Told(1, 1, int(one), True, str(host)) for host, one in enumerate(checksums)}

    assert winner_of(votes) == expected


@in_memory_and_on_disk
@pytest.mark.parametrize("first_to_tell", [0, pytest.param(2, marks=pytest.mark.slow)])
async def test_one_edited_host_of_three_stops_only_itself(hosts, survives, first_to_tell):
    right = [await hosts.start(name, wallet(1, survives)) for name in "ab"]
    wrong = await hosts.start("c", edited(survives))
    await right[0].propose(b"5000")

    await exchange([*right, wrong][first_to_tell])
    await outvoted(wrong)
    await until_published(right[0], after=1)

    assert not (hosts.directory / "c" / DIVERGED).exists()
    assert [await metric_of(node) for node in right] == [1, 1]
    await right[1].propose(b"7")
    restarted = await hosts.start("c", wallet(1, survives))
    assert [await total(node) for node in (*right, restarted)] == [5007] * 3


@pytest.mark.slow
@in_memory_and_on_disk
async def test_under_load_an_outvoted_host_saves_no_state_after_the_majority(hosts, survives):
    async def write():
        while True:
            await right[0].propose(b"1")
            await asyncio.sleep(0.3)

    right = [await hosts.start(name, wallet(1, survives)) for name in "ab"]
    silent = without_votes(await hosts.start("silent", wallet(1, survives)))
    wrong = await hosts.start("c", edited(survives))
    decide_late(wrong)
    await right[0].propose(b"5000")
    writing = asyncio.create_task(write())

    await exchange(right[0])
    await outvoted(wrong)
    writing.cancel()
    await right[0].wait_ready()

    restarted = await hosts.start("c", wallet(1, survives))
    assert await total(restarted) == await total(silent) > 5000


@in_memory_and_on_disk
async def test_after_a_tie_the_accepted_host_gives_its_state_to_the_other(hosts, survives):
    right = await hosts.start("right", wallet(1, survives))
    wrong = await hosts.start("wrong", edited(survives))
    await right.propose(b"5000")

    await exchange(right)
    index = await stopped_by_a_tie(wrong, right)

    for name, machine in ("wrong", edited), ("right", edited), ("new", edited):
        with pytest.raises(StateDivergenceError, match="no host has published its state since"):
            await hosts.start(name, machine(survives))

    # Its saved state counts, and not a replay, although it now has the edited code too.
    accepted = await hosts.start("right", edited(survives), accept=index)
    others = [await hosts.start(name, edited(survives)) for name in ("wrong", "new")]
    await others[0].propose(b"7")
    await exchange(accepted, *others)
    assert [await total(node) for node in (accepted, *others)] == [5007] * 3


@pytest.mark.slow
async def test_a_snapshot_from_before_the_vote_does_not_settle_a_tie(hosts):
    right, wrong = await hosts.start("right"), await hosts.start("wrong", Dearer)
    await wrong.propose(b"100")
    await wrong.stop()
    index = await stopped_by_a_tie(right)

    with pytest.raises(StateDivergenceError):
        await hosts.start("wrong", Dearer)
    await hosts.start("right", accept=index)

    assert await (await hosts.start("wrong")).query_bytes(b"") == b"99"


@pytest.mark.slow
async def test_an_outvoted_host_that_never_stops_leaves_a_log_that_starts(hosts):
    right = [await hosts.start(name) for name in "ab"]
    wrong = without_votes(await hosts.start("c", Dearer))
    await wrong.propose(b"100")
    await exchange(wrong)
    await until_published(right[0], after=1)

    later = await wrong.propose(b"100")
    await exchange(wrong, *right)
    await until_published(right[0], after=later.index)

    for node in (*right, await hosts.start("new")):
        assert await node.query_bytes(b"") == b"198"


@pytest.mark.slow
async def test_a_host_that_has_lost_once_can_lose_again(hosts):
    right = [await hosts.start(name) for name in "ab"]
    wrong = await hosts.start("c", Dearer)
    await wrong.propose(b"100")
    await exchange(wrong)
    await outvoted(wrong)
    await until_published(right[0], after=1)

    wrong = await hosts.start("c", Dearer)
    later = await wrong.propose(b"100")
    await wrong.stop()
    await until_published(right[0], after=later.index)

    assert await (await hosts.start("c")).query_bytes(b"") == b"198"


@pytest.mark.slow
async def test_a_snapshot_of_the_others_lets_a_killed_edited_host_start(hosts):
    right, wrong = await hosts.start("a"), await hosts.start("c", Dearer)
    await wrong.propose(b"100")
    await crash(wrong)
    await exchange(right)
    with pytest.raises(StateDivergenceError, match="accept nothing: run 'dengine-sm snapshot'"):
        await hosts.start("c")

    await right.take_snapshot()

    assert await (await hosts.start("c")).query_bytes(b"") == b"99"


async def test_a_snapshot_of_the_empty_log_does_not_hide_its_version(hosts):
    class KeepsTheOldRule(Raised):
        same_commands_as = (Till.snapshot_format,)
        fee = property(lambda self: 1 if self.entry.format == Till.snapshot_format else 10)

    old = await hosts.start("old")
    await old.take_snapshot()
    await old.propose(b"100")
    await exchange(old)

    new = await hosts.start("new", KeepsTheOldRule)

    assert await new.query_bytes(b"") == b"99"
    assert (await new.propose(b"100")).value == b"198"


@pytest.mark.slow
async def test_a_host_that_has_only_replayed_the_commands_stops_only_itself(hosts):
    service = await hosts.start("service")
    await service.propose(b"100")
    canary = await hosts.start("canary", Dearer)

    await exchange(service)

    with pytest.raises(StateDivergenceError, match="the replay of the entry at log index 1 "):
        await canary.wait_stopped()
    assert (await service.propose(b"1")).value == b"99"


@pytest.mark.slow
async def test_an_edited_client_has_no_vote_and_stops_only_itself(hosts):
    host = await hosts.start("host")
    client = await hosts.start("client", Dearer, CLIENT)
    await client.propose(b"100")

    await exchange(client, host)

    with pytest.raises(StateDivergenceError, match="This process is a client"):
        await client.wait_stopped()
    assert (hosts.told(), hosts.told("votes/1")) == ([(1, 1)], [])
    assert (await host.propose(b"1")).value == b"99"


@pytest.mark.slow
async def test_a_client_awaits_the_vote_that_ends_a_tie(hosts):
    wrong, right, late = [await hosts.start(*one) for one in (("a", Dearer), ("b",), ("c",))]
    client = await hosts.start("client", Till, CLIENT)
    vote_late(late)
    await client.propose(b"100")

    await exchange(wrong)
    await outvoted(wrong)

    assert [(await node.propose(b"1")).value for node in (right, client)] == [b"99"] * 2


@pytest.mark.slow
async def test_a_client_that_agrees_with_the_majority_keeps_running(hosts):
    wrong, *_ = [await hosts.start(*one) for one in (("a", Dearer), ("b", Till), ("c", Till))]
    client = await hosts.start("client", Till, CLIENT)
    await client.propose(b"100")

    await exchange(wrong)
    await outvoted(wrong)

    assert (await client.propose(b"1")).value == b"99"


@pytest.mark.slow
async def test_a_vote_is_repeated_after_an_outage(hosts, monkeypatch):
    async def append(self, key, kind, data, after):
        if b"votes/1" in data and is_down:
            refused.append(key)
            raise StoreUnavailableError("away")
        return await real_append(self, key, kind, data, after)

    real_append, is_down, refused = Store.append, True, []
    monkeypatch.setattr(Store, "append", append)
    wrong, *right = [await hosts.start(*one) for one in (("a", Dearer), ("b",), ("c",))]
    await wrong.propose(b"100")
    await exchange(right[0])
    await until_async(lambda: len({*refused}) > 1, timeout_s=100, interval_s=1)

    is_down = False

    await outvoted(wrong)


@pytest.mark.slow
@pytest.mark.parametrize("end", [crash, lambda node: node.stop()], ids=["failure", "stop"])
async def test_a_host_that_ends_during_a_vote_publishes_nothing(hosts, end):
    right = [await hosts.start(name) for name in "ab"]
    without_votes(await hosts.start("silent"))
    wrong = await hosts.start("c", Dearer)
    await wrong.propose(b"100")
    await exchange(right[0])
    await until_async(lambda: core_of(wrong).manager.exchange.votes.undecided)
    await core_of(wrong).manager.exchange._tell()
    assert hosts.told() == [(1, 1)]

    with suppress(DEngineError):
        await end(wrong)
    await until_published(right[0], after=1)

    assert await (await hosts.start("c")).query_bytes(b"") == b"99"


# Answers that no host has compared yet


async def test_a_client_logs_the_checksums_of_its_answers_if_no_host_runs(hosts):
    await (await hosts.start("host")).stop()
    client = await hosts.start("client", Till, CLIENT)
    await client.propose(b"100")
    await client.stop()

    with pytest.raises(StateDivergenceError, match="the replay of the entry at log index 1 "):
        await hosts.start("host", Dearer)


@pytest.mark.slow
async def test_the_checksum_of_an_edited_client_stops_no_host(hosts, monkeypatch):
    host = await hosts.start("host")
    client = await hosts.start("client", Dearer, CLIENT)
    monkeypatch.setattr(
        core_of(client).snapshotter.turns, "has_other_host", AsyncMock(return_value=False)
    )
    await client.propose(b"100")

    await client.stop()
    await until_published(host, after=1)

    assert "against a client" in host.status().divergence
    assert await (await hosts.start("new")).query_bytes(b"") == b"99"


@pytest.mark.slow
async def test_a_client_that_accepts_a_replay_leaves_the_way_back_open(hosts):
    host = await hosts.start("host")
    await host.propose(b"100")
    await exchange(host)
    await crash(host)
    await asyncio.sleep(20)

    client = await hosts.start("client", Dearer, CLIENT, accept=1)
    await client.propose(b"100")
    await client.stop()

    assert await (await hosts.start("host")).query_bytes(b"") == b"198"


async def test_a_machine_in_memory_deletes_the_checksums_of_its_earlier_state(hosts):
    on_disk = await hosts.start("a", wallet(1, Survives.KILL))
    await on_disk.propose(b"5000")
    await crash(on_disk)
    checksums = hosts.directory / "a" / STATE_ANSWERS
    assert checksums.exists()

    await hosts.start("a", wallet(1))

    assert not checksums.exists()


async def test_a_restart_logs_the_checksums_that_a_kill_has_left_out(hosts):
    killed = await hosts.start("a")
    await killed.propose(b"100")
    await crash(killed)

    await exchange(await hosts.start("a"))

    with pytest.raises(StateDivergenceError, match="the replay of the entry at log index 1 "):
        await hosts.start("b", Dearer)


@pytest.mark.parametrize("is_edited", [True, False])
async def test_a_state_on_disk_is_compared_with_the_checksums_after_its_kill(
    hosts, caplog, is_edited
):
    right = await hosts.start("a", wallet(1, Survives.KILL))
    killed = await hosts.start(
        "c", edited(Survives.KILL) if is_edited else wallet(1, Survives.KILL)
    )
    await right.propose_many([b"5000", b""])
    await killed.wait_ready()
    await crash(killed)
    await right.propose(b"7")
    await exchange(right)

    assert await total(await hosts.start("c", wallet(1, Survives.KILL))) == 5007
    assert ("rebuilding the state: a start has ended" in caplog.text) == is_edited
