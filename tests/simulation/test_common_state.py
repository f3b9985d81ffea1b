"""After a change of version, all hosts get one state, also after a fault or a careless release."""

import asyncio
import json
from contextlib import suppress

import pytest
from simulation import world
from simulation.cluster import scenario
from simulation.journal import Lines, UncomparedLines, read_on
from simulation.rough_store import is_version_entry
from simulation.switch import CarelessLines, CarelessUncomparedLines, NextLines
from simulation.upgrade import DearerLines, DearerUncomparedLines
from simulation.world import current, dice, now

from dengine_sm import CommitLogError, Node, SimpleStateMachine, StateDivergenceError
from dengine_sm.log._records import Activity, Duty
from dengine_sm.log._snapshot_manifest import _unpack

both_kinds = pytest.mark.parametrize(
    ("old_machine", "new_machine"), [(Lines, DearerLines), (UncomparedLines, DearerUncomparedLines)]
)


async def add_line(host):
    await host.call(lambda node: node.propose(b"1"))


async def refuse_upload(chunks):
    raise CommitLogError("the upload is refused")


@both_kinds
@scenario
async def test_a_failed_upload_of_the_upgrades_snapshot_is_repeated_once(
    cluster, old_machine, new_machine
):
    first, second = await cluster.start(old_machine, 2)
    await add_line(first)
    for host in first, second:
        await host.stop()
        host.machine = new_machine

    first.store.write_blob = refuse_upload
    await first.start()
    await asyncio.sleep(2)
    assert cluster.servers.published_format == "lines/1"
    del first.store.write_blob

    await asyncio.wait_for(second.start(), 40)

    published = cluster.servers.manifest
    await add_line(second)
    await asyncio.sleep(90)
    assert cluster.servers.manifest == published


@both_kinds
@scenario
async def test_repeated_uploads_fill_no_disk_and_purge_no_history(
    cluster, old_machine, new_machine
):
    def published_formats():
        return [one.metadata.format for one in _unpack(cluster.servers.manifest[0])]

    [host] = await cluster.start(old_machine, 1)
    for _ in range(3):
        await add_line(host)
        await host.stop()
        await host.start()
    await host.stop()
    assert published_formats() == ["lines/1"] * 3

    host.machine = new_machine
    host.store.write_blob = refuse_upload
    await host.start()
    for _ in range(15):
        await add_line(host)
        await asyncio.sleep(10)
    assert len(host.service.node._core.manager.snapshots.list()) == 2

    del host.store.write_blob
    await asyncio.sleep(40)
    assert published_formats() == ["lines/2", *["lines/1"] * 3]


@scenario
async def test_an_old_host_awaits_no_checksum_of_a_snapshot_that_a_newer_one_has_replaced(cluster):
    [old] = await cluster.start(Lines, 1)
    await add_line(old)
    await old.call(Node.take_snapshot)

    with old.cut_off():
        await asyncio.sleep(8)
        # The second of these hosts begins at the first one's snapshot, after the old host's mark.
        await cluster.start(DearerLines, 2)
    await asyncio.sleep(10)

    assert "it needs the upgrade" in str(old.service.failure)


async def take_turn(node):
    turns = node._core.snapshotter.turns
    async with turns.turn(turns.log):
        pass


async def kill_during_its_turn(host):
    """Kill a host whose last duty record says that it is taking a snapshot."""
    saves = Duty(host.machine.snapshot_format, Activity.SAVES)
    await host.call(lambda node: node._core.snapshotter.turns.log.tell_duty(saves))
    host.kill()


@scenario
async def test_a_restarted_host_gives_up_the_turn_of_its_killed_process(cluster):
    first, second = await cluster.start(UncomparedLines, 2)
    await kill_during_its_turn(second)

    await second.start()

    await asyncio.wait_for(first.call(take_turn), 5)


@scenario
async def test_the_turns_of_several_dead_hosts_end_together(cluster):
    first, *others = await cluster.start(UncomparedLines, 3)
    for host in others:
        await kill_during_its_turn(host)
    await asyncio.sleep(5)

    began_s = now()
    await first.call(take_turn)

    assert now() - began_s < 35


class Members(SimpleStateMachine):
    snapshot_format = "members/1"
    has_reproducible_snapshots = True

    def __init__(self):
        self.cards = {}

    def apply(self, command):
        self.cards[command.decode()] = 0
        return b"%d" % len(self.cards)

    def query(self, query):
        return json.dumps(self.cards).encode()

    def save(self, path):
        if current():  # the loader tries the class outside the world
            world.sleep(getattr(current().process.host, "save_s", 0.1))
        path.write_text(json.dumps(self.cards))

    def load(self, path):
        self.cards = json.loads(path.read_text())


class MembersWithCards(Members):
    """Draws a random number for each member of version 1."""

    snapshot_format = "members/2"
    readable_formats = ("members/1",)

    def load(self, path):
        super().load(path)
        if self.loaded_format == "members/1" and current():
            world.sleep(0.1)
            self.cards = {name: dice().getrandbits(64) for name in self.cards}


