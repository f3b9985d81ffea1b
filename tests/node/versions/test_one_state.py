"""After a change of version, all hosts of a shared log end with one state."""

import asyncio
import json
import logging
from unittest.mock import patch

import pytest
from support.polling import until_async
from support.tills import Till
from support.upgrades import (
    CLIENT,
    careless,
    drawing,
    load_on,
    named_hosts,
    published_format,
    slow,
    versions_at,
)
from support.virtual_time import VirtualStore
from support.wallets import Wallet, accepted_index, crash, rows, wallet

from dengine_sm import CommitLogError, SnapshotError, StateDivergenceError, Survives
from dengine_sm.errors import StorageFormatError
from dengine_sm.node import _conversions
from dengine_sm.node._internal import core_of
from dengine_sm.node._versions.hosts import HostVersions

pytestmark = pytest.mark.usefixtures("virtual_time")
in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
compared_or_not = pytest.mark.parametrize("is_reproducible", [False, True])

OLD_ROW = [100, "wallet/1"]


@pytest.fixture
async def start(tmp_path):
    async with named_hosts(tmp_path) as start:
        yield start


async def roll_out(start, old, new, names="abc"):
    """Upgrade hosts one at a time, with a deposit before each, and return the new hosts."""
    hosts = {name: await start(name, old) for name in names}
    for name in names:
        await hosts[names[-1]].propose(b"100")
        await hosts[name].stop()
        hosts[name] = await start(name, new)
    return hosts


async def canary_with_a_wrong_state(start, new, survives=Survives.NOTHING):
    """Return a canary that has negated one deposit, and the upgraded host, which has not."""
    old = await start("upgraded", wallet(1, survives))
    canary = await start("canary", new)
    await old.propose(b"100")
    await old.stop()
    upgraded = await start("upgraded", careless(survives))
    assert await rows(canary) == [[-100, "wallet/1"]]
    return canary, upgraded


async def until_settled(*hosts):
    await until_async(lambda: not any(core_of(host).conversions.is_pending for host in hosts))


def delay_adoption(host):
    """Keep a host from settling by itself, as a long wait for its turn does."""

    async def never_due():
        return False

    core_of(host).conversions._is_due = never_due


def slowly_loading(survives, loading, **members):
    """Return a careless version whose installs take a second, and count in `loading` meanwhile."""

    async def install(self, metadata, path):
        await Wallet.apply_snapshot_from_file(self, metadata, path)
        if self.len() and "trial" not in str(self.directory):
            loading.append(loading[-1] + 1)
            await asyncio.sleep(1)
            loading.append(loading[-1] - 1)

    return careless(survives, apply_snapshot_from_file=install, **members)


@in_memory_and_on_disk
@compared_or_not
async def test_careless_hosts_adopt_the_state_of_the_old_rules_in_turns_and_fail_no_call(
    start, survives, is_reproducible
):
    loading = [0]
    members = {"has_reproducible_snapshots": is_reproducible}
    new = slowly_loading(survives, loading, **members)
    hosts = await roll_out(start, wallet(1, survives, **members), new)
    assert await rows(hosts["a"]) != await rows(hosts["c"])
    await asyncio.sleep(55)

    del loading[1:]
    async with load_on(hosts) as outcomes:
        await asyncio.sleep(25)

    first, *others = [await rows(host) for host in hosts.values()]
    assert others == [first, first]
    assert first[:3] == [OLD_ROW] * 3
    assert outcomes == {"ok": len(first) - 3}
    assert loading == [0, 1, 0, 1, 0, 1, 0]
    assert await published_format(hosts["a"]) == "wallet/2"


async def test_hosts_with_a_state_on_a_server_adopt_and_leave_no_second_state(start):
    server = {}

    def begin(self):
        self.state = server.setdefault(self.directory, [0, 0, []])

    def store(self, state):
        self.state = server[self.directory] = state

    def destroy(self):
        server.pop(self.directory, None)

    members = {"start": begin, "store": store, "destroy_state": destroy}
    old = wallet(1, Survives.KILL, **members)
    hosts = await roll_out(start, old, careless(Survives.KILL, **members))

    await hosts["a"].switch_version()
    await until_settled(*hosts.values())

    assert [await rows(host) for host in hosts.values()] == [[OLD_ROW] * 3] * 3
    assert len(server) == 3


