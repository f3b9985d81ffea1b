"""Workers whose elections run in the test's event loop, and move only when the test takes a step.

A test can also play the primary worker, on the directory's `peers` socket.
"""

import asyncio
import math
from contextlib import AsyncExitStack

import attrs
import pytest
from support.polling import until_async
from support.sums import Sum

from dengine_sm import ClientError, ConfigError, ManualClock
from dengine_sm._connect.custom.machine import find_custom
from dengine_sm._connect.election.decisions import Candidate
from dengine_sm._connect.election.fingerprint import CLASS, CodeFingerprint
from dengine_sm._connect.election.loop import ElectionLoop
from dengine_sm._connect.election.peers import send
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm._connect.target import resolve
from dengine_sm._rpc import _unix


def code(text="a", *, version=1, loaded_ns=100, schema="schema", **fields):
    """Return the fingerprint of an application whose only module has the given text."""
    modules = {CLASS: schema, "application": text}
    fields.setdefault("is_served", True)
    return CodeFingerprint("Sum", version, loaded_ns, modules, "", **fields)


CODE = code()


async def soon(condition):
    return await until_async(condition, interval_s=0.001)


class Check:
    """A `DeployCheck` that ends when the test says so."""

    is_done = False
    has_plugin_open = False
    has_turn = True
    is_awaited = False
    is_ended = False

    def begin(self, builder, on_done):
        self._on_done = on_done
        return self.has_turn

    def finish(self, refusal=None):
        self.is_done = True
        self._on_done(refusal)

    def is_worth_waiting_for(self):
        return self.is_awaited

    def head_start(self):
        return None

    def end(self):
        self.is_ended = True


class Part:
    """The `PrimaryPart` of a custom machine, whose starts fail with `error` unless that is None."""

    def __init__(self, machine):
        self._machine = machine
        self.error = None
        self.log = None
        self.check = None
        self.starts = 0

    def __getattr__(self, name):
        return getattr(self._machine, name)

    def builder(self, directory):
        self.starts += 1
        if self.error is not None:
            raise self.error
        builder = self._machine.builder(directory)
        return builder if self.log is None else builder.commit_log(self.log)

    def deploy_check(self):
        return self.check


class Worker:
    """One process in the election of a directory."""

    def __init__(self, directory, own, machine, is_custom, may_run_node):
        custom = find_custom(machine, directory.config)
        description = attrs.evolve(
            custom.describe(),
            data_name=own.data_name,
            version=own.version,
            schema=own.modules[CLASS],
            deploys_at_start=is_custom,
        )
        candidate = Candidate(own, may_run_node, is_client=directory.needs_service)

        self.state = WorkerState(description, directory, candidate)
        self.clock = self.state.clock = ManualClock()
        self.part = Part(custom)
        self.election = ElectionLoop(self.state, self.part)
        self._attempt = None

    @property
    def pause_s(self):
        """The seconds until the next step is due."""
        return max(0, self.election._due_ms - self.clock.boot_ms()) / 1000

    def step(self):
        """Skip the pause, and take the next step."""
        assert self.pause_s < math.inf
        self.clock.advance(self.pause_s)
        self.election.step()
        self._attempt = self.election._attempt

    async def ended(self):
        """Wait for the end of the attempt; return the pause before the next one."""
        await asyncio.shield(self._attempt)
        return self.pause_s

    async def attempt(self):
        self.step()
        return await self.ended()

    async def tries_to_start(self):
        """Make an attempt in which a start would fail; tell whether there was one."""
        earlier_starts = self.part.starts
        self.part.error = ConfigError("the test allows no start")
        await self.attempt()
        return self.part.starts > earlier_starts

    async def start(self):
        """Make an attempt that runs the node, and return the node."""
        self.step()
        await soon(lambda: self.state.node or self._attempt.done())
        return self.election.find_node()

    def obstacle(self):
        """Return why a call has to wait."""
        with pytest.raises(ClientError) as raised:
            self.election.find_node()
        assert raised.value.code == "UNAVAILABLE"
        return str(raised.value)

    def waits_for(self, seconds):
        """Let time pass, and tell whether `serve()` would wait for exactly that long."""
        self.clock.advance(seconds - 0.001)
        has_waited = self.state.is_starting
        self.clock.advance(0.001)
        return has_waited and not self.state.is_starting

    async def close(self):
        self.election.close()
        await asyncio.create_task(self.election.run())
        self.state.holder.clear()


class Primary:
    """The end of a worker's connection that the primary worker has."""

    def __init__(self, worker, reader, writer):
        self._worker = worker
        self._reader = reader
        self.writer = writer

    async def challenges(self):
        """Wait until the worker has hung up; return the fingerprints that it has sent."""
        lines = (await self._reader.read()).splitlines()
        await self._worker.ended()
        return [CodeFingerprint.from_json(line) for line in lines]

    async def stop(self):
        """End the connection; return the fingerprints that the worker has sent."""
        self.writer.write_eof()
        return await self.challenges()


class Host:
    """The workers of one directory."""

    def __init__(self, where, stack):
        self.directory = resolve(where)
        self._stack = stack
        self.directory.socket.parent.mkdir(parents=True, exist_ok=True)

    def worker(self, own=CODE, *, machine=Sum, is_custom=True, may_run_node=True, **settings):
        """Return a worker that has taken no step; `settings` are those of its `Directory`."""
        settings.setdefault("is_served", not settings.get("is_temporary"))
        directory = attrs.evolve(self.directory, **settings)
        worker = Worker(directory, own, machine, is_custom, may_run_node)
        self._stack.push_async_callback(worker.close)
        return worker

    def member(self, own=CODE, **settings):
        """Return a worker that the others see as live, although it takes no step."""
        worker = self.worker(own, **settings)
        worker.state.membership.enter()
        return worker

    async def accept(self, worker):
        """Accept a worker's next attempt as the primary worker, without a greeting."""
        with _unix.listen(str(self.directory.peers_socket), 1) as listening:
            listening.setblocking(False)
            worker.step()
            connection, _ = await asyncio.get_running_loop().sock_accept(listening)
        self.directory.peers_socket.unlink()

        primary = Primary(worker, *await asyncio.open_connection(sock=connection))
        self._stack.push_async_callback(primary.writer.wait_closed)
        self._stack.callback(primary.writer.close)
        return primary

    async def greet(self, worker, primary_code=CODE):
        """Be the primary worker of a worker's next attempt, and let it compare the code."""
        primary = await self.accept(worker)
        send(primary.writer, primary_code)
        await soon(lambda: worker.state.met)
        return primary


@pytest.fixture
async def host(tmp_path):
    async with AsyncExitStack() as stack:
        yield Host(tmp_path / "data", stack)


@pytest.fixture
async def host_on_url(url):
    """A host with the cache of a shared log. The test's module also has to import `url`."""
    async with AsyncExitStack() as stack:
        yield Host(url, stack)
