"""After an outage of the log, new code waits for the old hosts that are still reconnecting."""

import asyncio

import pytest
from simulation.cluster import scenario
from simulation.world import now

from dengine_sm import Machine, SimpleStateMachine, command, migration
from dengine_sm.errors import StorageFormatError

pytestmark = pytest.mark.slow


class Old(Machine, data_name="Till"):
    euros: list[int]

    @command
    def add(self) -> None:
        self.euros.append(1)


class Migrating(Machine, data_name="Till"):
    cents: list[int]

    @migration("euros", fills="cents")
    def to_cents(self, old: int) -> None:
        self.cents.append(100 * old)

    @command
    def add(self) -> None:
        self.cents.append(100)


class Adding(SimpleStateMachine):
    snapshot_format = "sum/1"
    total = 0
    factor = 1

    def apply(self, command):
        self.total += self.factor * int(command)
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Doubling(Adding):
    snapshot_format = "sum/2"
    readable_formats = ("sum/1",)
    factor = 2


async def cut_off(host, seconds):
    with host.cut_off():
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("canary", ["runs", "starts during", "restarts after", "gets a twin"])
@scenario
async def test_a_migration_waits_for_a_host_that_reconnects_late(cluster, canary):
    old, new = await cluster.start(Old, 2)
    await old.execute("add")
    await new.stop()
    new.machine = Migrating
    if canary != "starts during":
        await new.start()

    # The last failure of a call may take another 3 s.
    outage = asyncio.gather(cut_off(new, 8), cut_off(old, 8 + 7))
    await asyncio.sleep(1 if canary == "starts during" else 8.1)
    if canary == "restarts after":
        new.kill()
    if new.service.is_gone:
        await new.start()
    if canary == "gets a twin":
        await cluster.start(Migrating, 1)
    await outage
    await asyncio.sleep(15)

    await old.execute("add")


@scenario
async def test_a_host_whose_renewals_all_meet_an_outage_still_holds_a_migration_up(cluster):
    [old] = await cluster.start(Old, 1)
    await asyncio.sleep(10)
    [new] = await cluster.start(Migrating, 1)
    await asyncio.sleep(48)

    refused = {"refusal": "a permission"}
    for _ in range(3):  # each host renews its offer once a minute
        with old.trouble("is refused", **refused), new.trouble("is refused", **refused):
            await asyncio.sleep(4)
        await asyncio.sleep(56)

    await old.execute("add")


@pytest.mark.parametrize(("outage_s", "limit_s"), [(0, 7.5), (5, 18)])
@scenario
async def test_a_killed_host_holds_a_migration_up_only_for_seconds(cluster, outage_s, limit_s):
    [old] = await cluster.start(Old, 1)
    _, new = await cluster.start(Migrating, 2)

    old.kill()
    if outage_s:
        await asyncio.gather(*(cut_off(one, outage_s) for one in cluster.hosts))
    began_s = now()
    await new.execute("add", key="waits for the deploy")

    assert now() - began_s < limit_s


@pytest.mark.parametrize("step", ["start", "roll call"])
@scenario
async def test_a_new_rule_is_refused_beside_a_host_that_reconnects_late(cluster, step):
    def has_begun_roll_call():
        node = new.service.node
        return node and node._core.upgrade and node._core.shared._follower.decoder.roll_call

    old, new = await cluster.start(Adding, 2)
    await new.stop()
    new.machine = Doubling
    old.store.distance_s = 0.02
    await old.call(lambda node: node.propose(b"1"))

    starting = asyncio.create_task(new.start())
    await asyncio.sleep(0)
    while step == "roll call" and not has_begun_roll_call():
        await asyncio.sleep(0.002)
    await asyncio.gather(cut_off(new, 12), cut_off(old, 12 + 7))

    with pytest.raises(StorageFormatError, match="It would stop these hosts: a"):
        await starting
    assert (await old.call(lambda node: node.propose(b"1"))).value == b"2"


@scenario
async def test_a_stop_ends_a_start_that_waits_for_the_old_hosts_to_reconnect(cluster):
    old, new = await cluster.start(Adding, 2)
    await new.stop()
    new.machine = Doubling
    await old.call(lambda node: node.propose(b"1"))

    with new.cut_off():
        starting = asyncio.gather(new.start(), return_exceptions=True)
        await asyncio.sleep(8)
    while new.service.node._core.upgrade is None:
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    assert not starting.done()

    await asyncio.wait_for(new.stop(), 5)