async def test_a_host_that_has_not_switched_rebuilds_before_it_publishes(start):
    canary, upgraded = await canary_with_a_wrong_state(start, careless())

    await upgraded.switch_version()
    await crash(upgraded)
    await until_async(lambda: core_of(canary).conversions.is_pending)
    await until_settled(canary)

    assert await rows(canary) == await rows(await start("third", careless())) == [OLD_ROW]


@pytest.mark.parametrize("call", ["take_snapshot", "backup", "defragment"])
async def test_a_snapshot_on_request_just_after_the_switch_has_the_common_state(start, call):
    canary, upgraded = await canary_with_a_wrong_state(start, careless())
    delay_adoption(canary)
    delay_adoption(upgraded)
    await upgraded.switch_version()
    await canary.wait_ready()

    if call == "backup":
        assert [piece async for piece in canary.backup()]
    else:
        await getattr(canary, call)()

    assert await published_format(canary) == "wallet/2"
    assert await rows(await start("third", careless())) == [OLD_ROW]


async def test_a_host_that_has_not_rebuilt_skips_the_snapshot_marks_of_others(start):
    canary, upgraded = await canary_with_a_wrong_state(start, careless())
    delay_adoption(canary)
    await upgraded.switch_version()
    await crash(upgraded)

    await core_of(canary).log.request_snapshot()
    await asyncio.sleep(30)

    assert await published_format(canary) == "wallet/1"


@in_memory_and_on_disk
@pytest.mark.parametrize("moment", ["before the entry", "after the entry", "with a later snapshot"])
async def test_a_host_that_is_down_returns_with_the_common_state(start, survives, moment):
    canary, upgraded = await canary_with_a_wrong_state(start, careless(survives), survives)
    delay_adoption(canary)
    if moment == "before the entry":
        await crash(canary)

    await upgraded.switch_version()
    await until_settled(upgraded)
    await upgraded.propose(b"7")
    if moment != "before the entry":
        assert await rows(canary) != await rows(upgraded)
    if moment == "with a later snapshot":
        await core_of(canary).snapshotter.take_here(is_interim=True)
    await crash(canary)

    returned = await start("canary", careless(survives))

    assert await rows(returned) == await rows(upgraded) == [OLD_ROW, [-7, "wallet/2"]]


@in_memory_and_on_disk
async def test_the_last_host_adopts_at_its_stop_and_leaves_a_final_snapshot(start, survives):
    canary, upgraded = await canary_with_a_wrong_state(start, careless(survives), survives)
    delay_adoption(canary)
    await upgraded.switch_version()
    await upgraded.stop()
    await canary.propose(b"7")

    await canary.stop()

    without_rules = await start("third", wallet(3))
    assert await rows(without_rules) == [OLD_ROW, [-7, "wallet/2"]]


async def test_the_status_shows_a_host_that_has_yet_to_adopt(start):
    canary, upgraded = await canary_with_a_wrong_state(start, careless())
    delay_adoption(canary)
    await upgraded.switch_version()
    await until_settled(upgraded)
    await asyncio.sleep(2)

    assert (await versions_at(canary))["yet_to_adopt"] == ["canary"]
    assert (await versions_at(upgraded))["yet_to_adopt"] == ["canary"]

    await core_of(canary).conversions.settle()
    await asyncio.sleep(2)
    assert "yet_to_adopt" not in await versions_at(upgraded)


async def test_each_host_logs_the_switch_and_its_pause(start, caplog):
    hosts = await roll_out(start, wallet(1), slowly_loading(Survives.NOTHING, [0]))

    with caplog.at_level(logging.INFO, "dengine_sm.node"):
        await hosts["a"].switch_version()
        await asyncio.sleep(20)

    def count(text):
        return sum(text in message for message in caplog.messages)

    assert count("the log has switched from 'wallet/1' to 'wallet/2' at log index 4") == 3
    assert count("from the last snapshot of 'wallet/1'; its commands paused for 1.") == 1
    assert count("has published the common state of 'wallet/2'") == 1
    assert count("adopted the common state of 'wallet/2'; its commands paused for 1.") == 2


