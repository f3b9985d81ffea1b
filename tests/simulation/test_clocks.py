"""Nothing is early when the nodes' clocks disagree, and the elapsed time keeps its pace."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

import pytest
from simulation.cluster import scenario
from simulation.keys import send
from simulation.office import open_office
from simulation.world import now

from dengine_sm.kv import GrantLease, Put

pytestmark = pytest.mark.slow


@asynccontextmanager
async def after_an_outage(first, second, write):
    """Let the log's time lose 10 s. `first` knows that in the block; `second` is still cut off."""
    second.store.distance_s = 0  # so that it retries at once
    with second.cut_off():
        with first.cut_off():
            stale = asyncio.gather(write(first), write(second))
            await asyncio.sleep(10)
        await write(first)
        await write(first)
        yield
    await stale


@asynccontextmanager
async def after_a_lone_start(first, second, _):
    """Let `first` start while `second` is paused, so that it continues from an old entry."""
    first.kill()
    with second.paused():
        await asyncio.sleep(10)
        await first.start()
        yield


both_ways = pytest.mark.parametrize("clocks_differ", [after_an_outage, after_a_lone_start])


def write(host):
    return host.execute("note", "other")


@both_ways
@scenario
async def test_a_timer_is_on_time(cluster, clocks_differ):
    first, second = await open_office(cluster, 2)

    # This timer makes both hosts ask for the write lease during the outage.
    await first.execute("note_later", 1, "other")
    await second.query("noted")

    async with clocks_differ(first, second, lambda host: host.query("noted")):
        await write(first)
        set_s = await first.execute("note_later", 5, "due")
    await asyncio.sleep(6)

    assert 4.85 < dict(await first.query("noted"))["due"] - set_s < 5.2


@both_ways
@scenario
async def test_an_idempotency_key_is_kept(cluster, clocks_differ):
    first, second = await open_office(cluster, 2)

    async with clocks_differ(first, second, write):
        answer = await first.execute("note", "once", key="key")
    await second.query("noted")

    assert answer == await second.execute("note", "once", key="key")
    await asyncio.sleep(5.2)
    assert answer != await second.execute("note", "once", key="key")


@pytest.mark.parametrize("fails", [True, False], ids=["retry", "task lease"])
@scenario
async def test_a_host_whose_clock_is_ahead_begins_no_task_early(cluster, fails):
    async def work(_):
        assert not fails
        await asyncio.sleep(100)

    first, second = await open_office(cluster, 2, work)
    with first.cut_off():  # `second` notices no outage, so it gives the holder no time to recover
        stale = asyncio.create_task(write(first))
        await asyncio.sleep(6)
    await stale
    await write(first)

    with second.paused():  # or else it would write, which corrects its clock
        await first.execute("add", "lone_job", 1)
        await asyncio.sleep(0.1)
    await asyncio.sleep(4.7)

    assert [host for host, _ in cluster.begun] == [first]


@scenario
async def test_a_timer_without_a_delay_is_due_also_if_its_hosts_clock_was_ahead(cluster):
    first, second = await open_office(cluster, 2)
    with first.cut_off():
        stale = asyncio.create_task(write(first))
        await asyncio.sleep(3)
    await stale
    await second.query("noted")

    await second.execute("note_later", 0, "timer")
    await first.execute("note", "command")

    assert [text for text, _ in await first.query("noted")] == ["other", "timer", "command"]


@scenario
async def test_a_timer_without_a_delay_is_due_also_if_the_logs_latency_varies(cluster):
    async def keep_writing(host):
        for _ in range(10):
            await host.execute("note_now_and_later", "command", "timer")

    cluster.distance_s = 0.02
    hosts = await open_office(cluster, 3)

    await asyncio.gather(*map(keep_writing, hosts))
    await write(hosts[0])

    assert [text for text, _ in await hosts[0].query("noted")][:-1] == ["command", "timer"] * 30


@scenario
async def test_a_rate_limit_keeps_its_spacing_when_the_nodes_clock_is_corrected(cluster):
    async def work(number):
        clock = host.service.node._core.clock
        if number == 5:
            clock.follow(clock.elapsed_ms() + 15)

    [host] = await open_office(cluster, 1, work)

    await host.execute("add", "paced_job", 10)
    await asyncio.sleep(1)

    assert len(cluster.begun) == 10
    assert min(b - a for (_, a), (_, b) in pairwise(cluster.begun)) > 0.014


async def lifetimes(reader, writer):
    """Return after how many seconds the keys `ttl` and `leased` are gone, while a host writes."""
    began_s, gone = now(), {}
    while len(gone) < 2:
        await send(writer, Put(b"other", b""))
        for key in b"ttl", b"leased":
            if await reader.call(lambda node, key=key: node.read(key)) is None:
                gone.setdefault(key, now() - began_s)
        await asyncio.sleep(0.2)
    return [*gone.values()]


async def put_brief_keys(host):
    for command in Put(b"ttl", b"", 5000), GrantLease(5000, 7), Put(b"leased", b"", lease=7):
        await send(host, command)


@both_ways
@scenario
async def test_ttls_and_leases_end_on_time(cluster, clocks_differ):
    first, second = await cluster.start("file", 2)

    async with clocks_differ(first, second, lambda host: send(host, Put(b"other", b""))):
        await put_brief_keys(first)

    assert all(4.7 < one < 5.5 for one in await lifetimes(first, second))


@scenario
async def test_a_jump_of_the_servers_clock_ends_no_lease(cluster):
    first, second = await cluster.start("file", 2)
    await put_brief_keys(first)

    cluster.servers.skew_s += 3600

    assert all(4.9 < one < 5.5 for one in await lifetimes(first, second))


@scenario
async def test_the_elapsed_time_keeps_its_pace_on_a_distant_log(cluster):
    async def keep_writing(host):
        while True:
            await write(host)

    cluster.distance_s = 0.15
    hosts = await open_office(cluster, 2)

    set_s = await hosts[0].execute("note_later", 30, "due")
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*map(keep_writing, hosts)), 35)

    assert 30 <= dict(await hosts[0].query("noted"))["due"] - set_s < 32
