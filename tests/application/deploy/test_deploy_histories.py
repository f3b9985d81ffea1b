"""Random edits, failed deploys, rollbacks and crashes, with one process at a time."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest
from support.applications import node_of
from support.deploys import COMMITTED, History, Worker, outcome_of, seeds
from support.ledgers import CallHistory
from support.shops import Code

from dengine_sm import connect_async

pytestmark = pytest.mark.one_python


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
async def test_some_code_always_serves_every_value(tmp_path, seed):
    history, data_dir = History(seed, Code()), tmp_path / "0"
    rng, backend = history.rng, "sqlite" if seed % 4 == 1 else "file"

    async def run(code, role, refusals=()):
        nonlocal data_dir
        module = history.module(code)
        if role == "node":
            service = node_of(module.Shop, data_dir, backend=backend)
        else:
            service = connect_async(module.Shop, data_dir)

        async def start():
            await stack.enter_async_context(service)
            if role == "worker":
                await stack.enter_async_context(service.serve())

        async with AsyncExitStack() as stack:
            print(f"code {code.number} as a {role}")
            assert await outcome_of(start()) in (refusals or [COMMITTED])
            if refusals:
                return
            worker = Worker(code, module, service)
            await history.check(worker)
            if role != "script":
                await history.write(worker, rng.randint(1, 8))
                await history.settle(worker, [], code)
                await history.check(worker)
            if role == "node" and rng.random() < 0.3:
                await service.take_snapshot()
            elif role == "node":  # a kill
                data_dir = shutil.copytree(
                    data_dir, data_dir.with_name(str(int(data_dir.name) + 1))
                )

    await run(history.codes[0], "node")
    for _ in range(15):
        code = history.next_code()
        refusals = await history.predict(code, data_dir)
        role = rng.choice(["node", "node", "worker", "worker", "script"])
        if refusals and role == "script":  # only a program that serves tries to deploy
            role = "worker"
        await run(code, role, refusals)
        if refusals or role == "script":
            await run(history.deployed[-1], "worker")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
async def test_a_newer_field_keeps_its_value_or_the_call_fails(tmp_path, seed):
    history = CallHistory(seed, tmp_path)

    for release, following in pairwise([0, 1, 2, *history.rng.choices(range(3), k=3), 0, 1, 2, 2]):
        await history.serve(release, following, calls=25)

    assert history.kept
    assert history.refused
