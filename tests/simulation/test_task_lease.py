"""A busy host keeps its tasks, and only a silent one counts as crashed."""

import asyncio
from contextlib import suppress

import pytest
from simulation import world
from simulation.cluster import scenario
from simulation.office import Office, begin_alone, burst, open_office
from simulation.shop import tasks_on
from simulation.world import current, now

pytestmark = pytest.mark.slow

LOADS = {
    "a burst": lambda host: burst(host, 40, 0.2),
    "long commands": lambda host: burst(host, 8, 1.7),
    "many due timers": lambda host: host.execute("compute_later", 50, 0.2),
}


@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("at", [0, 1], ids=["holder", "other"])
@scenario
async def test_a_running_task_stays_on_its_host(cluster, load, at):
    await open_office(cluster, 2)
    hosts = await begin_alone(cluster)

    await asyncio.gather(LOADS[load](hosts[at]), asyncio.sleep(15))

    assert len(cluster.begun) == 1


@scenario
async def test_tasks_start_at_their_rate_on_a_busy_host(cluster):
    [host] = await open_office(cluster, 1, lambda _: asyncio.sleep(0.1))

    await asyncio.gather(host.execute("add", "paced_job", 300), burst(host, 70, 0.1))

    assert len(cluster.begun) == 300
    assert 5.9 < cluster.begun[-1][1] - cluster.begun[0][1] < 6.1


@scenario
async def test_an_outcome_does_not_overtake_the_command_of_its_attempt(cluster):
    def pay(_):
        return current().process.node.execute(Office.note, "paid")

    [host] = await open_office(cluster, 1, pay)

    await asyncio.gather(host.execute("add", "hasty_job", 1), burst(host, 40, 0.2))
    await asyncio.sleep(1)

    assert [text for text, _ in await host.query("noted")] == ["paid", "failed"]


@scenario
async def test_another_host_takes_over_about_5_s_after_a_kill(cluster):
    await open_office(cluster, 2)
    holder, other = await begin_alone(cluster)

    holder.kill()
    await asyncio.sleep(5)

    assert [host for host, _ in cluster.begun] == [holder, other]
    assert [deaths for _, deaths, _ in tasks_on(other).deaths()] == [2]


@pytest.mark.parametrize("fault", ["paused", "cut_off"])
@scenario
async def test_a_holder_that_returns_takes_its_counts_back(cluster, fault):
    await open_office(cluster, 3)
    await begin_alone(cluster)

    for _ in range(3):
        name = tasks_on(cluster.hosts[0]).runner()[0]
        [holder] = [one for one in cluster.hosts if f"/{one.name}-" in name]
        with getattr(holder, fault)():
            await asyncio.sleep(7)
        await asyncio.sleep(15)
        assert name != tasks_on(holder).runner()[0]
        assert [deaths for _, deaths, _ in tasks_on(holder).deaths()] == [1]
    cluster.begun.clear()
    await holder.execute("add", "paced_job", 3)
    await asyncio.sleep(1)

    assert len(cluster.begun) == 3


@pytest.mark.parametrize("has_won", [True, False], ids=["won", "lost"])
@scenario
async def test_a_host_that_hears_late_of_its_claim_takes_back_only_its_own_counts(cluster, has_won):
    [late] = await open_office(cluster, 1)
    await asyncio.sleep(1)
    await late.execute("add", "lone_job", 1)

    # The claim of a host that only cannot read reaches the log.
    with late.trouble("cannot read", is_deaf=True) if has_won else late.cut_off():
        await asyncio.sleep(1)
        [other] = await cluster.start(Office, 1)
        await asyncio.sleep(20)
        assert [host for host, _ in cluster.begun] == [other]
        assert [deaths for _, deaths, _ in tasks_on(other).deaths()] == [1 + has_won]
    await asyncio.sleep(15)

    assert [deaths for _, deaths, _ in tasks_on(other).deaths()] == [1]


@pytest.mark.parametrize(("name", "count"), [("lone_job", 1), ("paced_job", 30)])
@pytest.mark.parametrize("harm", ["kills", "freezes"])
@scenario
async def test_a_task_that_silences_its_process_is_quarantined(cluster, name, count, harm):
    async def work(number):
        if number == count // 2:
            victims.append(service := current().process)
            service.host.kill() if harm == "kills" else service.freeze()
            world.sleep(1)

    victims, hosts = [], await open_office(cluster, 4, work)

    with suppress(ConnectionError):
        await hosts[0].execute("add", name, count)
    await asyncio.sleep(25)

    [survivor] = [host for host in hosts if host.service not in victims]
    assert [stored[3] for _, stored in tasks_on(survivor).items()] == [{"number": count // 2}]
    assert tasks_on(survivor).describe()["parked"] == name


@scenario
async def test_so_is_a_task_that_stalls_its_process_before_it_kills_it(cluster):
    async def work(_):
        service = current().process
        cluster.loop.call_soon_threadsafe(cluster.loop.call_later, 7, service.thaw)
        service.freeze()
        await asyncio.sleep(8)
        service.host.kill()

    hosts = await open_office(cluster, 4, work)

    with suppress(ConnectionError):
        await hosts[0].execute("add", "lone_job", 1)
    await asyncio.sleep(30)

    [survivor] = [host for host in hosts if host.service.is_ready]
    assert tasks_on(survivor).describe()["parked"] == "lone_job"


@scenario
async def test_a_stop_during_a_burst_repeats_no_finished_task(cluster):
    [host] = await open_office(cluster, 1, lambda _: asyncio.sleep(0.1))
    await host.execute("add", "paced_job", 8)
    busy = asyncio.create_task(burst(host, 30, 0.2))
    await asyncio.sleep(2)

    await asyncio.gather(host.stop(), busy)
    await host.start()
    await asyncio.sleep(1)

    assert len(cluster.begun) == 8


@pytest.mark.parametrize(("name", "free"), [("blocking_job", 2), ("lone_job", 1), ("paced_job", 1)])
@pytest.mark.parametrize("idle_s", [None, 0, 1, 10], ids=["new", "claimed", "held", "lapsed"])
@scenario
async def test_a_stop_begins_the_tasks_with_a_free_slot_and_no_others(cluster, name, free, idle_s):
    async def script(node):
        await node.execute(Office.add, name, 5)
        await node.stop()

    def work(_):
        return asyncio.sleep(0.1) if asyncio._get_running_loop() else world.sleep(0.1)

    [host] = await open_office(cluster, 1, work)
    if idle_s is not None:
        await host.execute("add", "hasty_job", 1)
        await asyncio.sleep(idle_s)

    began_s = now()
    await host.call(script)

    assert len(cluster.begun) == free + (idle_s is not None)
    assert now() - began_s < 0.5