async def cards_on(host):
    return json.loads(await host.call(lambda node: node.query_bytes(b"")))


async def require_one_state(hosts):
    first, *others = [await cards_on(host) for host in hosts]
    assert first["1"]
    assert others == [first] * len(others)


async def hosts_to_upgrade(cluster, count):
    """Return stopped hosts with the new code."""
    hosts = await cluster.start(Members, count)
    await add_line(hosts[0])
    for host in hosts:
        await host.stop()
        host.machine = MembersWithCards
    return hosts


def note_uploads(hosts):
    """Return a list that gets the name of a host for each snapshot that the host uploads."""

    def watch(host, write_blob):
        async def note(chunks):
            names.append(host.name)
            return await write_blob(chunks)

        host.store.write_blob = note

    names = []
    for host in hosts:
        watch(host, host.store.write_blob)
    return names


@scenario
async def test_new_hosts_that_start_together_adopt_one_conversion(cluster):
    hosts = await hosts_to_upgrade(cluster, 3)

    await asyncio.gather(*(host.start() for host in hosts))

    await require_one_state(hosts)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "restart", "cut"])
@pytest.mark.parametrize("after_s", [0.2, 0.35, 0.5])
@scenario
async def test_new_hosts_have_one_state_after_a_fault_at_any_step(cluster, fault, after_s):
    async def start(host):
        while host.service.is_gone:
            with suppress(ConnectionError, CommitLogError):
                await host.start()

    hosts = first, second = await hosts_to_upgrade(cluster, 2)
    first.store.transfer_s = second.store.transfer_s = 0.2
    starts = [asyncio.create_task(first.start())]
    await asyncio.sleep(0.05)
    starts.append(asyncio.create_task(second.start()))
    await asyncio.sleep(after_s)

    if fault == "cut":
        with first.cut_off():
            await asyncio.sleep(20)
    else:
        first.kill()
        await asyncio.sleep(20 if fault == "kill" else 4)
        await start(first)
    await asyncio.gather(*starts, return_exceptions=True)
    await start(first)
    await asyncio.sleep(5)

    await require_one_state(hosts)


@scenario
async def test_a_host_that_serves_an_unpublished_conversion_adopts_the_published_one(cluster):
    first, second = await hosts_to_upgrade(cluster, 2)
    first.store.write_blob = refuse_upload
    await first.start()
    del first.store.write_blob
    unpublished = await cards_on(first)

    with first.cut_off():
        await second.start()
    published = await cards_on(second)
    await asyncio.sleep(5)

    assert await cards_on(first) == published != unpublished
    await add_line(first)
    await second.stop()
    await first.stop()
    await second.start()
    assert (await cards_on(second)).keys() == published.keys()


@pytest.mark.slow
@scenario
async def test_a_second_conversion_is_not_published_over_the_first(cluster):
    hosts = first, second = await hosts_to_upgrade(cluster, 2)
    may_upload = False
    write_blob = first.store.write_blob

    async def write_late(chunks):
        while not may_upload:
            await asyncio.sleep(0.1)
        return await write_blob(chunks)

    # The second host converts first, and restarts on that state while the first one uploads.
    second.store.write_blob = refuse_upload
    await second.start()
    second.kill()
    del second.store.write_blob
    first.store.write_blob = write_late
    starting = asyncio.create_task(first.start())
    await asyncio.sleep(20)
    await second.start()
    published = await cards_on(second)

    may_upload = True
    await starting

    assert [await cards_on(host) for host in hosts] == [published] * 2


@pytest.mark.slow
@scenario
async def test_a_new_host_waits_for_the_slow_final_snapshot_of_an_old_one(cluster):
    [old] = await cluster.start(Members, 1)
    await add_line(old)
    old.save_s = 40
    stopping = asyncio.create_task(old.stop())
    await asyncio.sleep(1)

    hosts = await cluster.start(MembersWithCards, 1)

    await stopping
    await require_one_state(hosts)


async def slip_in_a_command(cluster, count):
    """Let old hosts return and commit a command just before a new host's version entry arrives.

    Return the old hosts, and the start of the new host, which has sent that entry.
    """
    new, *old_hosts = await hosts_to_upgrade(cluster, count + 1)
    is_sent = asyncio.Event()
    may_arrive = False
    is_on_its_way = False
    append = new.store.append
    read = new.store.read

    async def append_late(key, kind, data, after):
        nonlocal is_on_its_way
        if not is_version_entry(kind, data):
            return await append(key, kind, data, after)

        is_on_its_way = True
        cluster.loop.call_soon_threadsafe(is_sent.set)
        while not may_arrive:
            await asyncio.sleep(0.01)
        try:
            return await append(key, kind, data, after)
        finally:
            is_on_its_way = False

    async def read_late(after):
        # A new host that read the command while the log had no version entry would be refused.
        records = await read(after)
        while is_on_its_way:
            await asyncio.sleep(0.01)
        return records

    new.store.append = append_late
    new.store.read = read_late
    starting = asyncio.create_task(new.start())
    await is_sent.wait()

    for host in old_hosts:
        host.machine = Members
        await host.start()
    await old_hosts[0].call(lambda node: node.propose(b"2"))

    may_arrive = True
    return old_hosts, starting


