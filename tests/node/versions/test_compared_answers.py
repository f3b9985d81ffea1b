"""The hosts of a custom machine compare their answers through the shared log."""

import asyncio

import pytest
from node.answering_hosts import Store, alarms, differing, exchange, metric_of, stopped_by_a_tie
from node.answering_hosts import hosts as hosts
from support.polling import until_async
from support.tills import Dearer, Mistyped, Picky, Raised, WithReset
from support.wallets import crash

from dengine_sm import ProposalOutcomeUnknown, StateDivergenceError
from dengine_sm._tools.purge import purge
from dengine_sm.config import SnapshotSection
from dengine_sm.log import _answer_exchange
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._records import pack_answers
from dengine_sm.log.store import StoreFullError, StoreUnavailableError
from dengine_sm.node._internal import core_of
from dengine_sm.node._snapshots.when_due import Reason

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.slow
async def test_equal_answers_are_told_once_and_an_idle_host_appends_nothing(hosts):
    nodes = [await hosts.start(name) for name in "abc"]

    for command in b"5", b"refuse", b"", b"nothing", b"":
        await nodes[0].propose(command)
        await exchange(*nodes)
        await exchange(*nodes)

    assert hosts.told() == [(1, 1), (2, 2), (4, 4)]
    assert (differing(*nodes), await metric_of(nodes[0])) == ([False] * 3, 0)


async def test_a_host_also_tells_the_answers_that_its_own_callers_have_got(hosts):
    first, with_callers, idle = [await hosts.start(name) for name in "abc"]

    await with_callers.propose(b"5")
    await exchange(first, with_callers, idle)
    await first.propose(b"5")
    await exchange(first, with_callers, idle)

    assert hosts.told() == [(1, 1), (1, 1), (2, 2)]


async def test_a_vote_only_delays_the_checksum_of_a_hosts_own_callers(hosts):
    first, with_callers = await hosts.start("a"), await hosts.start("b")
    loser = await hosts.start("c", Picky)
    waiting = core_of(with_callers).manager.exchange
    await with_callers.propose(b"5")
    await exchange(first)
    await first.propose(b"-3")
    await with_callers.wait_ready()
    await loser.wait_ready()

    await core_of(first).manager.exchange._tell()
    await waiting.has_dispute.wait()
    await waiting._tell()
    with pytest.raises(StateDivergenceError):
        await loser.wait_stopped()
    await asyncio.sleep(5)
    await exchange(with_callers)

    assert [first_index for first_index, _ in hosts.told()].count(1) == 2


async def test_a_host_tells_its_answers_by_itself(hosts, monkeypatch):
    monkeypatch.undo()  # so that the timers fire
    old, new = await hosts.start("old"), await hosts.start("new", Dearer)

    await old.propose(b"100")

    await stopped_by_a_tie(old, new)


@pytest.mark.slow
async def test_a_command_that_is_sent_before_the_switch_stops_only_the_new_host(hosts):
    old, new = await hosts.start("old"), await hosts.start("new", WithReset)
    await new.propose(b"100")
    await exchange(old, new)
    assert differing(old, new) == [False, False]

    await new.propose(b"refuse")
    await exchange(old, new)

    with pytest.raises(StateDivergenceError, match="awaits its switch"):
        await new.wait_stopped()
    assert (await old.propose(b"2")).value == b"100"


@pytest.mark.slow
async def test_a_raised_version_raises_no_alarm(hosts, caplog):
    old = await hosts.start("old")
    await old.propose(b"100")
    await exchange(old)
    await old.stop()

    new = [await hosts.start(name, Raised) for name in ("old", "new")]
    await new[0].propose(b"100")
    await exchange(*new)

    assert (alarms(caplog), len(hosts.told())) == ([], 2)


async def test_a_host_that_a_command_stops_tells_the_answers_before_it(hosts):
    old = await hosts.start("old")
    await old.propose_many([b"100", b"-30"])
    with pytest.raises(ProposalOutcomeUnknown):
        await old.propose(b"ten")
    await old.stop()

    with pytest.raises(StateDivergenceError, match="log indexes 1 to 2 "):
        await hosts.start("new", Picky)


@pytest.mark.slow
async def test_a_replay_from_a_snapshot_compares_the_commands_just_after_it(hosts):
    old = await hosts.start("old")
    await old.propose(b"100")
    await old.take_snapshot()
    await old.propose(b"100")
    await exchange(old)
    await crash(old)

    with pytest.raises(StateDivergenceError, match="log index 2 "):
        await hosts.start("new", Dearer)


def advises_going_back(caplog):
    return ("answered this command before" in caplog.text, "self.entry" in caplog.text)


