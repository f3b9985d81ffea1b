"""Batches of several hosts compete for the log, so that their trees are written again."""

import asyncio

import pytest
from simulation.cluster import scenario
from support.stocks import Model, Stock, random_steps

pytestmark = pytest.mark.slow


@scenario
async def test_competing_batches_give_the_trees_of_one_order_on_every_host(cluster):
    hosts = await cluster.start(Stock, 3)
    committed = []

    async def send(host, steps):
        for start in range(0, len(steps), 25):
            batch = steps[start : start + 25]
            commands = [Stock.step.to_bytes(step, {}) for step in batch]
            results = await host.call(lambda node, sent=commands: node.propose_many(sent))
            committed.extend(zip(results, batch, strict=True))

    await asyncio.gather(*(send(host, random_steps(seed, 150)) for seed, host in enumerate(hosts)))
    await asyncio.sleep(5)  # the last timers and tasks run
    await hosts[0].call(lambda node: node.take_snapshot())
    hosts[1].kill()
    [empty] = await cluster.start(Stock, 1)

    model = Model()
    committed.sort(key=lambda pair: pair[0].index)
    expected = [model.step(*step) is not None for _, step in committed]
    assert expected == [result.succeeded for result, _ in committed]
    assert len({result.index for result, _ in committed}) < len(committed) / 5
    for host in hosts[0], hosts[2], empty:
        assert model.trees() == await host.call(lambda node: node.query(Stock.trees))