async def test_a_watch_and_a_client_follow_the_common_state(start):
    class Silent(Till):
        def apply(self, command):
            super().apply(command)

    class Careless(Silent):
        snapshot_format = "till/2"
        readable_formats = same_commands_as = ("till/1",)
        fee = 10

    async def watch():
        async for answer in core_of(new).watched_queries.answers(b""):
            seen.append(answer)

    old = await start("old", Silent)
    new = await start("new", Careless)
    client = await start("client", Careless, CLIENT)
    seen = []
    watching = asyncio.create_task(watch())
    await asyncio.sleep(1)

    await old.propose(b"100")
    await old.stop()
    await asyncio.sleep(80)

    assert seen == [b"0", b"90", b"99"]
    assert not watching.done()
    assert await client.query_bytes(b"") == b"99"
    watching.cancel()


async def test_a_canary_that_cannot_load_the_last_old_snapshot_stops_before_the_switch(start):
    def load(self, path):
        if json.dumps(OLD_ROW) in path.read_text():
            raise ValueError("a bug")
        return json.loads(path.read_text())

    old = await start("old", wallet(1))
    canary = await start("canary", careless(load=load))
    await old.propose(b"100")
    await old.stop()

    with pytest.raises(StorageFormatError, match="cannot load the sound snapshot"):
        await canary.wait_stopped()
    assert await rows(await start("old", wallet(1))) == [OLD_ROW]


class Dearer(Till):
    """A version 2 that has lost the old rule of silent deposits, which later answers show."""

    snapshot_format = "till/2"
    readable_formats = same_commands_as = ("till/1",)

    def apply(self, command):
        if command == b"silently":
            self.total += 90
            return None
        return super().apply(command)


class WithSilentDeposit(Till):
    def apply(self, command):
        if command == b"silently":
            self.total += 99
            return None
        return super().apply(command)


@pytest.mark.parametrize("way_out", ["accept", "old code"])
async def test_a_lone_canary_that_has_answered_from_a_wrong_state_stops_before_the_switch(
    start, way_out
):
    old = await start("old", WithSilentDeposit)
    canary = await start("canary", Dearer)
    await old.propose(b"silently")
    await old.stop()
    assert (await canary.propose(b"1")).value == b"90"

    with pytest.raises(StateDivergenceError) as refused:
        await canary.wait_stopped()

    accept = accepted_index(refused.value)
    machine = Dearer if way_out == "accept" else WithSilentDeposit
    again = await start("canary", machine, accept=accept)
    assert await again.query_bytes(b"") == b"99"
    assert (await versions_at(again))["log"] == machine.snapshot_format


async def test_the_winners_of_a_vote_publish_the_state_that_has_given_their_answers(start):
    old = await start("old", WithSilentDeposit)
    winners = [await start(name, Dearer) for name in "ab"]
    await old.propose(b"silently")
    await old.stop()
    loser = await start("old", Dearer)

    assert (await winners[0].propose(b"1")).value == b"90"
    with pytest.raises(StateDivergenceError):
        await loser.wait_stopped()
    await asyncio.sleep(20)

    hosts = [*winners, await start("old", Dearer)]
    assert [await host.query_bytes(b"") for host in hosts] == [b"90"] * 3


@pytest.mark.parametrize("canaries", ["b", "bc"])
@pytest.mark.parametrize("asked", ["upgraded", "b"])
async def test_hosts_that_have_yet_to_adopt_stop_only_themselves_at_another_answer(
    start, canaries, asked
):
    old = await start("upgraded", WithSilentDeposit)
    hosts = {name: await start(name, Dearer) for name in canaries}
    await old.propose(b"silently")
    await old.stop()
    hosts["upgraded"] = await start("upgraded", Dearer)
    for name in canaries:
        delay_adoption(hosts[name])

    await hosts["upgraded"].switch_version()
    await hosts[asked].propose(b"1")

    for name in canaries:
        with pytest.raises(StateDivergenceError, match="had yet to adopt"):
            await hosts[name].wait_stopped()
    await hosts["upgraded"].take_snapshot()
    for name in canaries:
        hosts[name] = await start(name, Dearer)
    assert {await host.query_bytes(b"") for host in hosts.values()} == {b"99"}


