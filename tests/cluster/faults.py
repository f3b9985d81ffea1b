"""What the fault runs share: three nodes on a log, the order of faults, and the report."""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
from linearizability import first_contradiction
from network import HOST, Network

from dengine_sm._base.system.platform import signal_at_parent_death
from dengine_sm.client import Client
from dengine_sm.config import (
    LogSection,
    NodeConfig,
    NodeSection,
    ServerSection,
    SnapshotSection,
    StateMachineSection,
    config_to_toml,
)
from dengine_sm.errors import ClientError, DataLossError, ProposalOutcomeUnknown
from dengine_sm.log._records import unpack_commands
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Place, StoreUnavailableError
from dengine_sm.plugins import LogBackend, find, structure_options

sys.path.append(str(Path(__file__).parents[1]))
from support.polling import until_async
from support.ports import reserved_ports

PATIENCE_S = 180
"""For what takes seconds on an idle host; only a cluster that is stuck needs it."""
NODES = range(3)
_NO_SERVERS = re.compile("cannot (open|find|announce|read which|download) |no server delivers")


def _servers_of(given, nodes):
    log = given.log
    if log == "peers":
        from peers_servers import PeersServers

        starters = nodes if given.keepers == "nodes" else None
        return partial(PeersServers, nodes=starters, hit=nodes.hit)
    if log == "etcd":
        from etcd_servers import EtcdServers

        return EtcdServers
    if log == "nats":
        from nats_servers import NatsServers

        return NatsServers
    from postgres_servers import PostgresServers

    return PostgresServers


class Nodes:
    """Nodes as processes; one that ends is started again, as systemd would do."""

    def __init__(self, directory, port):
        self.directory = directory
        self.targets = [f"{HOST}:{port + number}" for number in NODES]
        self.arguments, self.environments = [[] for _ in NODES], [None for _ in NODES]
        self.pythons = [sys.executable for _ in NODES]
        self.ended = []
        """The last words of those that ended by themselves."""
        self.failed_starts = 0
        """For want of servers, which is no fault of a node."""
        self.hit = set()
        """The numbers of the hosts whose node or peer a fault has hit."""
        self._processes, self._log_starts = {}, {}
        self._settings = {}
        self._terminated = set()
        """The processes that were asked to stop."""

    def configure(self, number, backend, log):
        self._settings[number] = backend, log
        config = NodeConfig(
            node=NodeSection(name=f"node-{number}", data_dir=self.directory / f"node-{number}"),
            log=log,
            state_machine=StateMachineSection(backend),
            server=ServerSection(listen=self.targets[number]),
            snapshot=SnapshotSection(min_log_bytes=1 << 20),
        )
        (self.directory / f"node-{number}.toml").write_text(config_to_toml(config))

    def restart_with(self, number, options):
        """Kill a node, and start it with other options of its log."""
        backend, log = self._settings[number]
        self.kill(number)
        self.configure(number, backend, LogSection(log.engine, {**log.options, **options}))
        self.start(number)

    def start(self, number):
        run = [self.pythons[number], "-m", "dengine_sm.cli", "run", *self.arguments[number]]
        with (self.directory / f"node-{number}.log").open("ab") as log:
            self._log_starts[number] = log.tell()
            self._processes[number] = subprocess.Popen(
                [*run, "--config", self.directory / f"node-{number}.toml"],
                stdout=log,
                stderr=log,
                cwd=self.directory,  # in the checkout, an earlier release would import this tree
                env=self.environments[number],
                preexec_fn=signal_at_parent_death(signal.SIGKILL),
            )

    async def restart_ended(self):
        while True:
            for number, process in list(self._processes.items()):
                if process.poll() is not None:
                    self.kill(number)
                    self.start(number)
            await asyncio.sleep(1)

    def kill(self, number):
        self.hit.add(number)
        process = self._processes.pop(number)
        has_obeyed = process in self._terminated and process.poll() in (0, -signal.SIGTERM)
        if process.poll() is not None and not has_obeyed:
            log = (self.directory / f"node-{number}.log").read_bytes()[self._log_starts[number] :]
            text = log.decode(errors="replace").strip()
            last = text.rpartition("\n")[2]
            if "ready:" not in text and _NO_SERVERS.search(last):
                self.failed_starts += 1
            else:
                self.ended.append(f"node-{number} with code {process.returncode}: {last[:400]}")
        process.kill()
        process.wait()

    async def restart_cleanly(self, number):
        """Ask a node to stop, and wait until `restart_ended` or a fault has started it again."""
        self.hit.add(number)
        process = self._processes[number]
        self._terminated.add(process)
        process.terminate()
        await until_async(
            lambda: self._processes[number] is not process,
            f"the end of node-{number}",
            timeout_s=PATIENCE_S,
        )

    def kill_all(self):
        for number in list(self._processes):
            self.kill(number)

    def signal(self, number, which):
        self._processes[number].send_signal(which)


