"""etcd members on loopback, and stores and nodes that use them."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest
from dengine_sm_etcd import EtcdLogOptions
from dengine_sm_etcd._link import Link
from dengine_sm_etcd._local import LocalCluster, program
from dengine_sm_etcd._store import EtcdStore
from support import polling
from support.ports import reserved_ports

from dengine_sm import ConfigError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.log._retry import RetryPolicy
from dengine_sm.log.store import Place, StoreUnavailableError

_frozen_ports = set()


def skip_without_etcd():
    try:
        program()
    except ConfigError as exc:
        pytest.skip(str(exc))


until = partial(polling.until, timeout_s=60)


class Etcd(LocalCluster):
    prefix = "/log/"

    def given(self, **changes):
        return {**self.options(), "prefix": self.prefix, **changes}

    def store(self, **changes):
        return EtcdStore(EtcdLogOptions(**self.given(**changes)))

    @asynccontextmanager
    async def opened(self, **changes):
        """Open a store as a node does, until etcd answers."""

        async def attempt():
            try:
                await store.open("")
            except StoreUnavailableError:
                await store.close()
                raise

        store = self.store(**changes)
        try:
            await ask(attempt)
            yield store
        finally:
            await store.close()

    async def open_once(self, identity="", **changes):
        """Make a single attempt to open a store, and return the identity of its log."""
        store = self.store(**changes)
        try:
            return (await store.open(identity)).text
        finally:
            await store.close()

    def config(self, directory, name="node", **changes):
        node = NodeSection(name=name, data_dir=directory / name)
        return NodeConfig(node=node, log=LogSection("etcd", self.given(**changes)))

    def node(self, directory, name="node", **changes):
        return NodeBuilder(self.config(directory, name, **changes)).build()

    @contextmanager
    def frozen(self, number):
        """Enter when a member stands still: its threads go on for a while after the signal."""
        process = self.processes[number]
        process.send_signal(signal.SIGSTOP)
        _frozen_ports.add(self.ports[number])
        try:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            yield
        finally:
            self.resume(number)
        until(self.is_ready)

    def resume(self, number):
        self.processes[number].send_signal(signal.SIGCONT)
        _frozen_ports.discard(self.ports[number])

    def restart(self):
        for number in self.processes:
            self.kill(number)
        list(self.start())
        until(self.is_ready)

    def ctl(self, *words):
        if not shutil.which("etcdctl"):
            pytest.skip("needs etcdctl; on Debian: apt-get install etcd-client")
        command = ["etcdctl", f"--endpoints=127.0.0.1:{self.ports[0]}", *map(str, words)]
        subprocess.run([*command, "--command-timeout=1m"], check=True, capture_output=True)

    def require_users(self):
        """Turn authentication on; return the options of a user who has only the prefix."""
        for line in (
            "user add root:root",
            "user grant-role root root",
            "user add shop:secret",
            "role add log",
            f"role grant-permission log --prefix=true readwrite {self.prefix}",
            "user grant-role shop log",
            "auth enable",
        ):
            self.ctl(*line.split())
        return {"user": "shop", "password": "secret"}

    def restore(self, snapshot, token="etcd-cluster"):
        """Replace the only member; another token than the default gives a new cluster ID."""
        self.kill(0)
        shutil.rmtree(data := self.directory / self.names[0])
        flags = {
            "name": self.names[0],
            "data-dir": data,
            "initial-cluster": f"{self.names[0]}={self.peer_urls[0]}",
            "initial-advertise-peer-urls": self.peer_urls[0],
            "initial-cluster-token": token,
        }
        tool = shutil.which("etcdutl") or "etcdctl"  # etcd 3.4 has no etcdutl
        command = [
            tool,
            "snapshot",
            "restore",
            snapshot,
            *map("--{0[0]}={0[1]}".format, flags.items()),
        ]
        subprocess.run(command, check=True, capture_output=True)
        self.start_member(0)
        until(lambda: accepts(self.ports[0]))

    @contextmanager
    def grpc_proxy(self):
        """Yield the address of an `etcd grpc-proxy` for the first member."""
        port = self.ports[0] - 1
        flags = f"--endpoints=127.0.0.1:{self.ports[0]}", f"--listen-addr=127.0.0.1:{port}"
        command = [program(), "grpc-proxy", "start", *flags, f"--data-dir={self.directory}/proxy"]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                until(lambda: accepts(port))
                yield f"127.0.0.1:{port}"
            finally:
                process.kill()


def shorten_searches(monkeypatch):
    """Give up a frozen member soon, and repeat a search that a running member was too slow for."""
    survey = Link._survey

    async def survey_running_members(link, is_enough):
        while True:
            frozen = tuple(f":{port}" for port in _frozen_ports)
            found = await survey(link, is_enough)
            silent = [name for name, one in found.outcomes.items() if "no answer" in str(one)]
            if is_enough(found) or all(name.endswith(frozen) for name in silent):
                return found

    monkeypatch.setattr("dengine_sm_etcd._link._SEARCH_S", 0.6)
    monkeypatch.setattr(Link, "_survey", survey_running_members)


def accepts(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def ask(call, *arguments):
    """Call a store as a node does, until etcd answers."""
    return await RetryPolicy(60).call("test", partial(call, *arguments))


async def fill(store, keys):
    """Append as a writer that reads nothing; return the keys by position."""
    return {await ask(store.append, key, "log", b"%d" % key, Place()): key for key in keys}


async def read_to(store, last, after=Place()):  # noqa: B008 - immutable
    tags = {}
    while after.position < last:
        for record in await ask(store.read, after):
            after = Place(*record[:2])
            tags[record.position] = record.tag
    return tags


def one_member(directory):
    """Start a cluster of one, which elects itself at once."""
    return members(directory, 1, "--heartbeat-interval=20", "--election-timeout=100")


@contextmanager
def members(directory, size, *flags):
    """Yield an `Etcd` that is ready."""
    skip_without_etcd()
    with reserved_ports() as port:
        etcd = Etcd(directory, port, size, ["--bcrypt-cost=4", *flags])
        try:
            list(etcd.start())
            until(etcd.is_ready)
            yield etcd
        finally:
            for number in etcd.processes:
                etcd.kill(number)
