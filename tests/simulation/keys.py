"""The key-value store with leases, TTLs and a watch on each host, and its clients."""

import asyncio
from contextlib import aclosing, suppress
from itertools import count

from simulation.promises import Promise
from simulation.workload import Workload, in_session
from simulation.world import dice, now

from dengine_sm import DEngineError
from dengine_sm.kv import GrantLease, KeepAlive, Put, encode_command

TTL_S = 5


async def send(host, command):
    return await host.call(lambda node: node.propose(encode_command(command)))


class Keys(Workload):
    releases = ("file",)
    store_bytes = 40_000

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.snapshot_bytes = 4000
        self._numbers, self._stored, self._renewed_s, self._deleted_s = count(1), {}, {}, {}

    async def begin(self):
        self._changes = {host: [] for host in self.cluster.hosts}
        self._watches = [asyncio.create_task(self._watch(host)) for host in self.cluster.hosts]

    async def _watch(self, host):
        async def follow(node):
            async with aclosing(node.events(changes[-1][0] + 1 if changes else 1)) as stream:
                async for _, events in stream:
                    for one in events:
                        changes.append((one.revision, one.key, one.entry is not None))
                        if one.entry is None:
                            self._deleted_s.setdefault(one.key, now())

        changes = self._changes[host]
        while True:
            with suppress(DEngineError, ConnectionError):
                await host.call(follow)
            await asyncio.sleep(0.5)

    async def _send(self, command, renews=None):
        """Send a command once; return whether it is known to have succeeded."""
        sent_s = now()
        with suppress(DEngineError, ConnectionError):
            if (await send(dice().choice(self.cluster.hosts), command)).succeeded:
                self._renewed_s[renews] = sent_s
                return True
        return False

    async def step(self):
        number = next(self._numbers)
        key, brief = b"kept/%d" % number, b"brief/%d" % number
        with self.sending(key) as host:
            if number % 3:
                await send(host, Put(key, key))
            else:
                await host.call(lambda n: in_session(n, lambda one: one.propose(Put(key, key))))
            self._stored[key] = key
        if key in self._stored:
            with self.sending() as host:
                seen = await host.call(lambda node: node.read(key))
                Promise.FRESH_READ.check(seen == key, f"{seen} for {key}")

        if number % 2:
            await self._send(Put(brief, b"", ttl_ms=TTL_S * 1000), renews=brief)
        elif await self._send(GrantLease(TTL_S * 1000, number), renews=brief):
            await self._send(Put(brief, b"", lease=number))
            await asyncio.sleep(dice().uniform(0, 3))
            await self._send(KeepAlive(number), renews=brief)

    async def write(self, host, seconds=0.0):
        await send(host, KeepAlive(1))

    async def finish(self):
        await asyncio.sleep(30)  # the last late requests arrive, and their keys expire
        for watch in self._watches:
            watch.cancel()
        for key in self._deleted_s.keys() & self._renewed_s:
            Promise.LEASE_NOT_EARLY.check_wait(TTL_S, self._renewed_s[key], self._deleted_s[key])
        first = None
        for host, changes in self._changes.items():
            state = dict((await host.call(lambda node: node.scan())).entries)
            Promise.SAME_STATE.check_equal(first := first or state, state)
            Promise.DURABLE.check_equal(self._stored, {key: state.get(key) for key in self._stored})
            left = [key for key in state if key.startswith(b"brief/")]
            Promise.LEASE_ENDS.check(not left, left)

            revisions = [revision for revision, *_ in changes]
            latest, _ = await host.call(lambda node: node.revisions())
            is_whole = {*revisions} == {*range(2, latest + 1)} and len({*changes}) == len(changes)
            Promise.WATCH.check(is_whole and revisions == sorted(revisions), revisions)
            self.check_applied(key for _, key, is_put in changes if is_put)
