"""Three NATS servers, and their faults."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from network import HOST
from support.polling import until_async

sys.path.append(str(Path(__file__).parents[2] / "plugins/dengine-sm-nats/tests"))
from nats_machinery import Servers


class NatsServers:
    """What `faults.Cluster` needs of a log. Each fault takes `hold`, which waits while it lasts."""

    names = "server-0", "server-1", "server-2"

    def __init__(self, directory, port, network, rng):
        self._servers = Servers(directory, port=port)
        self._network, self._rng = network, rng
        self.ports = [port + 10 + number for number in range(3)]
        self.faults = {
            "kill-server": self._kill,
            "kill-all-servers": self._kill_all,
            "freeze-server": self._freeze,
            "wipe-server": self._wipe,
            "partition-servers": self._partition,
        }

    def options(self, ports):
        """Return `[log.options]` for a node that reaches the servers on some ports."""
        return self._servers.options(servers=[f"nats://{HOST}:{port}" for port in ports])

    @asynccontextmanager
    async def running(self):
        for name, config in zip(self.names, self._servers.configs, strict=True):
            ports = [
                await self._network.link(name, other, self._servers.port + 30 + number)
                for number, other in enumerate(self.names)
                if other != name
            ]
            routes = ", ".join(f'"nats://{HOST}:{port}"' for port in ports)
            # Servers would tell each other and their clients how to go around the links.
            quiet = f'no_advertise: true, advertise: "{HOST}:{self._servers.port + 38}"'
            text = config.read_text().partition("routes:")[0]
            config.write_text(f"{text}{quiet}, routes: [{routes}] }}\n")
        with self._servers:
            yield

    async def _kill(self, hold):
        self._servers.kill(number := self._rng.randrange(3))
        await hold()
        self._servers.start(number)

    async def _kill_all(self, _hold):
        for number in range(3):
            self._servers.kill(number)
        for number in range(3):
            self._servers.start(number)

    async def _freeze(self, hold):
        self._servers.pause(number := self._rng.randrange(3))
        await hold()
        self._servers.resume(number)

    async def _wipe(self, _hold):
        await self._until_healthy()
        self._servers.wipe(self._rng.randrange(3))
        await self._until_healthy()  # the others must hold until it has copied them

    async def _until_healthy(self):
        for number in range(3):
            is_healthy = partial(asyncio.to_thread, self._servers.is_healthy, number)
            await until_async(is_healthy, f"server {number}", interval_s=0.5)

    async def _partition(self, hold):
        """Nodes still reach the server, and for a while it believes that it leads."""
        with self._network.cut(self._rng.choice(self.names), self.names):
            await hold()
