"""Runs a workload on three hosts, under the faults that a seed chooses."""

import asyncio
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

from simulation.promises import Promise
from simulation.world import dice, now

from dengine_sm import DEngineError
from dengine_sm.errors import DataLossError

_FAULTY_S = 40


class Workload:
    """An application with its clients."""

    releases: tuple
    """The machine that the hosts start with, and the one that a rolling deploy brings."""

    def __init__(self, cluster):
        self.cluster = cluster

    async def begin(self):
        """Start what lasts for the whole run."""

    async def step(self):
        """Do one client's next piece of work, and retry until it has succeeded."""

    async def write(self, host):
        """Send a host one command that changes nothing, and is slow if the machine allows that."""

    async def finish(self):
        """Wait for the work in the background, and check the final state."""

    async def damage(self):
        """End the run with a fault that nodes must not outlast."""
        del self.cluster.servers.records[len(self.cluster.servers.records) // 2 :]
        await asyncio.sleep(3)
        for service in (host.service for host in self.cluster.hosts if host.service.is_ready):
            Promise.LOSS_STOPS.check(type(service.failure) is DataLossError, repr(service.failure))


async def _a_while():
    await asyncio.sleep(dice().choice([0.2, 2, 8, 20, 40]) * dice().uniform(0.5, 1))


class Faults:
    """Each method begins a fault, and returns when that is over. A host has one at a time."""

    def __init__(self, workload):
        self._workload, self._cluster = workload, workload.cluster
        self._locks = {host: asyncio.Lock() for host in self._cluster.hosts}

    @asynccontextmanager
    async def _victim(self, host=None):
        async with self._locks[host := host or dice().choice(self._cluster.hosts)]:
            yield host
            while host.service.is_gone:
                with suppress(ConnectionError):  # a task may kill the process again
                    await host.start()

    async def supervise(self, host):
        """Restart the processes that a task kills."""
        while True:
            await asyncio.sleep(2)
            async with self._victim(host):
                pass

    async def _everywhere(self, fault):
        await asyncio.gather(*map(fault, self._cluster.hosts))

    async def lose_requests(self):
        async with self._victim() as host:
            with host.trouble("loses requests", loss=0.2):
                await _a_while()

    async def deafen(self):
        async with self._victim() as host:
            with host.trouble("cannot read", is_deaf=True):
                await _a_while()

    async def cut_off(self, host=None, until_s=0):
        async with self._victim(host) as host:
            with host.cut_off():
                began_s = now()
                await (asyncio.sleep(until_s - now() + dice().random()) if until_s else _a_while())
                if now() > began_s + 10 and host.service.is_ready:
                    Promise.CUT_OFF.check(host.service.node.outage, f"no outage on {host.name}")

    async def outage(self):
        await self._everywhere(partial(self.cut_off, until_s=now() + dice().uniform(2, 35)))

    async def pause(self):
        async with self._victim() as host:
            with host.paused():
                await _a_while()

    async def restart(self):
        async with self._victim() as host:
            await host.stop()
            await _a_while()

    async def kill(self, host=None):
        async with self._victim(host) as host:
            host.kill()
            if dice().random() < 0.5:
                host.wipe()
            await _a_while()

    async def kill_all(self):
        await self._everywhere(self.kill)

    async def set_clock(self):
        dice().choice(self._cluster.hosts).set_clock(dice().uniform(-25, 25))

    async def set_servers_clock(self):
        by_s = dice().uniform(-20, 20)
        self._cluster.note(f"the clock of the log's servers jumps by {by_s:+.1f} s")
        self._cluster.servers.skew_s += by_s
        self._cluster.jumps.append((now(), max(0, by_s)))

    async def burst(self):
        async with self._victim() as host:
            self._cluster.note(f"{host.name} gets a burst of commands")
            writes = [self._workload.write(host) for _ in range(dice().choice([20, 50]))]
            await asyncio.gather(*writes, return_exceptions=True)

    async def deploy(self):
        for host in self._cluster.hosts:
            async with self._victim(host):
                await host.stop()
                # An old release cannot start on new data, so every later start has the new one.
                for one in self._cluster.hosts:
                    one.machine = self._workload.releases[-1]
            await asyncio.sleep(dice().uniform(0, 5))

    KINDS = lose_requests, deafen, cut_off, outage, pause, restart, kill, kill_all
    KINDS += set_clock, set_servers_clock, burst, burst, deploy, deploy


async def run_with_faults(workload_class, cluster):
    async def repeat(step, pause_s):
        while now() < _FAULTY_S:
            await asyncio.sleep(dice().expovariate(1 / pause_s))
            await step()

    cluster.distance_s = dice().choice([0.001, 0.002, 0.01, 0.04])
    workload = workload_class(cluster)
    await cluster.start(workload.releases[0], 3)
    await workload.begin()
    # A run has only a few kinds of fault. With all kinds, no host would be healthy for long.
    faults, kinds = Faults(workload), dice().sample(Faults.KINDS, dice().randint(1, 4))
    with ExitStack() as stack:
        for host in cluster.hosts:
            stack.callback(asyncio.create_task(faults.supervise(host)).cancel)
        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(repeat(workload.step, 3))
            await asyncio.gather(*(repeat(lambda: dice().choice(kinds)(faults), 6) for _ in "ab"))
            for host in cluster.hosts:
                group.create_task(_check_recovery(workload, host))
        await workload.finish()
    for host in cluster.hosts:
        if host.service.is_ready:
            host.check_node()
    await workload.damage()


async def _check_recovery(workload, host):
    service = host.service
    with suppress(TimeoutError):
        async with asyncio.timeout(10):
            while True:
                with suppress(DEngineError, ConnectionError):
                    await workload.write(host)
                    return
                await asyncio.sleep(0.2)
    if not service.is_gone:
        host.check_node()
        Promise.RECOVERS.check(False, f"no write on {host.name}")
