"""A host reserves the write lease for a slow link, but not for the length of an outage."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from simulation import faults
from simulation.cluster import scenario
from simulation.ledger import Euros, Ledger

pytestmark = pytest.mark.slow


@asynccontextmanager
async def writing(host, pause_s):
    async def write():
        while True:
            await host.execute("compute", 0.0)
            await asyncio.sleep(pause_s)

    async with asyncio.TaskGroup() as group:
        writer = group.create_task(write())
        yield
        writer.cancel()


def delay_bookings(host, seconds, others_s=0.0):
    """Slow down a host's appends; return a list that gets each attempt to commit a booking."""
    append = host.store.append
    attempts = []

    async def delayed(key, kind, data, after):
        is_booking = b"book" in data
        if is_booking:
            attempts.append(key)
        await asyncio.sleep(seconds if is_booking else others_s)
        return await append(key, kind, data, after)

    host.store.append = delayed
    return attempts


@pytest.mark.parametrize("appends", [1, 2, 3])
@scenario
async def test_a_flapping_host_does_not_stop_the_others(cluster, appends):
    cluster.workload = Ledger(cluster)
    flapping, _ = await cluster.start(Euros, 2)

    for _ in range(4):
        await faults.flap_alone(flapping, appends)


@scenario
async def test_a_link_that_is_slow_only_for_effects_gets_its_time_at_the_second_loss(cluster):
    slow, busy = await cluster.start(Euros, 2)
    attempts = delay_bookings(slow, 6)

    async with writing(busy, 0.1):
        assert await slow.execute("book", 1) == 1

    assert len(attempts) == 3


@scenario
async def test_a_link_that_is_known_to_be_slow_gets_its_time_at_the_first_loss(cluster):
    slow, busy = await cluster.start(Euros, 2)
    attempts = delay_bookings(slow, 2, others_s=0.8)

    async with writing(busy, 0.1):
        for _ in range(4):
            await slow.execute("compute", 0.0)
            await asyncio.sleep(3)
        assert await slow.execute("book", 1) == 1

    assert len(attempts) == 2