@pytest.mark.parametrize("canaries", ["b", "bc"])
@pytest.mark.parametrize("lags", [False, True])
async def test_the_common_state_also_counts_after_its_host_has_stopped(start, canaries, lags):
    old = await start("upgraded", WithSilentDeposit)
    hosts = [await start(name, Dearer) for name in canaries]
    await old.propose(b"silently")
    await old.stop()
    upgraded = await start("upgraded", Dearer)
    for host in hosts:
        delay_adoption(host)
    await upgraded.switch_version()
    await until_settled(upgraded)

    for host in hosts:
        core_of(host).log.store.is_deaf = lags
    assert (await upgraded.propose(b"1")).value == b"99"
    await upgraded.stop()
    await asyncio.sleep(5)  # the stopped host is then no member
    for host in hosts:
        core_of(host).log.store.is_deaf = False

    for host in hosts:
        with pytest.raises(StateDivergenceError, match="had yet to adopt"):
            await host.wait_stopped()
    for name in "upgraded", *canaries:
        assert await (await start(name, Dearer)).query_bytes(b"") == b"99"


def test_a_host_that_has_yet_to_adopt_keeps_its_vote_beside_the_next_canary():
    seen = HostVersions("till/2", {"a": "till/3", "b": "till/2"}, with_conversion=frozenset("b"))

    assert seen.without_vote == {"a"}


# A new version that cannot save


def failing_save(attempts):
    """Return a `generate_snapshot_data` that fails slowly until `attempts` is emptied."""

    async def save(self, directory, last_included):
        if self.len() and attempts:
            attempts.append(last_included)
            await asyncio.sleep(6)
            raise ValueError("a bug")
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    return save


async def test_hosts_that_cannot_save_serve_on_retry_ever_less_often_and_delay_no_client(start):
    attempts = ["broken"]
    new = careless(generate_snapshot_data=failing_save(attempts))
    hosts = await roll_out(start, wallet(1), new)
    await hosts["a"].switch_version()
    await asyncio.sleep(5)

    async with asyncio.timeout(1):
        await start("client", new, CLIENT)
    await asyncio.sleep(200)

    assert 3 < len(attempts) < 20
    assert [await rows(host) for host in hosts.values()] == [[OLD_ROW] * 3] * 3


async def test_only_one_host_serves_a_conversion_that_it_cannot_publish(start):
    attempts = ["broken"]
    new = drawing(generate_snapshot_data=failing_save(attempts))
    old = await start("old", wallet(1))
    await old.propose(b"1")
    await old.stop()

    starts = await asyncio.gather(*(start(name, new) for name in "abc"), return_exceptions=True)

    (serving,) = [host for host in starts if not isinstance(host, SnapshotError)]
    with pytest.raises(SnapshotError, match="connect to a host's address"):
        await start("client", new, CLIENT)

    attempts.clear()
    await until_settled(serving)
    assert await rows(await start("d", new)) == await rows(serving)
    assert await rows(await start("client", new, CLIENT)) == await rows(serving)


# Machines that are given as instances


def instance_of(machine, directory):
    directory.mkdir(exist_ok=True)
    return machine(directory)


async def test_an_instance_warns_takes_no_snapshot_and_adopts_at_its_next_start(
    start, tmp_path, caplog
):
    instance = instance_of(careless(), tmp_path / "instance")
    canary, upgraded = await canary_with_a_wrong_state(start, instance)
    await upgraded.switch_version()
    await asyncio.sleep(30)

    assert caplog.text.count("has yet to adopt the common state of 'wallet/2'") == 1
    assert (await versions_at(upgraded))["yet_to_adopt"] == ["canary"]
    assert (await canary.propose(b"7")).succeeded
    with pytest.raises(SnapshotError, match="yet to adopt"):
        await canary.take_snapshot()

    await upgraded.stop()
    await canary.stop()
    again = await start("canary", instance_of(careless(), tmp_path / "instance"))
    assert await rows(again) == [OLD_ROW, [-7, "wallet/2"]]
    assert await again.take_snapshot()