async def test_a_replay_that_raises_finds_the_answer_that_it_has_read_ahead(hosts, caplog):
    old = await hosts.start("old")
    await old.propose_many([b"101", b"5"])
    await exchange(old)
    await crash(old)

    with pytest.raises(AttributeError):
        await hosts.start("new", Mistyped)

    assert advises_going_back(caplog) == (True, False)


@pytest.mark.slow
async def test_a_host_that_raises_waits_for_the_answer_of_a_live_one(hosts, caplog):
    old, new = await hosts.start("old"), await hosts.start("new", Mistyped)

    await old.propose_many([b"101", b"5"])
    await until_async(lambda: core_of(old).log._follower.decoder.raised_at)
    await exchange(old)
    with pytest.raises(AttributeError):
        await new.wait_stopped()

    assert advises_going_back(caplog) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("vanishes", [False, True])
async def test_no_lines_are_printed_while_a_host_is_silent(hosts, caplog, monkeypatch, vanishes):
    async def members():
        return answers.pop() if answers else []

    old, new = await hosts.start("old"), await hosts.start("new", Mistyped)
    if vanishes:
        answers = [await (client := core_of(new).log._client).members()]
        monkeypatch.setattr(client, "members", members)

    await old.propose_many([b"101", b"5"])
    with pytest.raises(AttributeError):
        await new.wait_stopped()

    assert ("general check" in caplog.text, advises_going_back(caplog)) == (True, (False, False))


@pytest.mark.slow
async def test_hosts_that_all_raise_print_the_lines(hosts, caplog):
    nodes = [await hosts.start(name) for name in "ab"]

    with pytest.raises(ProposalOutcomeUnknown):
        await nodes[0].propose(b"ten")
    await asyncio.gather(*(one.wait_stopped() for one in nodes), return_exceptions=True)

    assert caplog.text.count("self.entry.index") == 2


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [StoreFullError("full"), StoreUnavailableError("away")])
async def test_a_full_store_or_an_outage_only_delays_the_comparison(hosts, monkeypatch, refusal):
    old, new = await hosts.start("old"), await hosts.start("new", Dearer)
    freed = []
    for node in old, new:
        monkeypatch.setattr(core_of(node).log._client, "make_room", lambda *one: freed.append(one))
    monkeypatch.setattr(Store, "refusal", refusal)
    await old.propose(b"100")
    await exchange(old, new)
    assert (differing(old, new), core_of(old).log.store.refused, freed) == ([False] * 2, 1, [])

    monkeypatch.setattr(Store, "refusal", None)
    await exchange(old, new)

    await stopped_by_a_tie(old, new)


@pytest.mark.slow
async def test_answers_bring_a_snapshot_forward_only_for_the_limit_of_the_store(hosts, monkeypatch):
    node = await hosts.start("a", snapshot=SnapshotSection(min_log_bytes=1 << 20))
    core = core_of(node)
    for _ in range(5):
        await node.propose(b"5")
        before = node.statistics().replay_bytes
        await exchange(node)
        assert node.statistics().replay_bytes == before

    assert core.snapshot_schedule.reason() is None
    monkeypatch.setattr(Store, "max_bytes", 3 * before + 1, raising=False)
    assert core.snapshot_schedule.reason() is Reason.SPACE


@pytest.mark.slow
async def test_a_purge_leaves_no_checksum_of_what_it_erased(hosts, caplog):
    nodes = [await hosts.start(name) for name in "ab"]
    await nodes[0].propose(b"1234")
    await exchange(*nodes)
    untold = await nodes[0].propose(b"5678")

    await purge(nodes[0])
    later = await nodes[0].propose(b"1")
    await exchange(*nodes)

    assert untold.index < later.index
    assert (hosts.told(), alarms(caplog)) == ([(later.index, later.index)], [])


@pytest.mark.slow
async def test_a_purge_also_deletes_a_checksum_that_arrives_meanwhile(hosts, monkeypatch):
    node = await hosts.start("a")
    await node.propose(b"1234")
    late, defragment = [pack_answers([Told(1, 1, 7, False, "lagging")])], node.defragment

    async def append_late():
        if late:
            await core_of(node).log._follower.tell(late.pop())
        await defragment()

    monkeypatch.setattr(type(node), "defragment", lambda _: append_late())
    await purge(node)

    assert (late, hosts.told()) == ([], [])


@pytest.mark.slow
async def test_a_host_that_was_cut_off_during_a_purge_keeps_the_erased_answers(hosts):
    node, away = await hosts.start("a"), await hosts.start("b")
    await away.propose(b"1234")
    store, is_back = core_of(away).log.store, asyncio.Event()
    store.until_back = is_back.wait
    await purge(node)
    await asyncio.sleep(_answer_exchange._STALE_S)

    telling = asyncio.create_task(core_of(away).manager.exchange._tell())
    await until_async(lambda: telling.done() or store.tails)
    is_back.set()
    await telling

    assert hosts.told() == []