class Observer:
    """Reads the log through its `LogStore`, directly from the servers."""

    def __init__(self, store):
        self._store = store
        self.place = Place()
        self.keys = Counter()
        """How many records each batch of commands has."""
        self.unread = 0
        """Records that were trimmed first: no node waits for this reader."""
        self.losses = []

    async def follow(self):
        try:
            await until_async(self._has_opened, "the log", timeout_s=math.inf, interval_s=0.2)
            while True:
                with suppress(StoreUnavailableError):
                    await self._read()
                await asyncio.sleep(0.2)
        finally:
            await self._store.close()

    async def _has_opened(self):
        try:
            return await self._store.open("")
        except StoreUnavailableError:
            await self._store.close()
            return False

    async def _read(self):
        try:
            records = await self._store.read(self.place)
        except (PurgedError, DataLossError) as exc:
            tail = await self._store.tail(Place())
            if isinstance(exc, PurgedError):
                self.unread += tail - self.place.position
            else:
                self.losses.append(str(exc))
            self.place = Place(tail)
            return
        for record in records:
            if record.position != self.place.position + 1:
                self.losses.append(f"record {record.position} follows {self.place.position}")
            self.place = Place(record.position, record.tag)
            if record.kind == "log" and record.data:
                self.keys[unpack_commands(record)[0]] += 1

    async def until_end(self):
        tail = None
        while tail is None or self.place.position < tail:
            with suppress(StoreUnavailableError):
                tail = await self._store.tail(Place()) if tail is None else tail
            await asyncio.sleep(0.1)


@attrs.define
class Seen:
    """What clients were told."""

    pause_s: float
    """The mean pause of a client between calls."""
    history: list = attrs.field(factory=list)
    """Of the registers."""
    writes: Counter = attrs.field(factory=Counter)
    """How many were acknowledged, by node."""
    reads: int = 0
    unknown: int = 0
    longest_pause_s: float = 0.0
    """Between two acknowledged writes, at any nodes."""
    node_pauses_s: Counter = attrs.field(factory=Counter)
    """By node, the longest time between two writes that it has acknowledged."""
    _written_s: dict = attrs.field(factory=dict)

    def acknowledged(self, node, *, is_write=True):
        """Count an answer, and return the time."""
        now_s = time.monotonic()
        if is_write:
            self.writes[node] += 1
            pause_s = now_s - max(self._written_s.values(), default=now_s)
            self.longest_pause_s = max(self.longest_pause_s, pause_s)

            node_pause_s = now_s - self._written_s.get(node, now_s)
            self.node_pauses_s[node] = max(self.node_pauses_s[node], node_pause_s)
            self._written_s[node] = now_s
        else:
            self.reads += 1
        return now_s

    async def pace(self, rng, times=1):
        await asyncio.sleep(rng.uniform(0, 2 * times * self.pause_s))

    async def until_written(self, nodes=NODES, writes=1):
        """Wait until each of some nodes has acknowledged more writes."""
        before = self.writes.copy()
        await until_async(
            lambda: all(self.writes[node] >= before[node] + writes for node in nodes),
            f"writes at the nodes {sorted(nodes)}",
            timeout_s=PATIENCE_S,
        )


