"""Real nodes on the simulated store, each in a simulated process that can be paused and killed."""

import asyncio
import fcntl
import hashlib
import inspect
import logging
import math
import os
import shutil
from collections import deque
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from simulation import world
from simulation.promises import Promise
from simulation.store import Servers, Store
from simulation.world import current, dice, now
from support.effort import EFFORT

from dengine_sm import DEngineError, NodeBuilder, NotRunningError
from dengine_sm.config import NodeConfig, NodeSection, SnapshotSection
from dengine_sm.errors import UpgradeRequiredError
from dengine_sm.log.shared import SharedLog

FIRST_SEED = int(os.environ.get("DENGINE_SM_SEED", "0"))
_LONGEST_S = 3600
_TRACE_LINES = int(os.environ.get("DENGINE_SM_TRACE", "30"))


@cache
def _source_of(machine):
    """Load a machine outside the world, so that a seed does not depend on the loader's caches."""
    return world.in_real_time(NodeBuilder().state_machine(machine).source)


class Service(world.Process):
    """One process of a host, from its start to its stop or kill."""

    def __init__(self, host):
        super().__init__(host.skew_s)
        self.host, self.machine, self.store = host, host.machine, host.store
        self.node = self._loop = None
        self.is_ready = self.is_gone = False
        self._calls, self._has_loop = {}, asyncio.Event()
        self._thread = world.Thread(lambda: world.run(self._serve()), process=self)
        self._thread.start()

    @property
    def failure(self):
        return self.node._core.failure

    async def _serve(self):
        host, self._loop, self._exits = self.host, asyncio.get_running_loop(), asyncio.Event()
        snapshots = SnapshotSection(min_log_bytes=host.cluster.snapshot_bytes)
        builder = NodeBuilder(NodeConfig(NodeSection(host.name, host.data), snapshot=snapshots))
        builder.source = partial(_source_of, self.machine)
        self.node = builder.commit_log(SharedLog(host.data / "log", self.store)).build()
        host.cluster.loop.call_soon_threadsafe(self._has_loop.set)
        await self._exits.wait()
        if not self.node._core.stopped.is_set():
            self.node._core._fail(RuntimeError("the simulation has ended"))
        await self.node.stop()

    async def call(self, work):
        """Await `work(node)` in this process."""

        async def run():
            return await work(self.node)

        await self._has_loop.wait()
        if self.is_gone:
            raise NotRunningError("the process is gone")
        answer = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), self._loop))
        self._calls[answer] = None
        try:
            return await answer
        except asyncio.CancelledError:
            if asyncio.current_task().cancelling():
                raise
            raise ConnectionError("the process has ended during the call") from None
        finally:
            del self._calls[answer]

    def end(self):
        """Stop all threads where they are, and release the file locks, as the kernel would."""
        self.freeze()
        self.is_ready, self.is_gone = False, True
        for answer in self._calls:
            self.host.cluster.loop.call_soon_threadsafe(answer.cancel)
        for fd in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                if os.readlink(f"/proc/self/fd/{fd}").startswith(str(self.host.data)):
                    fcntl.flock(int(fd), fcntl.LOCK_UN)

    def clean_up(self):
        """Let the process close its files, after the run has been judged."""
        self.store.is_cut = True
        self.thaw()
        world.sleep(0.01)
        self._loop.call_soon_threadsafe(self._exits.set)
        self._thread.join(_LONGEST_S)


