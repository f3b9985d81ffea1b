"""Three or five hosts of the log `peers`, with real keepers, and their faults.

Proxies have the listed addresses, and the members listen behind them with `bind=`. A node that
starts its keeper reaches its own member directly, as on a real host. Only the first three hosts
have nodes.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial

import psutil
import small_disks
from dengine_sm_etcd._peers.addresses import Port, port_of
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.counts import Counts
from dengine_sm_etcd._peers.directory import Directory, lock, unlock
from dengine_sm_etcd._peers.options import PeersLogOptions, url_options
from dengine_sm_etcd._peers.secret import read_secret
from network import has_socket
from support.peers import CLI, Peers, end_processes_in, processes_with
from support.polling import until_async

from dengine_sm._base.system.platform import signal_at_parent_death
from dengine_sm._rpc import RpcError
from dengine_sm._rpc.etcd import pb

_THREE = [0, 1, 2]
_ADDED = [3, 4]
_FIVE = _THREE + _ADDED
_BIND = "127.0.0.2"
_BALLAST = pb.PutRequest(key=b"ballast", value=bytes(1 << 20))

_until = partial(until_async, interval_s=0.3)


class PeersServers:
    """What `faults.Cluster` needs of a log. Each fault takes `hold`, which waits while it lasts.

    Args:
        nodes: start the keepers through `data=`; with None, `peers member` runs them.
        hit: a set that gets the number of each host that a fault hits.
    """

    names = tuple(f"server-{number}" for number in _FIVE)

    def __init__(self, directory, port, network, rng, nodes, hit):
        self._directory = directory
        self._network = network
        self._rng = rng
        self._nodes = nodes
        self._hit = hit

        self._peers = Peers(directory, port + 10)
        self._supervised = {}
        self._callers = {}
        """The name of each process in the network, by its id."""

        self.faults = {
            "kill-leader": self._kill_leader,
            "kill-keeper": self._kill_keeper,
            "kill-etcd": self._kill_etcd,
            "kill-all-servers": self._kill_all,
            "stop-keeper": self._stop_keeper,
            "freeze-keeper": partial(self._freeze, self._peers.keeper),
            "freeze-etcd": partial(self._freeze, self._peers.etcd),
            "partition-servers": self._partition,
            "cut-from-host": partial(self._cut, "from"),
            "cut-to-host": partial(self._cut, "to"),
            "wipe-disk": self._wipe_disk,
            "wipe-wal": self._wipe_wal,
            "restore-disk": self._restore_disk,
            "restore-disk-in-outage": partial(self._restore_disk, stops_all=True),
            "change-size": self._change_size,
        }
        if reason := small_disks.why_unavailable():
            print(f"fill-disk is left out: {reason}", file=sys.stderr)
        else:
            self.faults["fill-disk"] = self._fill_disk

    def options_of(self, node=None):
        """Return `[log.options]` for a node, or for a client."""
        has_data = self._nodes and node is not None
        return url_options(self._url(node) if has_data else self._peers.url())

    def _url(self, number):
        return f"{self._peers.url(number)}&bind={_BIND}"

    @asynccontextmanager
    async def running(self):
        """Run the hosts. The nodes end first, and then no process may be left."""
        async with AsyncExitStack() as stack:
            if "fill-disk" in self.faults:
                stack.enter_context(small_disks.mounted([*map(self._peers.data, _FIVE)]))
            stack.callback(end_processes_in, self._directory)

            for number, name in enumerate(self.names):
                for kind in Port:
                    port = port_of(self._peers.host(number), kind)
                    await self._network.forward(self._caller, name, _BIND, port)

            await asyncio.to_thread(self._peers.init)
            options = PeersLogOptions(**self.options_of())
            self._cluster = Cluster(options, read_secret(options.secret_file))
            await stack.enter_async_context(self._cluster)

            for number in _THREE:
                self._start(number)
            if self._supervised:
                await self.until_all_vote()

            yield

            await asyncio.gather(*map(self._stop, self._supervised))
            with suppress(AssertionError):
                await _until(lambda: not self._processes())
            assert not self._processes(), f"processes are left over: {self._processes()}"

    def _processes(self):
        return [*processes_with(f"{self._directory}/")]

    def _caller(self, socket):
        """Name the process that has a socket, because TLS hides who is calling."""
        for pid, name in self._callers.items():
            if has_socket(pid, socket):
                return name

        self._callers = {}
        for process in self._processes():
            with suppress(psutil.Error):
                if found := re.search(r"/((?:log|node)-\d)\b", " ".join(process.cmdline())):
                    self._callers[process.pid] = found[1].replace("log", "server")
        self._callers[os.getpid()] = "tester"  # last, because the proxies have the most sockets
        return next((name for pid, name in self._callers.items() if has_socket(pid, socket)), None)

    def _has_node_as_starter(self, number):
        return self._nodes and number in _THREE

    def _start(self, number):
        if self._has_node_as_starter(number):
            return
        with (self._directory / f"keeper-{number}.log").open("ab") as log:
            self._supervised[number] = subprocess.Popen(
                [*CLI, "peers", "member", self._url(number)],
                stdout=log,
                stderr=log,
                preexec_fn=signal_at_parent_death(signal.SIGKILL),
            )

    async def _stop(self, number):
        keeper = self._supervised[number]
        keeper.terminate()
        await _until(lambda: keeper.poll() is not None, f"the end of keeper {number}")
        assert keeper.returncode == 0, f"keeper {number} has ended with {keeper.returncode}"

    @asynccontextmanager
    async def _down(self, *numbers):
        """Kill keepers, and lock their directories, so that no node starts another one yet."""

        def has_locked(number):  # etcd shares the lock, so it has to end with its keeper
            self._kill(number)
            return lock(self._peers.data(number), 0)

        self._hit.update(numbers)
        for number in numbers:
            self._kill(number)
        locks = [await _until(partial(has_locked, one), "the end of etcd") for one in numbers]
        yield
        for number, descriptor in zip(numbers, locks, strict=True):
            unlock(descriptor)
            self._start(number)

    def _kill(self, number):
        if keeper := self._supervised.pop(number, None):
            assert keeper.poll() is None, f"keeper {number} has ended by itself"
            keeper.kill()
            keeper.wait()

        for keeper in processes_with(f'"data": "{self._peers.data(number)}"'):
            _signal(keeper, signal.SIGKILL)

    async def _until_status(self, is_expected, what):
        rows = []

        async def look():
            rows[:] = await self._cluster.survey()
            return len(rows) == len(self._peers.listed) and is_expected(rows)

        try:
            await _until(look, what)
        except AssertionError as exc:
            raise AssertionError(f"{exc}: {rows}") from None
        return rows

    async def until_all_vote(self):
        await self._until_status(lambda rows: all(one.votes for one in rows), "all hosts to vote")

    async def _leader(self):
        def leaders(rows):
            return [number for number, row in enumerate(rows) if row.state == "leader"]

        return leaders(await self._until_status(leaders, "a leader"))[0]

    async def _any(self):
        """Choose a host; the leader more often than the others."""
        number = self._rng.choice([*self._peers.listed, await self._leader()])
        self._hit.add(number)
        return number

    async def _process(self, find, number):
        """Return a host's keeper or etcd, which may be restarting after the previous fault."""
        return await _until(partial(find, number), f"the {find.__name__} of host {number}")

    async def _kill_leader(self, hold):
        """A node that has started the keeper is on the same host, and is killed too."""
        async with self._down(number := await self._leader()):
            if self._has_node_as_starter(number):
                self._nodes.kill(number)
                self._nodes.start(number)
            await hold()

    async def _kill_keeper(self, hold):
        async with self._down(self._rng.choice(self._peers.listed)):
            await hold()

    async def _kill_etcd(self, _hold):
        _signal(await self._process(self._peers.etcd, await self._any()), signal.SIGKILL)

    async def _kill_all(self, _hold):
        async with self._down(*self._peers.listed):
            pass

    async def _stop_keeper(self, _hold):
        number = await self._any()
        keeper = await self._process(self._peers.keeper, number)
        if self._has_node_as_starter(number):
            _signal(keeper, signal.SIGTERM)
            await _until(lambda: self._peers.keeper(number) != keeper, "the keeper's end")
        else:
            await self._stop(number)
            self._start(number)

    async def _freeze(self, find, hold):
        process = await self._process(find, await self._any())
        _signal(process, signal.SIGSTOP)
        await hold()
        _signal(process, signal.SIGCONT)

    async def _partition(self, hold):
        """Nodes still reach the member, and for a while it believes that it has a leader."""
        number = await self._any()
        with self._network.cut(self.names[number], self._others(number, "server")):
            await self._until_without_vote(number)
            await hold()

    async def _cut(self, direction, hold):
        """Hold back what a host's member and node send, or what is sent to them."""
        number = await self._any()
        others = self._others(number, "server", "node")
        with (
            self._network.cut(f"server-{number}", others, [direction]),
            self._network.cut(f"node-{number}", others, [direction]),
        ):
            await self._until_without_vote(number)
            await hold()

    def _others(self, number, *kinds):
        return [f"{kind}-{other}" for kind in kinds for other in _FIVE if other != number]

    async def _until_without_vote(self, number):
        """Check that a cut has taken effect."""
        await self._until_status(lambda rows: not rows[number].votes, f"the cut of host {number}")

    async def _wipe_disk(self, hold):
        await self.until_all_vote()
        async with self._down(number := await self._any()):
            _empty(self._peers.data(number))
        await self._replace(number, hold)

    async def _restore_disk(self, hold, stops_all=False):
        """Restore a copy of which all other keepers know a higher count, and follow the refusal."""
        await self.until_all_vote()
        number = await self._any()
        data = self._peers.data(number)
        copy = self._directory / "copy"

        async with self._down(number):
            await _copy(data, copy)
        disk_id = Directory(copy).read("").disk_id

        def count_in(directory):
            return Counts(Directory(directory).counts, "").known.get(disk_id, 0)

        directories = [*map(self._peers.data, self._peers.listed)]
        await _until(lambda: min(map(count_in, directories)) > count_in(copy), "higher counts")

        async with self._down(*self._peers.listed if stops_all else [number]):
            _empty(data)
            await _copy(copy, data)
        shutil.rmtree(copy)

        await self._until_status(lambda rows: "an old copy" in rows[number].problem, "the refusal")
        await hold()
        assert not self._peers.etcd(number), f"host {number} runs a member on an old copy"

        async with self._down(number):
            _empty(data)
        await self._replace(number, hold)

    async def _change_size(self, _hold):
        """Grow to five hosts, or shrink to three, as the guide says."""
        await self.until_all_vote()
        is_growing = self._peers.listed == _THREE
        self._peers.listed = _FIVE if is_growing else _THREE

        for number in _THREE:
            await self._restart_with_list(number)

        for number in _ADDED:
            if is_growing:
                self._start(number)
            else:
                await self._retire(number)
        await self.until_all_vote()

    async def _restart_with_list(self, number):
        if self._nodes:
            async with self._down(number):
                self._nodes.restart_with(number, self.options_of(number))
        else:
            await self._stop(number)
            self._start(number)
        await _until(partial(self._cluster.votes, self._peers.host(number)), f"host {number}")

    async def _retire(self, number):
        await self._stop(number)
        del self._supervised[number]

        async def is_removed():  # the answer to a removal may be lost
            done = await asyncio.to_thread(self._peers.remove, number, code=None)
            return done.exit_code == 0 or "is no member" in done.output

        await _until(is_removed, f"the removal of host {number}")
        _empty(self._peers.data(number))

    async def _wipe_wal(self, hold):
        """Delete the WAL of a member that runs, or of one that is down."""
        await self.until_all_vote()
        number = await self._any()
        data = self._peers.data(number)

        async with self._down(*self._rng.choice([[number], []])):
            shutil.rmtree(data / "etcd/member/wal", ignore_errors=True)
        await self._replace(number, hold)

        for remains in data.glob("etcd-lost-*"):
            shutil.rmtree(remains)

    async def _replace(self, number, hold):
        """Follow the advice in the status of a host that has lost its data."""
        advice = "if the data is lost, run 'dengine-sm peers remove"
        await self._until_status(lambda rows: advice in rows[number].problem, repr(advice))
        await hold()
        assert not self._peers.etcd(number), f"host {number} runs a member without its data"

        async def has_joined():  # the answer to a removal may be lost
            row = await self._cluster.status_of(self._peers.host(number))
            if advice in row.problem:
                await asyncio.to_thread(self._peers.remove, number, code=None)
            return row.votes

        await _until(has_joined, f"host {number} to join again")

    async def _fill_disk(self, hold):
        """Fill a disk until its member fails, and restart the keeper on it. Space must heal it."""
        await self.until_all_vote()
        number = await self._any()
        etcd = await self._process(self._peers.etcd, number)
        other = self._peers.host((number + 1) % len(_THREE))

        with _kept_full(self._peers.data(number)):
            while etcd.is_running():  # it allocates ahead, and the clients write too little
                with suppress(RpcError):
                    await self._cluster.call(other, _BALLAST)
                await asyncio.sleep(0.1)
            await hold()

            async with self._down(number):
                pass
            await self._until_status(lambda rows: rows[number].etcd_version, "the new keeper")
            await hold()

        await self.until_all_vote()


def _empty(directory):
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


async def _copy(source, target):
    command = "cp", "-a", "--sparse=always", f"{source}/.", target
    await asyncio.to_thread(subprocess.run, command, check=True)


@contextmanager
def _kept_full(directory):
    async def refill():
        while True:
            small_disks.fill(file)
            await asyncio.sleep(0.1)

    with tempfile.TemporaryFile(dir=directory) as file:
        task = asyncio.create_task(refill())
        try:
            yield
        finally:
            task.cancel()


def _signal(process, which):
    with suppress(psutil.NoSuchProcess):
        process.send_signal(which)