@asynccontextmanager
async def patience(what):
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield
    except TimeoutError as exc:
        raise TimeoutError(f"waited {PATIENCE_S} s for {what}") from exc


async def until_answered(call, *arguments):
    """Repeat a call that may run twice."""
    while True:
        with suppress(ClientError, ProposalOutcomeUnknown):
            return await call(*arguments)
        await asyncio.sleep(0.2)


class Cluster:
    """Servers and three nodes, with a link that can be cut between any two that talk."""

    def __init__(self, directory, port, given):
        self.directory, self.given, self.rng = directory, given, random.Random(given.seed)
        self.network, self.nodes = Network(), Nodes(directory, port)
        self.servers = _servers_of(given, self.nodes)(directory, port, self.network, self.new_rng())
        self.seen, self.counts = Seen(given.pause), Counter()
        self.healthy_pauses_s = Counter()
        """By kind of fault, the longest pause of a node on a host that it has not hit."""
        self.server_fault = asyncio.Lock()
        """Held while the servers are broken."""
        self.node_faults = {
            "kill-node": self._kill,
            "freeze-node": self._freeze,
            "wipe-node": self._wipe,
            "partition-node": self._partition,
        }
        self._node_rng, self._observer = self.new_rng(), Observer(None)
        self._scale = min(1, max(0.2, given.seconds / 120))
        self._clients, self._helpers = [], []

    def new_rng(self):
        return random.Random(self.rng.random())

    async def _log(self, node=None):
        """Return the log of a node, whose links can be cut, or that of the observer."""
        servers = self.servers
        if self.given.log == "peers":  # all hosts need the same list, so they share their links
            options = servers.options_of(node)
        elif node is None:
            options = servers.options(servers.ports)
        else:
            ends = zip(servers.names, servers.ports, strict=True)
            ports = [await self.network.link(f"node-{node}", name, port) for name, port in ends]
            options = servers.options(ports)
        return LogSection(self.given.log, options | {"timeout_s": 15.0})

    @asynccontextmanager
    async def running(self):
        """Start everything; an error in any client or helper ends the run."""
        async with AsyncExitStack() as stack:
            stack.callback(self.network.close)
            async with patience("the servers to start"):
                await stack.enter_async_context(self.servers.running())
            stack.callback(self.nodes.kill_all)
            for number, backend in enumerate(self.given.backends):
                self.nodes.configure(number, backend, await self._log(number))
                self.nodes.start(number)
            self._group = await stack.enter_async_context(asyncio.TaskGroup())
            self.add_helper(self.nodes.restart_ended())
            yield
            for task in (*self._clients, *self._helpers):
                task.cancel()

    def add_client(self, coroutine):
        """Run something until the faults are over."""
        self._clients.append(self._group.create_task(coroutine))

    def add_helper(self, coroutine):
        """Run something until the checks are over."""
        self._helpers.append(task := self._group.create_task(coroutine))
        return task

    async def break_things(self):
        """Break the servers and the nodes side by side, and wait until every node writes again."""
        kinds = {*self.servers.faults, *self.node_faults}
        if unknown := {*self.given.faults} - kinds:
            raise ValueError(f"no faults named {sorted(unknown)}; expected {sorted(kinds)}")
        await self.seen.until_written()
        plug = find(LogBackend, self.given.log)
        log = await self._log()
        options = structure_options(plug, log.options)
        self._observer = Observer(plug.factory(self.directory / "observer", options).store)
        self.add_helper(self._observer.follow())
        self.add_client(self._take_snapshots(self.new_rng()))

        series = [(self.servers.faults, self.server_fault), (self.node_faults, asyncio.Lock())]
        if self.given.one_at_a_time:
            series = [(self.servers.faults | self.node_faults, asyncio.Lock())]
        async with asyncio.TaskGroup() as group:
            for faults, lock in series:
                group.create_task(self._inject(faults, lock, self.new_rng()))

        await self.seen.until_written(writes=5)
        if self.given.log == "peers":
            await self.servers.until_all_vote()

    async def _inject(self, faults, lock, rng):
        """Inject each kind once, in random order, and again until the time is over."""

        async def hold():
            await asyncio.sleep(rng.uniform(1, 10) * self._scale)

        until_s = time.monotonic() + self.given.seconds
        kinds = [kind for kind in faults if kind in (self.given.faults or faults)]
        owed, left = {*kinds} & {*self.given.faults}, []
        while kinds and (owed or time.monotonic() < until_s):
            left = left or rng.sample(kinds, len(kinds))
            owed.discard(kind := left.pop())
            async with lock, patience(f"the end of {kind}"):
                self._note(f"{kind} begins")
                self.counts[kind] += 1
                await faults[kind](hold)
                self._note(f"{kind} ends")
            if self.given.one_at_a_time:
                await self._measure_recovery(kind)
            elif rng.random() < 0.7:  # else the next fault hits the recovery
                await self._until_any_write()
            await asyncio.sleep(rng.uniform(0, 15) * self._scale)

    async def _measure_recovery(self, kind):
        """Wait until every host has recovered, and note how long the healthy hosts have paused."""
        if self.given.log == "peers":
            await self.servers.until_all_vote()
        await self.seen.until_written(writes=3)

        for node in {*NODES} - self.nodes.hit:
            pause_s = round(self.seen.node_pauses_s[node], 1)
            self.healthy_pauses_s[kind] = max(self.healthy_pauses_s[kind], pause_s)
            self._note(f"the healthy node-{node} has paused for {pause_s} s")
        self.seen.node_pauses_s.clear()
        self.nodes.hit.clear()

    async def _until_any_write(self):
        before = self.seen.writes.total()
        await until_async(
            lambda: self.seen.writes.total() != before, "a write at any node", timeout_s=PATIENCE_S
        )

    def _note(self, text):
        with (self.directory / "faults.log").open("a") as log:
            print(time.strftime("%F %T"), f"(monotonic {time.monotonic():.3f})", text, file=log)

    def _choose_node(self):
        self._note(f"it hits node-{(number := self._node_rng.choice(NODES))}")
        self.nodes.hit.add(number)
        return number

    async def _kill(self, _hold):
        self.nodes.kill(number := self._choose_node())
        self.nodes.start(number)

    async def _freeze(self, hold):
        self.nodes.signal(number := self._choose_node(), signal.SIGSTOP)
        await hold()
        self.nodes.signal(number, signal.SIGCONT)

    async def _wipe(self, _hold):
        self.nodes.kill(number := self._choose_node())
        shutil.rmtree(self.directory / f"node-{number}", ignore_errors=True)
        self.nodes.start(number)

    async def _partition(self, hold):
        with self.network.cut(f"node-{self._choose_node()}", self.servers.names):
            await hold()
            await hold()

    async def _take_snapshots(self, rng):
        """Have the log trimmed, so that nodes which lag must install a snapshot."""
        while True:
            await asyncio.sleep(rng.uniform(5, 25) * self._scale)
            async with Client(rng.choice(self.nodes.targets), timeout_s=20) as client:
                with suppress(ClientError):
                    await client.take_snapshot()

    @asynccontextmanager
    async def at_rest(self):
        """Stop the clients, and yield a new one for each node."""
        async with AsyncExitStack() as stack, patience("the final state of the nodes"):
            while running := [task for task in self._clients if task.cancel()]:
                await asyncio.wait(running, timeout=1)
            yield [
                await stack.enter_async_context(Client(target, timeout_s=60))
                for target in self.nodes.targets
            ]

    async def compare(self, clients):
        """Return what is wrong with the final snapshots and the log."""
        snapshots = []
        while len({one.last_included for one in snapshots}) != 1:  # a late entry came between
            snapshots = await asyncio.gather(*(until_answered(c.take_snapshot) for c in clients))
        await self._observer.until_end()
        keys = self._observer.keys
        return {
            "snapshots_differ": len({one.checksum for one in snapshots}) > 1,
            "doubled_in_log": keys.total() - len(keys),
            "lost_from_log": self._observer.losses,
        }

    def figures(self):
        return {
            "faults": dict(sorted(self.counts.items())),
            "acknowledged_writes": self.seen.writes.total(),
            "acknowledged_reads": self.seen.reads,
            "unknown_outcomes": self.seen.unknown,
            "longest_pause_s": round(self.seen.longest_pause_s, 1),
            "pauses_of_healthy_hosts_s": dict(sorted(self.healthy_pauses_s.items())),
            "records_read": self._observer.keys.total(),
            "records_trimmed_unread": self._observer.unread,
            "starts_without_servers": self.nodes.failed_starts,
        }