class Host:
    """A disk, a wall clock, a connection to the log, and at most one live process."""

    def __init__(self, cluster, name, machine):
        self.cluster, self.name, self.machine = cluster, name, machine
        self.data, self.skew_s, self.service = cluster.directory / name, 0.0, None
        self.store = Store(cluster.servers, cluster.distance_s)
        self.troubled_s, self._troubles = -math.inf, 0
        """Until when the host was last cut off, paused or stopping, and so could lose a lease."""

    async def start(self):
        """Start a process, and wait until its node serves."""
        self.cluster.note(f"{self.name} starts")
        self.service = service = Service(self)
        self.cluster.services.append(service)
        try:
            await service.call(lambda node: node.start())
        except DEngineError:
            service.end()
            raise
        service.is_ready = not service.is_gone

    async def stop(self):
        with self.trouble("stops"), suppress(ConnectionError, NotRunningError):
            await self.service.call(lambda node: node.stop())
        self._end()

    def kill(self):
        self.cluster.note(f"{self.name} is killed")
        self.cluster.kills += 1
        self._end()

    def _end(self):
        if self.service.is_ready:
            self.check_node()
        self.service.end()

    def check_node(self):
        failure = self.service.failure
        # An old process cannot load the snapshot of a new one, and waits for its own deploy.
        is_old = self.service.machine != self.machine and type(failure) is UpgradeRequiredError
        Promise.OUTLASTS.check(
            failure is None or is_old, f"{self.name} has failed with {failure!r}"
        )

    def wipe(self):
        self.cluster.note(f"{self.name} loses its disk")
        shutil.rmtree(self.data, ignore_errors=True)

    def set_clock(self, skew_s):
        self.cluster.note(f"{self.name} sets its clock to {skew_s:+.1f} s")
        self.skew_s = self.service.skew_s = skew_s

    @contextmanager
    def trouble(self, what, **of_store):
        """Give the connection to the log some faults during a block."""
        self.cluster.note(f"{self.name} {what}")
        self.troubled_s, self._troubles = math.inf, self._troubles + 1
        with pytest.MonkeyPatch.context() as patch:
            for name, value in of_store.items():
                patch.setattr(self.store, name, value)
            yield
        self._troubles -= 1
        self.troubled_s = math.inf if self._troubles else now()
        self.cluster.note(f"this has ended: {self.name} {what}")

    def cut_off(self):
        return self.trouble("is cut off", is_cut=True)

    @contextmanager
    def paused(self):
        with self.trouble("is paused"):
            (service := self.service).freeze()
            yield
            if not service.is_gone:
                service.thaw()

    async def call(self, work):
        if not self.service.is_ready:
            raise NotRunningError(f"{self.name} does not serve")
        return await self.service.call(work)

    async def execute(self, name, *args, key=None):
        """Run a command of the `Machine` that this host has."""
        command = getattr(self.service.machine, name)
        return await self.call(lambda n: (n.once(key) if key else n).execute(command, *args))

    async def query(self, name, *args):
        query = getattr(self.service.machine, name)
        return await self.call(lambda node: node.query(query, *args))


class Cluster(logging.Handler):
    """The hosts of one log, and the trace of what happens to them."""

    distance_s, snapshot_bytes = 0.002, 30_000

    def __init__(self, directory):
        super().__init__()
        self.directory, self.hosts, self.services = directory, [], []
        self.kills, self.jumps = 0, []
        self.failure, self.is_judged, self._trace = "", False, deque(maxlen=_TRACE_LINES)

    async def run(self, scenario):
        self.loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        self.servers = Servers(lambda: world.EPOCH_S + now(), dice(), self.loop)
        try:
            async with asyncio.timeout(_LONGEST_S):
                await scenario(self)
        except asyncio.CancelledError:
            assert self.failure
        except Exception as exc:
            exc.add_note("\n".join(self._trace))
            raise
        finally:
            self.is_judged = True
        return hashlib.sha256(repr(self.servers.records).encode()).hexdigest()

    async def start(self, machine, count):
        """Add hosts, and return them."""
        for _ in range(count):
            self.hosts.append(Host(self, "abcdefgh"[len(self.hosts)], machine))
            await self.hosts[-1].start()
        return self.hosts[-count:]

    async def ask(self, work):
        """Await `work(host)` on one random host after the other, until one answers."""
        end_s = now() + _LONGEST_S / 6
        while True:
            try:
                async with asyncio.timeout(15):
                    return await work(dice().choice(self.hosts))
            except (DEngineError, ConnectionError, TimeoutError) as exc:
                Promise.RECOVERS.check(now() < end_s, f"a call that keeps failing with {exc!r}")
            await asyncio.sleep(0.5)

    def note(self, text):
        self._trace.append(f"{now():9.3f}  {text:.200}")

    def emit(self, record):
        if current() and isinstance(service := current().process, Service):
            self.note(f"{service.host.name} logs: {record.getMessage()}")

    def fail(self, promise, observed):
        if not (self.failure or self.is_judged):
            self.note(f"observed {observed}")
            self.failure = "\n".join([promise, *self._trace])
            self.loop.call_soon_threadsafe(lambda: self.is_judged or self._task.cancel())


def simulate(scenario, seed=0):
    """Await `scenario(cluster)` in a new world, and return a digest of the log that it leaves."""
    __tracebackhide__ = True
    with TemporaryDirectory() as path, world.World(seed) as new, pytest.MonkeyPatch.context() as p:
        new.cluster = cluster = Cluster(Path(path).resolve())
        p.setattr(logger := logging.getLogger("dengine_sm"), "handlers", [cluster])
        p.setattr(logger, "propagate", False)

        async def run():
            try:
                return await cluster.run(scenario)
            finally:
                for service in cluster.services:
                    service.clean_up()

        digest = world.run(run())
    if cluster.failure:
        pytest.fail(f"seed {seed}: {cluster.failure}", pytrace=False)
    return digest


def scenario(test):
    """Turn a coroutine function, whose first parameter is a `Cluster`, into a test."""

    def run(**arguments):
        for seed in range(FIRST_SEED, FIRST_SEED + EFFORT):
            simulate(partial(test, **arguments), seed)

    run.__signature__ = inspect.signature(partial(test, None))
    return run
