"""The hosts of a machine with `on_deadline` wake once, and at the same entry."""

import asyncio
import json

import pytest
from simulation.cluster import scenario
from support.leases import AddsExpiry, Everlasting, Leases, Stuck

from dengine_sm.errors import StorageFormatError
from dengine_sm.node import _switch


class Shouting(Leases):
    """Drops the first version's rule, so it needs a stop of all hosts."""

    snapshot_format = "leases/2"
    readable_formats = ("leases/1",)

    def expire(self, name):
        super().expire(name)
        self.expired[-1][0] = name.upper()


class ShoutingAfterSwitch(Shouting):
    snapshot_format = "leases/2"
    same_commands_as = ("leases/1",)

    def expire(self, name):
        rules = Leases if self.entry.format == "leases/1" else Shouting
        rules.expire(self, name)


async def take(host, *leases):
    """Take leases in one batch, and return the last log index."""
    commands = [f"take {lease}".encode() for lease in leases]
    results = await host.call(lambda node: node.propose_many(commands))
    return results[-1].index


async def expired_on(*hosts):
    """Return the expiries, on which the hosts have to agree."""
    first, *others = [await host.call(lambda node: node.query_bytes(b"expired")) for host in hosts]
    assert others == [first] * len(others)
    return json.loads(first)


def last_index(host):
    return host.service.node.last_applied.index


def warnings_in(cluster):
    return [line for line in cluster._trace if "on_deadline" in line]


@scenario
async def test_three_hosts_append_one_entry_for_many_deadlines_and_then_none(cluster):
    hosts = await cluster.start(Leases, 3)
    index = await take(hosts[1], "a 1000", "b 1000", "c 1000")

    await asyncio.sleep(0.9)
    assert await expired_on(*hosts) == []
    await asyncio.sleep(0.2)
    assert await expired_on(*hosts) == [[name, index + 1] for name in "abc"]

    await asyncio.sleep(200)
    assert last_index(hosts[0]) == index + 1


@pytest.mark.parametrize("survivor", range(3))
@scenario
async def test_any_host_that_is_left_appends_the_entry(cluster, survivor):
    hosts = await cluster.start(Leases, 3)
    left = hosts.pop(survivor)
    index = await take(hosts[0], "a 1000", "b 40000")
    for host in hosts:
        host.kill()

    await asyncio.sleep(1.6)
    assert await expired_on(left) == [["a", index + 1]]
    await asyncio.sleep(38.5)  # the dead hosts no longer have a turn
    assert await expired_on(left) == [["a", index + 1], ["b", index + 2]]

    for host in hosts:
        await host.start()
    assert len(await expired_on(left, *hosts)) == 2


@scenario
async def test_a_deadline_that_stays_due_costs_one_entry_a_second(cluster):
    hosts = await cluster.start(Stuck, 3)
    index = await take(hosts[0], "a 0")

    await asyncio.sleep(10.5)

    assert last_index(hosts[0]) == index + 11


@scenario
async def test_added_deadlines_wait_quietly_for_the_switch(cluster):
    old, new = await cluster.start(Everlasting, 2)
    await new.stop()
    new.machine = AddsExpiry
    await new.start()
    index = await take(new, "a 1000")

    await asyncio.sleep(200)
    assert await expired_on(old, new) == []
    assert last_index(new) == index + 1
    assert warnings_in(cluster) == []

    await old.stop()
    await asyncio.sleep(_switch._GRACE_S + 15)
    old.machine = AddsExpiry
    await old.start()
    switched_at = new.service.node._core.upgrade.versions.changed_at
    assert await expired_on(old, new) == [["a", switched_at]]


@scenario
async def test_a_changed_rule_holds_from_the_switch_on(cluster):
    old, new = await cluster.start(Leases, 2)
    await new.stop()
    new.machine = ShoutingAfterSwitch
    await new.start()
    index = await take(old, "a 1000", "b 120000")

    await asyncio.sleep(2)
    assert await expired_on(old, new) == [["a", index + 1]]

    await old.stop()
    await asyncio.sleep(125)
    assert [name for name, _ in await expired_on(new)] == ["a", "B"]


@scenario
async def test_a_new_rule_replays_no_deadline_after_the_last_old_snapshot(cluster):
    old, new = await cluster.start(Leases, 2)
    await take(old, "a 10000", "b 30000")
    await new.stop()
    await old.call(lambda node: node.take_snapshot())
    await asyncio.sleep(12)
    [expiry] = await expired_on(old)

    old.kill()
    new.machine = Shouting
    with pytest.raises(StorageFormatError, match="start 'leases/1' once, and stop it cleanly"):
        await new.start()

    await old.start()
    await old.stop()
    await new.start()
    assert await expired_on(new) == [expiry]

    await asyncio.sleep(30)
    assert [name for name, _ in await expired_on(new)] == ["a", "B"]
