"""New code serves beside old hosts by the old rules, and all hosts switch at one log index."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from support.polling import until_async
from support.tills import Till
from support.variants import spread
from support.virtual_time import VirtualStore
from support.wallets import accepted_index, crash, node_of, rows, wallet

from dengine_sm import (
    ConfigError,
    SnapshotError,
    StateDivergenceError,
    Survives,
    UpgradeRequiredError,
)
from dengine_sm.config import SnapshotSection
from dengine_sm.errors import StorageFormatError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._records import Activity, Duty
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._commands.session_request import request_for
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import DEFAULT_ROLE, Purpose, Role
from dengine_sm.node._versions.hosts import HostVersions

pytestmark = pytest.mark.usefixtures("virtual_time")
in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])

CLIENT = Role(purpose=Purpose.TEMPORARY)
GRACE_S = 60


class Second(Till):
    """A till whose fee rises to 10 with its version."""

    snapshot_format = "till/2"
    readable_formats = same_commands_as = ("till/1",)

    @property
    def fee(self):
        return {"till/1": 1, "till/2": 10, "till/3": 20}[self.entry.format]


class Careless(Second):
    """The second version, which has lost the old rule for the amount 7."""

    def apply(self, command):
        return super().apply(b"8" if command == b"7" else command)


class Third(Second):
    snapshot_format = "till/3"
    readable_formats = ("till/1", "till/2")
    same_commands_as = ("till/2",)


class ThirdOfBoth(Third):
    same_commands_as = ("till/1", "till/2")


def second_wallet(survives=Survives.NOTHING, **members):
    """Return a wallet that rejects large amounts from the switch on."""

    def accepts(_, entry):
        return int(entry.data) < 1000 or entry.format == "wallet/1"

    return wallet(2, survives, **{"same_commands_as": ["wallet/1"], "accepts": accepts, **members})


@pytest.fixture
async def start(tmp_path):
    async def start(name, machine, role=DEFAULT_ROLE, **settings):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        node = node_of(machine, tmp_path / name, log, role, **settings)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


async def fee_at(node):
    """Deposit 100, and return the fee that the till has taken."""
    before = int(await node.query_bytes(b""))
    return before + 100 - int((await node.propose(b"100")).value)


def now_s():
    return asyncio.get_running_loop().time()


async def published(node):
    newest = await core_of(node).log.newest_published()
    return newest and newest.format


async def until_published(node, version):
    """Wait for a snapshot of a version, and return how many seconds that has taken."""
    began_s = now_s()
    while await published(node) != version:
        await asyncio.sleep(0.5)
    return now_s() - began_s


async def versions_in_log(node):
    return [*(await core_of(node).log.version_entries()).values()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("survives", "is_reproducible"), spread([Survives.NOTHING, Survives.KILL], [True, False])
)
async def test_all_hosts_switch_at_one_index(start, survives, is_reproducible, caplog):
    members = {"has_reproducible_snapshots": is_reproducible}
    hosts = {name: await start(name, wallet(1, survives, **members)) for name in "abc"}
    for name in hosts:
        await hosts[name].stop()
        hosts[name] = await start(name, second_wallet(survives, **members))
        assert (await hosts[name].propose(b"5000")).succeeded

    waited_s = await until_published(hosts["a"], "wallet/2")

    assert GRACE_S <= waited_s < GRACE_S + 10
    assert await versions_in_log(hosts["a"]) == [("wallet/1", "wallet/2", False)]
    assert not (await hosts["b"].propose(b"5000")).succeeded
    await hosts["c"].propose(b"7")
    for node in (*hosts.values(), await start("d", second_wallet(survives, **members))):
        assert await rows(node) == [[5000, "wallet/1"]] * 3 + [[7, "wallet/2"]]
    assert [one.getMessage() for one in caplog.records if one.levelname != "INFO"] == []


@pytest.mark.slow
async def test_slow_servers_do_not_lengthen_the_grace(start, monkeypatch):
    async def other_nodes(log, ask=SharedLog.other_nodes):
        await asyncio.sleep(2)
        return await ask(log)

    old, new = await start("old", Till), await start("new", Second)
    await old.stop()
    monkeypatch.setattr(SharedLog, "other_nodes", other_nodes)

    assert GRACE_S <= await until_published(new, "till/2") < GRACE_S + 25


@pytest.mark.slow
async def test_one_host_saves_after_the_switch_and_the_next_version_follows(start, tmp_path):
    class Counted(Second):
        def save(self, path):
            savers.update(name for name in "abc" if path.is_relative_to(tmp_path / name))
            super().save(path)

    savers = set()
    old = await start("old", Till)
    hosts = [await start(name, Counted) for name in "abc"]
    await old.propose(b"100")
    await old.stop()
    savers.clear()

    await until_published(hosts[0], "till/2")
    await asyncio.sleep(10)
    await crash(hosts[2])

    assert len(savers) == 1
    assert await fee_at(await start("c", Third)) == 10


@pytest.mark.slow
async def test_a_forgotten_old_host_holds_the_switch_up_and_takes_the_snapshots(start):
    old, new = await start("old", Till), await start("new", Second)
    client = await start("client", Till, CLIENT)

    await asyncio.sleep(2 * GRACE_S)

    assert (await fee_at(new), await fee_at(old)) == (1, 1)
    with pytest.raises(SnapshotError, match="the log has version 'till/1'"):
        await new.take_snapshot()
    await old.take_snapshot()
    assert (await published(new), new.status().snapshot) == ("till/1", None)

    old_name, new_name = (core_of(node).log.node_name for node in (old, new))
    for node in (old, new, client):
        switch = core_of(node).upgrade.switch
        assert switch.seen == HostVersions("till/1", {old_name: "till/1", new_name: "till/2"})
        assert (switch.seen.next_version, switch.seen.holding_up) == ("till/2", {old_name})
        assert switch.is_awaited

    await new.stop()
    await until_async(lambda: not core_of(old).upgrade.switch.is_awaited)


@pytest.mark.parametrize("is_reproducible", [False, True])
async def test_the_log_is_trimmed_while_the_switch_waits(start, is_reproducible):
    members = {"has_reproducible_snapshots": is_reproducible}
    snapshot = SnapshotSection(min_log_bytes=1)
    old = await start("old", wallet(1, **members), snapshot=snapshot)
    new = await start("new", second_wallet(**members), snapshot=snapshot)

    while old.status().first_index == 1:
        await new.propose_many([b"5000"] * 50)
        await asyncio.sleep(1)

    assert await rows(await start("later", second_wallet(**members))) == await rows(old)
    assert (await published(new), new.status().snapshot) == ("wallet/1", None)


@pytest.mark.slow
@pytest.mark.parametrize("end", [crash, lambda node: node.stop()], ids=["kill", "stop"])
@in_memory_and_on_disk
async def test_the_old_code_undoes_a_canary(start, survives, end, caplog):
    old = await start("old", wallet(1, survives))
    await (await start("canary", wallet(1, survives))).stop()
    canary = await start("canary", second_wallet(survives))
    await canary.propose(b"5000")
    await asyncio.sleep(2)
    await end(canary)
    canary = await start("canary", second_wallet(survives))
    await end(canary)

    undone = await start("canary", wallet(1, survives))
    await crash(old)
    restarted = await start("old", wallet(1, survives))
    await asyncio.sleep(GRACE_S + 10)

    assert await rows(undone) == await rows(restarted) == [[5000, "wallet/1"]]
    assert await versions_in_log(undone) == []
    assert "replayed by" not in caplog.text


@in_memory_and_on_disk
async def test_the_old_code_starts_in_the_new_directory_of_an_idle_canary(start, survives):
    await start("old", wallet(1, survives))
    await crash(await start("canary", second_wallet(survives)))

    assert await rows(await start("canary", wallet(1, survives))) == []


@pytest.mark.slow
async def test_careless_hosts_stop_only_themselves(start):
    old = await start("old", Till)
    careless = [await start(name, Careless) for name in "ab"]

    await careless[0].propose(b"7")

    for node in careless:
        with pytest.raises(StateDivergenceError, match="awaits its switch, so it stops only"):
            await node.wait_stopped()
    await crash(old)
    old = await start("old", Till)
    assert await old.query_bytes(b"") == b"6"

    # The error names these two ways on.
    assert await (await start("b", Till)).query_bytes(b"") == b"6"
    await old.take_snapshot()
    await until_published(old, "till/1")
    assert await (await start("a", Second)).query_bytes(b"") == b"6"


async def test_another_state_is_not_accepted_beside_an_old_host(start):
    old = await start("old", Till)
    await old.propose(b"7")
    await asyncio.sleep(2)
    with pytest.raises(StateDivergenceError) as refused:
        await start("new", Careless)

    with pytest.raises(ConfigError, match="while a host of 'till/1' is live"):
        await start("new", Careless, accept=accepted_index(refused.value))

    assert await fee_at(old) == 1


async def test_a_vote_of_old_hosts_awaits_no_new_host(start):
    class Edited(Till):
        fee = 5

    tied = [await start("a", Till), await start("b", Edited)]
    await start("new", Second)
    began_s = now_s()

    await tied[0].propose(b"100")

    for node in tied:
        with pytest.raises(StateDivergenceError, match="No answer has a majority"):
            await node.wait_stopped()
    assert now_s() - began_s < 3


@pytest.mark.slow
async def test_without_an_old_host_the_winners_of_a_vote_switch_at_once(start):
    old = await start("old", Till)
    right = [await start(name, Second) for name in "ab"]
    wrong = await start("c", Careless)
    await old.stop()
    await asyncio.sleep(15)

    await wrong.propose(b"7")

    with pytest.raises(StateDivergenceError, match="The majority publishes its state"):
        await wrong.wait_stopped()
    assert await until_published(right[0], "till/2") < 10
    assert await (await start("c", Second)).query_bytes(b"") == b"6"
    assert await fee_at(right[1]) == 10


@pytest.mark.slow
async def test_an_old_host_that_returns_within_the_grace_holds_the_switch_up_again(start):
    old, new = await start("old", Till), await start("new", Second)

    for _ in range(2):
        await crash(old)
        await asyncio.sleep(GRACE_S - 15)
        old = await start("old", Till)
        await asyncio.sleep(2)

    assert await fee_at(new) == 1


@pytest.mark.slow
async def test_a_client_neither_switches_nor_holds_the_switch_up(start):
    old = await start("old", Till)
    old_client, new_client = await start("a", Till, CLIENT), await start("b", Second, CLIENT)
    await old.stop()
    await asyncio.sleep(GRACE_S + 20)
    assert await fee_at(new_client) == 1

    new = await start("new", Second)
    await until_published(new, "till/2")

    assert await fee_at(new_client) == 10
    with pytest.raises(UpgradeRequiredError):
        await old_client.wait_stopped()


@pytest.mark.slow
async def test_a_client_in_the_directory_of_an_old_host_delays_the_switch_only(start, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._switch._RESTART_S", 30)
    old, new = await start("old", Till), await start("new", Second)
    await old.stop()
    await start("old", Till, CLIENT)

    assert await until_published(new, "till/2") > GRACE_S + 25


@pytest.mark.slow
async def test_daemonic_hosts_hold_up_only_the_switch_of_another_version(start, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._snapshots.turns.is_daemonic", lambda: True)
    old = await start("old", Till)
    new = [await start(name, Second) for name in "ab"]
    await asyncio.sleep(GRACE_S + 10)
    assert await fee_at(new[0]) == 1

    await old.stop()

    await until_published(new[0], "till/2")


def test_a_host_that_announces_no_version_counts_as_old():
    formats = {"silent": "", "second": "till/2", "third": "till/10", "gone": "till/1"}
    duties = {node: Duty(format, Activity.SERVES) for node, format in formats.items()}

    seen = HostVersions.of("till/1", duties, live={"silent", "second", "third", "client"})

    assert (seen.next_version, seen.holding_up) == ("till/2", {"silent"})
    assert seen.old_for("till/10") == {"silent", "second"}


@pytest.mark.parametrize("has_commands", [False, True])
@pytest.mark.parametrize("listed", [(), ("till/1",), ("till/2",)])
async def test_a_third_version_is_refused_before_the_switch(start, listed, has_commands):
    old, new = await start("old", Till), await start("new", Second)
    if has_commands:
        await old.propose(b"100")

    with pytest.raises(StorageFormatError, match="await its switch to 'till/2'"):
        await start("third", type("Third", (Third,), {"same_commands_as": listed}))

    assert (await fee_at(old), await fee_at(new)) == (1, 1)
    assert await fee_at(await start("third", Second)) == 1


@pytest.mark.slow
async def test_a_third_version_that_lists_both_follows_each_switch(start):
    old, second = await start("old", Till), await start("second", Second)
    third = await start("third", ThirdOfBoth)
    await second.stop()
    second = await start("second", Second)
    assert await fee_at(third) == 1

    await old.stop()
    await until_published(third, "till/2")
    assert await fee_at(third) == 10

    await second.stop()
    await until_published(third, "till/3")
    assert await fee_at(third) == 20


async def test_sessions_and_clients_of_a_listed_version_outlast_the_switch(start):
    def send(*envelope):
        return core_of(new).propose_envelope(Envelope.of(*envelope))

    old, new = await start("old", Till), await start("new", Second)
    session_id = int.from_bytes((await send(0, 0)).value)
    await send(session_id, 1, b"100")
    await old.stop()
    await until_published(new, "till/2")

    assert (await send(session_id, 1, b"100")).value == b"99"
    assert (await send(session_id, 2, b"100")).value == b"189"
    assert (await core_of(new).propose_envelope(request_for(["till/1"]))).succeeded


@in_memory_and_on_disk
async def test_a_host_that_is_down_across_the_switch_replays_by_both_rules(start, survives):
    old = await start("old", wallet(1, survives))
    await old.propose(b"1")
    await old.take_snapshot()
    unsaving = second_wallet(survives, generate_snapshot_data=fail_to_save)
    absent, present = await start("a", unsaving), await start("b", unsaving)
    await crash(absent)
    await old.propose(b"5000")
    await crash(old)
    while (await present.propose(b"6000")).succeeded:
        await asyncio.sleep(20)
    await present.propose(b"7")

    returned = await start("a", second_wallet(survives))

    assert await rows(returned) == await rows(present)
    assert (await rows(returned))[-2:] == [[6000, "wallet/1"], [7, "wallet/2"]]
    assert await until_published(returned, "wallet/2") < 10


async def fail_to_save(self, new_snapshot_dir, last_included):
    if last_included.index > 2:
        raise OSError("no room")
    return await wallet(1).generate_snapshot_data(self, new_snapshot_dir, last_included)
