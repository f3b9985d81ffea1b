"""Three etcd members, and their faults."""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
from contextlib import asynccontextmanager
from functools import partial

from dengine_sm_etcd._local import LocalCluster
from network import HOST
from support.polling import until_async, until_result


class EtcdServers:
    """What `faults.Cluster` needs of a log. Each fault takes `hold`, which waits while it lasts."""

    names = "server-0", "server-1", "server-2"

    def __init__(self, directory, port, network, rng):
        self._etcd = LocalCluster(directory, port)
        self._network, self._rng = network, rng
        self.ports = self._etcd.ports
        self.faults = {
            "kill-leader": self._kill_leader,
            "kill-server": self._kill,
            "kill-all-servers": self._kill_all,
            "freeze-server": self._freeze,
            "replace-server": self._replace,
            "partition-servers": self._partition,
            "compact-and-defragment": self._compact,
        }

    def options(self, ports):
        """Return `[log.options]` for a node that reaches the servers on some ports."""
        return {"endpoints": [f"{HOST}:{port}" for port in ports]}

    @asynccontextmanager
    async def running(self):
        etcd = self._etcd
        for number, port in enumerate(etcd.peer_ports):
            link = await self._network.link(self._caller, self.names[number], port)
            etcd.peer_urls[number] = f"http://{HOST}:{link}"
        try:
            list(etcd.start())
            await self._until(etcd.is_ready)
            yield
        finally:
            for number in etcd.processes:
                etcd.kill(number)

    def _caller(self, request):
        """All members reach a peer at one address, but their requests name their own."""
        found = re.search(rb"(?i)x-peerurls: (\S+)", request)
        return found and self.names[self._etcd.peer_urls.index(found[1].decode())]

    async def _until(self, call):
        return await until_async(lambda: asyncio.to_thread(call), call, interval_s=0.2)

    async def _leader(self):
        return await until_result(
            lambda: asyncio.to_thread(self._etcd.leader),
            lambda one: one is not None,
            "a leader",
            interval_s=0.2,
        )

    async def _any(self):
        """Choose a member; the leader more often than the others."""
        return self._rng.choice([0, 1, 2, await self._leader()])

    async def _kill_leader(self, hold):
        await self._kill(hold, await self._leader())

    async def _kill(self, hold, number=None):
        self._etcd.kill(number := self._rng.randrange(3) if number is None else number)
        await hold()
        self._etcd.start_member(number)

    async def _kill_all(self, _hold):
        for number in range(3):
            self._etcd.kill(number)
        list(self._etcd.start())

    async def _freeze(self, hold):
        process = self._etcd.processes[await self._any()]
        process.send_signal(signal.SIGSTOP)
        await hold()
        process.send_signal(signal.SIGCONT)

    async def _replace(self, _hold):
        """Lose a disk. Raft forbids a member to forget, so it joins as a new one."""
        etcd, number = self._etcd, self._rng.randrange(3)
        await self._until(etcd.is_ready)
        etcd.kill(number)
        shutil.rmtree(etcd.directory / etcd.names[number])
        ask, urls = partial(etcd.ask, (number + 1) % 3), [etcd.peer_urls[number]]

        def entry():
            members = ask("cluster/member/list").get("members")
            return members and next((one for one in members if one["peerURLs"] == urls), {})

        def is_replaced():  # an answer may be lost, so each turn looks at what there is
            if (found := entry()) == {}:
                ask("cluster/member/add", peerURLs=urls)
            elif found and "name" in found:
                ask("cluster/member/remove", ID=found["ID"])
            return found and "name" not in found

        await self._until(is_replaced)
        while True:  # it ends if it asks a member that has not yet heard of it
            process = etcd.start_member(number, "--initial-cluster-state=existing")
            await self._until(lambda one=process: one.poll() is not None or etcd.is_ready())
            if process.poll() is None:
                return

    async def _partition(self, hold):
        """Nodes still reach the member, and for a while it believes that it has a leader."""
        with self._network.cut(self.names[await self._any()], self.names):
            await hold()

    async def _compact(self, _hold):
        """Drop all history, as another user of etcd may."""
        ask = partial(self._etcd.ask, self._rng.randrange(3))
        header = (await self._until(partial(ask, "maintenance/status")))["header"]
        await asyncio.to_thread(ask, "kv/compaction", revision=header["revision"], physical=True)
        await asyncio.to_thread(ask, "maintenance/defragment")
