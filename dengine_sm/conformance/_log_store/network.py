"""The check of STORE-12: nodes recover from network faults that neither side is notified of.

Each fault has its own node and proxy, but the nodes share one log, and are cut off during the same
period. That keeps the check short. It also reveals a dead connection that holds a lock on the
servers, because the lock stops the other nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable

from dengine_sm._base.concurrency.loop_guard import cancel_all
from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._harness.skips import not_tested
from dengine_sm.conformance._log_store.agent import new_node
from dengine_sm.conformance._log_store.proxy import Direction, Proxy
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, together
from dengine_sm.errors import DEngineError, ProposalOutcomeUnknown
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._records import unpack_commands
from dengine_sm.log.store import LogStore
from dengine_sm.node import Node

_CUTS = {
    "a silent drop": Direction.BOTH,
    "a cut towards the servers": Direction.TO_SERVER,
    "a cut towards the node": Direction.TO_NODE,
}
_DEAD = "the death of its connections"
_LATE = "a silent drop during its start"
_PAUSE_S = 0.1


class _Writer:
    """A node behind a proxy, which writes and reads until it is stopped."""

    def __init__(self, trial: StoreTrial, name: str, create: Callable[[Proxy], LogStore]) -> None:
        self.proxy = Proxy()
        self.acknowledged: list[bytes] = []
        self.refused: list[bytes] = []
        self.worked_s = -math.inf
        """The `time.monotonic()` at which the node's latest successful write and read began. They
        count only if the node reported no outage afterwards.
        """
        self.problem = "no answer"
        self.is_stopped = False
        """Set this to True to end `run`. Cancelling the task of `run` is not enough, because a
        store may swallow a cancellation, as `asyncio.wait_for` of Python 3.11 does.
        """
        self._cut: tuple[Direction, asyncio.Future[None]] | None = None
        self._trial = trial
        self._name = name
        self._create = create
        trial.cleanup.push_async_callback(self.proxy.close)

    async def cut(self, directions: Direction) -> None:
        """Make this node's proxy hold back traffic in `directions`, just before its next write.

        The node then cannot know whether that write has reached the log.
        """
        done = asyncio.get_running_loop().create_future()
        self._cut = directions, done
        await asyncio.wait([done], timeout=self._trial.timeout_s)
        require("a node without a fault", done.done(), "that it goes on writing", self.problem)

    async def run(self) -> None:
        node = await self._start()
        for number in itertools.count():
            if node is None or self.is_stopped:
                return

            if self._cut is not None:
                directions, done = self._cut
                self._cut = None
                self.proxy.cut(directions)
                done.set_result(None)

            began_s = time.monotonic()
            key = f"{self._name}-{number}".encode()
            try:
                await self._write(node, key)
                expect(f"a linearizable read of {key!r}", b"written", await node.read(key))
                if not node.outage:
                    self.worked_s = began_s
                self.problem = node.outage or "no answer"
            except DEngineError as exc:
                self.problem = str(exc)

            await asyncio.sleep(_PAUSE_S)

    async def _start(self) -> Node | None:
        while not self.is_stopped:
            node = new_node(self._trial, self._trial.root / self._name, self._create(self.proxy))
            try:
                return await self._trial.cleanup.enter_async_context(node)
            except DEngineError as exc:
                self.problem = str(exc)
            await asyncio.sleep(_PAUSE_S)
        return None

    async def _write(self, node: Node, key: bytes) -> None:
        command = encode_command(Put(key, b"written"))
        try:
            await node.propose(command)
        except DEngineError as exc:
            if not isinstance(exc, ProposalOutcomeUnknown):
                self.refused.append(command)
            raise
        self.acknowledged.append(command)


async def faults(trial: StoreTrial) -> None:
    """STORE-12: cuts of each kind while nodes write; then the held bytes arrive late.

    The nodes connect through a TCP proxy, for which the check needs the fixture
    `create_routed_store`. Each node must write and read within 10 s of a cut's end, and no command
    may be lost or stored twice.

    The proxy holds bytes back without closing anything, and a connection that it has cut stays
    silent. Its kernel still acknowledges packets, as that of a hung pooler does, so TCP keepalives
    do not pass the check.
    """
    if (routed := trial.subject.create_routed) is None:
        not_tested(
            "network faults, since the kit cannot put its proxy before the servers",
            "inherit from LogStoreTests, and override its fixture create_routed_store",
        )

    (watcher,) = await trial.new_log(1)
    writers = {
        fault: _Writer(trial, f"node{number}", lambda proxy: routed(watcher.name, proxy.route))
        for number, fault in enumerate([*_CUTS, _DEAD, _LATE])
    }
    running: dict[str, asyncio.Task[None]] = {}

    async def require_work(when: str, limit_s: float) -> None:
        """Require every running node to complete a new write and read within `limit_s`."""
        since_s = time.monotonic()
        while idle := [fault for fault in running if writers[fault].worked_s < since_s]:
            for task in filter(asyncio.Task.done, running.values()):
                task.result()
            require(
                f"a node {when} {', and one after '.join(idle)}",
                time.monotonic() < since_s + limit_s,
                f"a write and a read within {limit_s:g} s",
                writers[idle[0]].problem,
            )
            await asyncio.sleep(_PAUSE_S)

    try:
        running |= {fault: asyncio.create_task(writers[fault].run()) for fault in [*_CUTS, _DEAD]}
        await require_work("before any fault, such as", trial.timeout_s)

        await together(writers[fault].cut(directions) for fault, directions in _CUTS.items())
        writers[_LATE].proxy.cut(Direction.BOTH)
        running[_LATE] = asyncio.create_task(writers[_LATE].run())
        cut_s = time.monotonic()
        await asyncio.sleep(trial.cut_s)

        is_cut_off = all(writers[fault].worked_s < cut_s for fault in [*_CUTS, _LATE])
        expected = "that all its connections go through the proxy"
        require("create_routed_store", is_cut_off, expected, "a node wrote during a cut")

        await writers[_DEAD].cut(Direction.BOTH)
        for writer in writers.values():
            writer.proxy.heal()

        await require_work("after", trial.recovery_s)
        for writer in writers.values():
            writer.proxy.release()

        await require_work("that gets late bytes after", trial.timeout_s)
    finally:
        for writer in writers.values():
            writer.is_stopped = True
            writer.proxy.release()
        await cancel_all(running.values())

    await _compare(watcher, writers)


async def _compare(watcher: StoreClient, writers: dict[str, _Writer]) -> None:
    """Check that the log has each acknowledged command, no refused command, and none twice."""
    stored: Counter[bytes] = Counter()
    for record in await watcher.read_all():
        if record.kind == "log" and (fields := unpack_commands(record)):
            stored.update(fields[3])
    expect("commands stored twice", [], [command for command, count in stored.items() if count > 1])
    for fault, writer in writers.items():
        lost = [command for command in writer.acknowledged if command not in stored]
        expect(f"acknowledged commands lost in {fault}", [], lost)
        kept = [command for command in writer.refused if command in stored]
        expect(f"refused commands stored in {fault}", [], kept)
