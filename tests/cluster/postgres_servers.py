"""A PostgreSQL primary with a synchronous standby, and their faults."""

from __future__ import annotations

import asyncio
import shutil
import signal
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

from dengine_sm_postgres._local import LocalServer
from network import HOST
from support.polling import until_async

from dengine_sm import DEngineError

_STANDBY = "standby"
"""With `*`, pg_basebackup would count as the synchronous standby."""
_SETTINGS = {
    "shared_buffers": "16MB",
    "dynamic_shared_memory_type": "mmap",  # a killed server leaves nothing in /dev/shm
    "wal_keep_size": "128MB",
    "max_wal_size": "128MB",
    "wal_retrieve_retry_interval": "200ms",
}


class PostgresServers:
    """What `faults.Cluster` needs of a log. Each fault takes `hold`, which waits while it lasts.

    Between faults, the standby has every acknowledged commit, so it may be promoted.
    """

    names = "server-0", "server-1"

    def __init__(self, directory, port, network, rng):
        self._network, self._rng = network, rng
        self.ports = [port + 10, port + 11]
        self._servers = [
            LocalServer(directory / name, port)
            for name, port in zip(self.names, self.ports, strict=True)
        ]
        self._primary, self._standby = self._servers
        self._upstream_ports = {}
        self.faults = {
            "kill-server": self._kill,
            "kill-all-servers": self._kill_all,
            "freeze-server": self._freeze,
            "wipe-server": self._wipe,
            "partition-servers": self._partition,
            "promote-after-kill": partial(self._fail_over, signal.SIGKILL),
            "promote-after-freeze": partial(self._fail_over, signal.SIGSTOP),
            "promote-beside-primary": self._depose,
        }

    def options(self, ports):
        """Return `[log.options]` for a node that reaches the servers on some ports."""
        hosts = ",".join(f"{HOST}:{port}" for port in ports)
        return {"dsn": f"postgresql://dengine:{self._primary.password}@{hosts}/postgres"}

    @asynccontextmanager
    async def running(self):
        for server, other in (self._servers, self._servers[::-1]):
            link = self._network.link(server.directory.name, other.directory.name, other.port)
            self._upstream_ports[server] = await link
        try:
            await asyncio.to_thread(self._primary.create)
            await self._start(self._primary)
            await self._rebuild_standby()
            yield
        finally:
            for server in self._servers:
                if server.process and server.process.poll() is None:
                    server.send(signal.SIGCONT)
                    server.process.send_signal(signal.SIGQUIT)  # waits for no standby
                    server.process.wait()

    async def _start(self, server):
        upstream = f"host={HOST} port={self._upstream_ports[server]} application_name={_STANDBY}"
        login = f"user=dengine password={server.password}"
        start = partial(server.start, primary_conninfo=f"{upstream} {login}", **_SETTINGS)
        for _ in range(5):  # killed backends may still hold the shared memory
            with suppress(DEngineError):
                return await asyncio.to_thread(start)
            await asyncio.sleep(0.5)
        return await asyncio.to_thread(start)

    async def _sql(self, *statements):
        return await asyncio.to_thread(self._primary.sql, *statements)

    async def _wait_for(self, names):
        setting = f"ALTER SYSTEM SET synchronous_standby_names = '{names}'"
        await self._sql(setting, "SELECT pg_reload_conf()")

    async def _until_standby(self, condition):
        found = f"SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND {condition}"

        async def is_found():
            with suppress(DEngineError):  # commits that wait may have taken all connections
                return await self._sql(found)

        await until_async(is_found, f"a standby with {condition}", interval_s=0.1)

    async def _rebuild_standby(self):
        """Replace the standby with a copy of the primary, and wait until it may be promoted."""
        if self._standby.process and self._standby.process.poll() is None:
            self._standby.send(signal.SIGKILL)
        await asyncio.to_thread(shutil.rmtree, self._standby.directory / "data", True)
        await asyncio.to_thread(self._standby.create, self._primary)
        await self._start(self._standby)
        await self._until_standby("true")
        await self._wait_for(_STANDBY)
        await self._until_standby("sync_state = 'sync'")
        # Commits wait only once the checkpointer has read the setting.
        end = await self._sql("CHECKPOINT", "SELECT pg_current_wal_flush_lsn()")
        await self._until_standby(f"flush_lsn >= '{end}'")

    async def _kill(self, hold):
        (server := self._rng.choice(self._servers)).send(signal.SIGKILL)
        await hold()
        await self._start(server)

    async def _kill_all(self, _hold):
        for server in self._servers:
            server.send(signal.SIGKILL)
        await asyncio.gather(*map(self._start, self._servers))

    async def _freeze(self, hold):
        (server := self._rng.choice(self._servers)).send(signal.SIGSTOP)
        await hold()
        server.send(signal.SIGCONT)

    async def _wipe(self, _hold):
        await self._rebuild_standby()

    async def _partition(self, hold):
        with self._network.cut(self.names[0], self.names):
            await hold()

    async def _promote(self):
        await asyncio.to_thread(self._standby.promote)
        self._primary, self._standby = self._standby, self._primary
        await self._wait_for(_STANDBY)

    async def _fail_over(self, number, hold):
        """Promote a standby that lacks the last commits, none of which was acknowledged."""
        with self._network.cut(self.names[0], self.names):
            await asyncio.sleep(self._rng.uniform(0, 0.5))
            self._primary.send(number)
            await self._promote()
        if self._rng.random() < 0.5:  # else commits wait for the next standby
            await self._wait_for("")
            await hold()
            if number == signal.SIGSTOP:
                self._standby.send(signal.SIGCONT)
                await hold()
        await self._rebuild_standby()

    async def _depose(self, hold):
        """Leave the old primary running, as the only server that one node reaches."""
        with ExitStack() as cuts:
            node = f"node-{self._rng.randrange(3)}"
            cuts.enter_context(self._network.cut(self._standby.directory.name, [node]))
            await self._promote()
            await self._wait_for("")
            await hold()
            await hold()
        await self._rebuild_standby()