async def test_an_instance_that_switches_leaves_the_snapshot_to_a_host_that_has_rebuilt(
    start, tmp_path
):
    instance = instance_of(careless(), tmp_path / "instance")
    canary, upgraded = await canary_with_a_wrong_state(start, instance)

    await canary.switch_version()
    await asyncio.sleep(30)

    assert await rows(upgraded) == await rows(await start("third", careless())) == [OLD_ROW]


async def test_a_lone_instance_publishes_its_state_after_a_while(start, tmp_path):
    old = await start("old", wallet(1))
    second = wallet(2, same_commands_as=["wallet/1"])
    lone = await start("lone", instance_of(second, tmp_path / "instance"))
    await old.propose(b"100")
    await old.stop()

    await lone.switch_version()
    await asyncio.sleep(_conversions._WITHOUT_REBASE_S + 5)

    assert await published_format(lone) == "wallet/2"
    assert "yet_to_adopt" not in await versions_at(lone)


# A stop of all hosts


@in_memory_and_on_disk
@compared_or_not
@pytest.mark.parametrize("stops", ["at once", "in turn"])
async def test_old_hosts_stop_under_load_and_new_ones_start_at_once(
    start, survives, is_reproducible, stops
):
    members = {"has_reproducible_snapshots": is_reproducible}
    hosts = {name: await start(name, wallet(1, survives, **members)) for name in "abc"}
    async with load_on(hosts) as outcomes:
        await asyncio.sleep(1)
        if stops == "at once":
            await asyncio.gather(*(host.stop() for host in hosts.values()))
        for host in hosts.values():
            await host.stop()
            await asyncio.sleep(2)

    async def first_rows(name):
        return await rows(await start(name, drawing(survives, **members)))

    first, *others = await asyncio.gather(*map(first_rows, hosts))

    assert others == [first, first]
    assert len(first) == outcomes["ok"]


async def test_a_failed_upload_refuses_no_start_beside_another_host(start):
    old = await start("old", wallet(1))
    await old.propose(b"1")
    await old.stop()
    write_blob = VirtualStore.write_blob
    failures = [CommitLogError("unplugged")] * 2

    async def fail_at_first(store, chunks):
        if failures:
            raise failures.pop()
        return await write_blob(store, chunks)

    with patch.object(VirtualStore, "write_blob", fail_at_first):
        first, second = await asyncio.gather(*(start(name, drawing()) for name in "ab"))

    assert not failures
    assert await rows(first) == await rows(second)


async def test_instances_that_start_at_once_have_one_state(start, tmp_path):
    old = await start("old", wallet(1))
    await old.propose(b"1")
    await old.stop()

    async def first_rows(name):
        instance = instance_of(drawing(), tmp_path / f"instance-{name}")
        return await rows(await start(name, instance))

    first, *others = await asyncio.gather(*map(first_rows, "abc"))

    assert others == [first, first]


async def test_a_client_that_starts_during_the_publication_waits_for_the_common_state(start):
    old = await start("old", wallet(1))
    await old.propose(b"1")
    await old.stop()
    saves_slowly = drawing(generate_snapshot_data=slow("generate_snapshot_data", 5))
    starting = asyncio.create_task(start("host", saves_slowly))
    await asyncio.sleep(2)

    seen = await rows(await start("client", drawing(), CLIENT))

    assert seen == await rows(await starting)


async def test_a_stored_state_of_a_careless_canary_does_not_outlast_a_stop_of_all_hosts(start):
    canary, upgraded = await canary_with_a_wrong_state(start, careless(Survives.KILL))
    await upgraded.stop()
    await canary.stop()

    without_rules = await start("canary", wallet(2, Survives.KILL))

    assert await rows(without_rules) == [OLD_ROW]


async def test_an_answer_just_before_a_rebuild_gets_its_checksum_into_the_log(start):
    old = await start("old", WithSilentDeposit)
    new = await start("new", Dearer)
    await old.propose(b"1")
    await old.stop()
    await core_of(new).switch.switch()

    answered = await new.propose(b"1")
    await new.take_snapshot()
    await asyncio.sleep(3)

    assert core_of(new).log._follower.decoder.answered_to == answered.index