def _parse(description, backends, keepers, add_flags):
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--log", choices=["etcd", "nats", "peers", "postgres"], required=True)
    add("--keepers", choices=["member", "nodes"], default=keepers, help="what starts them on peers")
    add("--seconds", type=float, default=900, help="for how long new faults begin")
    add("--seed", type=int, default=random.randrange(1000), help="of the faults and the clients")
    add("--json", action="store_true", help="print the report as JSON")
    add("--backends", nargs=3, default=backends)
    add("--faults", nargs="+", default=[], metavar="KIND", help="only these, each at least once")
    add("--one-at-a-time", action="store_true", help="overlap no faults, and time each one's pause")
    add("--keep", action="store_true", help="keep the logs and data of a run that has passed")
    add("--pause", type=float, default=0.2, help="mean seconds between the calls of a client")
    add_flags(add)
    return parser.parse_args()


def _errors(error):
    if isinstance(error, ExceptionGroup):
        return [text for one in error.exceptions for text in _errors(one)]
    return [repr(error)]


def _print(report):
    for name, value in report.items():
        if isinstance(value, dict):
            value = ", ".join(f"{key} {one}" for key, one in value.items()) or "nothing"
        print(f"{name.replace('_', ' ')}: {value}")


def main(description, run, backends, keepers, add_flags=lambda add: None):
    """Run a workload, report, and keep the directory if anything is wrong.

    Args:
        run: takes a `Cluster`, and two dicts to fill: what is wrong, and its own figures.
        add_flags: takes the parser's `add_argument`, to add the workload's own flags.
    """
    given = _parse(description, backends, keepers, add_flags)
    wrong = {}
    figures = {}

    directory = Path(tempfile.mkdtemp(prefix=f"faults-{given.log}-"))
    directory.chmod(0o711)  # root runs PostgreSQL as another user
    print(f"seed {given.seed}, in {directory}", file=sys.stderr, flush=True)
    with reserved_ports() as port:
        cluster = Cluster(directory, port, given)
        try:
            asyncio.run(run(cluster, wrong, figures))
        except Exception as exc:
            sys.excepthook(type(exc), exc, exc.__traceback__)
            wrong["errors"] = _errors(exc)
    history = cluster.seen.history
    (directory / "history.txt").write_text("".join(f"{one}\n" for one in history))
    began_s = time.monotonic()
    wrong["not_linearizable"] = str(first_contradiction(history) or "")
    wrong["nodes_ended"] = cluster.nodes.ended
    report = {
        "run": {"log": given.log, "seconds": given.seconds, "seed": given.seed},
        **cluster.figures(),
        **figures,
        "linearizability_check_s": round(time.monotonic() - began_s, 1),
        "wrong": {name: value for name, value in wrong.items() if value},
    }
    (directory / "report.json").write_text(json.dumps(report, indent=1))
    if given.json:
        print(json.dumps(report))
    else:
        _print(report)
    if report["wrong"]:
        sys.exit(f"failed; logs, data and history are in {directory}")
    if not given.keep:
        shutil.rmtree(directory)
