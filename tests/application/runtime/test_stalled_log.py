"""The time that a node waits for its log does not count against the command that it commits."""

from __future__ import annotations

import asyncio
import threading
import time
from types import SimpleNamespace

import pytest
from support.applications import application_of
from support.shared_nodes import Cluster

from dengine_sm import Machine, command, query
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.application._runtime import effects, write_lease
from dengine_sm.errors import CommitLogError

pytestmark = pytest.mark.slow

may_return = threading.Event()


class Journal(Machine):
    lines: list[str]

    @command
    def write(self, text: str) -> None:
        assert may_return.wait(60)
        self.lines.append(text)

    @query
    def all(self) -> list[str]:
        return self.lines


@pytest.fixture
async def hosts(tmp_path, monkeypatch):
    """A node, and an outage of a minute in which another node takes the lease and writes."""
    clock = SimpleNamespace(monotonic=time.monotonic, perf_counter=time.perf_counter)
    monkeypatch.setattr(write_lease, "time", clock)
    may_return.set()
    async with Cluster(tmp_path) as cluster:
        node, other = await cluster.start(Journal), await cluster.start(Journal)

        async def outage():
            clock.monotonic = lambda earlier=clock.monotonic: earlier() + 60
            progress = application_of(node).state.progress
            if progress.turns:  # as the other node does once it has waited long enough
                await other._core.proposer.submit(effects.end_entry(progress.turn))
            await other.execute(Journal.write, "other")

        yield node, outage


def before_appends(monkeypatch, node, *steps):
    """Await one step before each of the next appends of a node's commands."""
    append, left = Evaluator._append_answered, [*steps]

    async def delayed(self, *arguments):
        if left and self._state() is application_of(node).state:
            await left.pop(0)()
        return await append(self, *arguments)

    monkeypatch.setattr(Evaluator, "_append_answered", delayed)


async def test_a_command_that_loses_during_an_outage_runs_again(hosts, monkeypatch):
    node, outage = hosts
    before_appends(monkeypatch, node, outage)

    await node.execute(Journal.write, "mine")

    assert await node.query(Journal.all) == ["other", "mine"]


async def test_a_command_runs_again_if_the_outage_delays_a_renewal(hosts, monkeypatch):
    node, outage = hosts
    renew_lease = Evaluator._renew_lease

    async def stalled(self, running, has_lease):
        async def renew():
            del self._lease.renew
            may_return.set()
            await asyncio.wait([running])
            await outage()

        if not may_return.is_set():
            self._lease.renew, has_lease = renew, True
        return await renew_lease(self, running, has_lease)

    monkeypatch.setattr(Evaluator, "_renew_lease", stalled)
    may_return.clear()

    await node.execute(Journal.write, "mine")

    assert await node.query(Journal.all) == ["other", "mine"]


async def test_repeated_outages_are_an_error_of_the_log(hosts, monkeypatch):
    node, outage = hosts
    before_appends(monkeypatch, node, *[outage] * 4)

    # A failure of the command would be a result, which no client retries.
    with pytest.raises(CommitLogError, match=r"the log answered too late.*nothing was committed"):
        await node.propose(Journal.write.to_bytes(("mine",), {}))

    await node.execute(Journal.write, "next")
    assert await node.query(Journal.all) == ["other"] * 4 + ["next"]
