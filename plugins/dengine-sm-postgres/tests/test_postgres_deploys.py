"""Random deploys and rollbacks of a cluster, node by node, while the other nodes write."""

from __future__ import annotations

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
from support.applications import program
from support.deploys import COMMITTED, Call, History, Worker, outcome_of, seeds
from support.polling import until
from support.shops import Code

from dengine_sm import DeployPending, NodeBuilder, connect
from dengine_sm._connect.calls import command_queue

NAMES = "abc"


class Cluster:
    def __init__(self, history, database, directory):
        self.history, self.database, self.directory = history, database, directory
        self.workers = {}

    async def kill(self, name):
        """Stop a node, and give it back the files that it had while it was running."""
        data_dir = self.directory / name
        copy = shutil.copytree(data_dir, self.directory / "copy")
        await self.workers.pop(name).service.stop()
        shutil.rmtree(data_dir)
        copy.rename(data_dir)

    async def restart(self, name, code):
        """Start a node with some code while the others write; tell whether it has started."""
        print(f"node {name} gets code {code.number}")
        if name in self.workers:
            await self.kill(name)
        history, module, others = self.history, self.history.module(code), [*self.workers.values()]
        config = self.database.config(self.directory, name)
        new = Worker(code, module, NodeBuilder(config).state_machine(module.Shop).build())
        start = asyncio.create_task(outcome_of(new.service.start()))
        await asyncio.gather(start, *(history.write(one, 3, start) for one in others))
        if has_started := start.result() == COMMITTED:
            self.workers[name] = new
            await history.write(new, 2)

        is_last = has_started and all(one.code == code for one in others)
        early = None if is_last or not has_started else self.additions_of(code)
        old = [history.deployed[-1], code, *(one.code for one in others)]
        states = await history.settle(
            [*self.workers.values()][-1],
            old,
            early or code,
            took_force=is_last or early is not None,
            live=[one.code for one in others],
        )
        if early != code and early in history.deployed:
            history.deployed.remove(early)  # no program has only that part
        assert any(start.result() in (one.refusals(code) or [COMMITTED]) for one in states)
        for one in self.workers.values():
            await history.check(one, one.code.indexes.keys() - history.deployed[-1].indexes.keys())
        return has_started

    def additions_of(self, code):
        """Return the part of some code that takes effect beside older nodes, if there is one."""
        model = self.history.model
        early = attrs.evolve(code, version=model.stored.version)
        adds = model.changes(early) or early.unique - model.unique
        return early if adds and not model.ends_way_back(early) else None

    async def roll_out(self, code):
        """Give all nodes some code, or take it back if one does not start; tell which."""
        backup, before = self.directory / "backup.tar", self.history.deployed[-1]
        backup.write_bytes(b"".join([one async for one in self.workers["a"].service.backup()]))
        await self.history.predict(code, backup)
        for at, name in enumerate(NAMES):
            if not await self.restart(name, code):
                for earlier in reversed(NAMES[: at + 1]):
                    assert await self.restart(earlier, before)
                return False
        return True

    async def remove_duplicates(self):
        worker, code = self.workers["a"], self.workers["a"].code
        calls = [Call(code, "put", [id], {"email": id, "score": 1}) for id in range(5)]
        await self.history.send(worker, calls)
        await self.history.settle(worker, [code], code)


@pytest.fixture(params=seeds(1))
async def cluster(request, database, tmp_path):
    history = History(f"cluster {request.param}", Code(), is_cluster=True)
    cluster = Cluster(history, database, tmp_path)
    yield cluster
    for one in cluster.workers.values():
        await one.service.stop()


@pytest.mark.slow
async def test_a_cluster_serves_every_value_through_deploys_and_rollbacks(cluster):
    history = cluster.history
    for name in NAMES:
        await cluster.restart(name, first := history.codes[0])

    code = history.edit(first, ["add", "add", "widen", "rename"])
    assert await cluster.roll_out(code)
    assert await cluster.roll_out(first)
    code = history.edit(code, ["unique", "add"])
    while not await cluster.roll_out(code):  # a duplicate may also arrive between two restarts
        await cluster.remove_duplicates()
    code = history.edit(code, ["version", "key"])
    if not await cluster.roll_out(code):
        assert await cluster.roll_out(history.edit(code, []))  # with a corrected converter
    await cluster.roll_out(history.next_code())


OLD = """
    class Billing(Machine):
        paid: int = 0

        @command
        def pay(self) -> int:
            self.paid += 1
            return self.paid

        @query
        def total(self) -> int:
            return self.paid
"""
NEW = OLD.replace("= 0", "= 0\n        receipts: int = 0").replace(
    "return", "self.receipts += 1; return", 1
)
NEXT = """
    class Next(Billing, version=2):
        @command
        def refund(self) -> int:
            self.paid -= 1
            return self.paid
"""


@pytest.mark.slow
def test_only_serve_deploys_and_a_command_waits_for_a_version(database, tmp_path, monkeypatch):
    impatient_s, answers = 29, []

    def deploy_wait_s(timeout_s):
        """Leave one connection no time to wait for a deploy, but all of it for an attempt."""
        answers.append(timeout_s)
        return 0 if timeout_s == impatient_s else timeout_s

    def host(name, machine, **options):
        config = database.config(tmp_path, name)
        server = attrs.evolve(config.server, enabled=False)
        return connect(machine, attrs.evolve(config, server=server), **options)

    old, new, last = program(OLD).Billing, program(NEW).Billing, program(NEW, NEXT).Next
    branch = program(OLD.replace("= 0", "= 0\n        experiment: int = 0")).Billing
    with host("a", old).serve() as behind, ThreadPoolExecutor() as threads:
        behind.execute(old.pay)
        with host("a", branch) as script:  # if it deployed, `new` could not start
            assert script.query(branch.total) == 1
            behind.execute(old.pay)
        with host("b", new).serve() as ahead:
            assert [ahead.execute(new.pay), behind.execute(old.pay)] == [3, 4]
        with (
            host("b", last, timeout_s=impatient_s).serve() as impatient,
            host("b", last).serve() as patient,
        ):
            assert behind.execute(old.pay) == 5
            monkeypatch.setattr(command_queue, "deploy_wait_s", deploy_wait_s)
            refund = threads.submit(patient.execute, last.refund)
            until(lambda: len(answers) > 1 or refund.done(), "a second attempt")
            with pytest.raises(DeployPending):
                impatient.execute(last.refund)
            assert not refund.done()
            behind.close()
            assert refund.result() == 4