async def require_loaded_members(host):
    # Only a member that `load` has read gets a number.
    assert [*map(bool, (await cards_on(host)).values())] == [True, True]


@scenario
async def test_one_old_host_uploads_the_last_state_at_a_version_entry(cluster):
    old_hosts, starting = await slip_in_a_command(cluster, 3)
    for host in old_hosts:
        host.store.transfer_s = 1
    uploads = note_uploads(old_hosts)

    await starting

    await asyncio.sleep(15)
    assert len(uploads) == 1
    assert all("it needs the upgrade" in str(host.service.failure) for host in old_hosts)
    await require_loaded_members(cluster.hosts[0])


@pytest.mark.slow
@scenario
async def test_a_new_host_waits_at_its_version_entry_however_slowly_an_old_one_saves(cluster):
    [old], starting = await slip_in_a_command(cluster, 1)
    old.save_s = 310

    await starting

    await require_loaded_members(cluster.hosts[0])


@pytest.mark.parametrize("count", [1, 2])
@scenario
async def test_old_hosts_that_stop_at_the_version_entry_leave_their_last_state(cluster, count):
    old_hosts, starting = await slip_in_a_command(cluster, count)
    for host in old_hosts:
        host.save_s = 2

    await asyncio.sleep(0.5)
    await asyncio.gather(*(host.stop() for host in old_hosts))
    await starting

    await require_loaded_members(cluster.hosts[0])


@scenario
async def test_a_new_host_awaits_no_snapshot_of_an_old_one_that_is_killed_in_its_upload(cluster):
    async def hang(chunks):
        cluster.tell(old, "hanging upload")
        await asyncio.Future()

    [old], starting = await slip_in_a_command(cluster, 1)
    old.store.write_blob = hang
    await cluster.next_moment(["hanging upload"])

    old.kill()

    await asyncio.wait_for(starting, 20)
    assert (await cards_on(cluster.hosts[0])).keys() == {"1", "2"}


# Careless releases


async def upgrade_in_turn(hosts, machine):
    """Give each host another snapshot to begin at, and so another state if the code is careless."""
    for host in hosts:
        await add_line(hosts[-1])
        await hosts[-1].call(Node.take_snapshot)
        await host.stop()
        host.machine = machine
        await host.start()


async def points_on(hosts):
    return [await read_on(host, b"points") for host in hosts]


@pytest.mark.parametrize(
    ("old_machine", "new_machine"),
    [(Lines, CarelessLines), (UncomparedLines, CarelessUncomparedLines)],
)
@scenario
async def test_a_careless_host_that_switches_and_dies_leaves_the_state_of_the_old_rules(
    cluster, old_machine, new_machine
):
    hosts = first, *_ = await cluster.start(old_machine, 3)
    await upgrade_in_turn(hosts, new_machine)
    assert await points_on(hosts) == [5, 4, 3]

    await first.call(Node.switch_version)
    first.kill()
    await asyncio.sleep(45)
    await first.start()

    assert await points_on(hosts) == [3, 3, 3]


class RashLines(NextLines):
    """Forgets a test of `entry.format` in a rule that the answers show."""

    def fee(self):
        return 2


@scenario
async def test_a_careless_canary_whose_answers_differ_stops_only_itself(cluster):
    hosts = canary, old = await cluster.start(Lines, 2)
    await canary.stop()
    canary.machine = RashLines
    await canary.start()

    await add_line(old)

    with pytest.raises(StateDivergenceError, match="Start the earlier code here"):
        await asyncio.wait_for(canary.service.call(Node.wait_stopped), 10)
    canary.service.end()
    canary.machine = Lines
    await canary.start()
    await add_line(canary)
    assert await points_on(hosts) == [2, 2]
    assert not cluster.servers.has_version_entry


class TellingLines(CarelessUncomparedLines):
    """Has a new command, whose answer shows the careless state once the log has switched."""

    def apply(self, command):
        if command == b"points" and self.entry.format != "lines/1":
            return b"%d" % self.points
        return super().apply(command)


@scenario
async def test_a_careless_host_that_shows_its_state_before_it_adopts_stops_only_itself(cluster):
    hosts = first, careless, last = await cluster.start(UncomparedLines, 3)
    await upgrade_in_turn(hosts, TellingLines)

    await first.call(Node.switch_version)
    await first.call(lambda node: node.propose(b"points"))
    await asyncio.sleep(15)

    assert isinstance(careless.service.failure, StateDivergenceError)
    assert await points_on([first, last]) == [3, 3]
    careless.service.end()
    await careless.start()
    assert await points_on(hosts) == [3, 3, 3]
