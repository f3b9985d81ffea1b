"""Runs real nodes on a plugin, injects faults, and compares the nodes with a reference replica.

The check NODES uses this for a log store, and the check RESTORE for a backup target.

A *life* is one run of a history of steps. The *twin* is the reference replica. The *victim* is the
process whose call of the plugin gets a fault. The *rival* is a second caller that competes with
that call; it runs in the victim, or in another process, the *witness*. If `Life.can_fork` is false,
all of them run in the test's process.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import attrs

from dengine_sm._base.concurrency.loop_guard import cancel_all
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm.conformance._harness.base_trial import BaseTrial
from dengine_sm.conformance._harness.findings import Finding, expect, require
from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._harness.history import Note, Step, shortest_failure
from dengine_sm.conformance._harness.own_starts import own_start
from dengine_sm.conformance._hosts.agent import Agent
from dengine_sm.conformance._hosts.host import Host
from dengine_sm.conformance._hosts.tripwire import NETWORK, points_for
from dengine_sm.kv import Put, encode_command

_REPEATED = ("in doubt", "refused")
_FAULTS = {
    "kill": "its process is killed",
    "fail": "it gets an I/O error",
    "fill": "its disk is nearly full, so a write stores only a part",
    "cancel": "it is cancelled",
    "pause": "it is paused for a rival process",
    "stall": "it stalls for seconds, and then continues",
    "overlap": "it is paused for a rival thread",
}


@attrs.frozen
class Attempt:
    """How a call with a fault has ended."""

    outcome: str
    """How the call ended, as one of these texts:

    - "returned": it succeeded, and `value` is its result. Otherwise `value` describes the error.
    - "in doubt": it failed, but may have taken effect.
    - "refused": it failed, and has certainly changed nothing.
    - "broke": it raised an error after which a node does not retry.
    - The name of an exception that is an answer rather than a failure, such as "PurgedError".
    """
    value: Any = None
    operations: Sequence[str] = ()
    rival: Any = None
    """The result that a second caller got. That caller competes with the call that has the fault,
    and runs while that call is paused, or else after it.
    """
    has_raced: bool = False
    """Whether the competing calls (the rival) began while the call with the fault was paused."""

    @property
    def has_returned(self) -> bool:
        return self.outcome == "returned"


Rival = Callable[[Host], Coroutine[Any, Any, Any]]


class Disturbed(Protocol):
    """A function that calls the plugin once with an injected fault, and checks how the call ends.

    `call` is the method's name and its arguments. `rival` acts as a competing second caller. It
    runs while the fault pauses the call, or else afterwards. `may_raise` names an exception that
    the call is allowed to raise. `in_a_race` names one that is allowed only if `rival` ran during
    the call.
    """

    async def __call__(
        self, *call: Any, rival: Rival, may_raise: str = "", in_a_race: str = ""
    ) -> Attempt: ...


class Life:
    """Runs one history of steps on real nodes that use a plugin, beside a reference replica.

    A subclass defines a coroutine for each kind of step. The first word of a step's name selects
    the coroutine, and any further words are its arguments.
    """

    can_fork = True
    least_pause_s = 0.02
    """The least time for which a paused call waits for the competing calls to finish. The pause
    must have a limit, because the paused call may hold a lock that they wait for.
    """

    def __init__(self, trial: BaseTrial, timeout_s: float, note: Note) -> None:
        self.trial = trial
        self.note = note
        self._timeout_s = timeout_s
        self._request_s = 3 * timeout_s
        """The time limit for a request, which may make several calls of the plugin."""
        self.rng = Step("begin").rng()
        self.numbers = itertools.count(1)
        self._hosts: list[Host] = []
        self._in_doubt: dict[bytes, bytes] = {}
        """The commands that no node has acknowledged, by the key that they put. If that key later
        appears in a node's state, the reference replica gets the command too.
        """
        self._victim: Host | None = None
        self._rival_s = 0.0
        self._is_opaque = False
        self.steps: list[Step] = []
        """The steps of the history that have begun so far."""

    def agent(self) -> Agent:
        """Return an agent for the plugin."""
        raise NotImplementedError

    async def connect(self, host: Host) -> None:
        """Have the test process `host` open the plugin, so the kit can call it without a node."""
        raise NotImplementedError

    async def begin(self) -> None:
        """Start the nodes."""
        raise NotImplementedError

    async def live(self, history: Sequence[Step]) -> None:
        """Start the reference replica and the nodes, run the steps, and then end all processes."""
        self.trial.root.mkdir(parents=True, exist_ok=True)
        self.root = Path(tempfile.mkdtemp(dir=self.trial.root))
        try:
            await self._start_twin()
            self.note("the first start")
            self.witness = await self.host()
            await self.begin()
            for step in history:
                self.steps.append(step)
                self.rng = step.rng()
                name, *arguments = step.name.split()
                await getattr(self, name)(*arguments)
        finally:
            await asyncio.gather(*(host.kill() for host in self._hosts))
            shutil.rmtree(self.root, ignore_errors=True)

    async def _start_twin(self) -> None:
        directory = self.root / "twin"

        with own_start("its reference replica", self._request_s) as limit_s:
            async with asyncio.timeout(limit_s), Agent().build(directory):
                pass  # this imports what a node needs, so that no fork has to import it
            self.twin = await self.host(Agent())
            await self.twin.ask("start", str(directory))

    async def host(self, agent: Agent | None = None) -> Host:
        """Start a process for `agent`, or for a new agent of the plugin, and return its `Host`.

        If `can_fork` is false, the agent stays in this process.
        """
        host = Host(agent or self.agent(), self._request_s)
        self._hosts.append(host)
        if self.can_fork:
            await host.fork()
        return host

    def puts(self, *sizes: int) -> dict[bytes, bytes]:
        """Return new `Put` commands by their keys, one with a random value of each of `sizes`.

        The commands are also remembered as unacknowledged. If a write is interrupted but its key
        later appears on a node, the reference replica can then be given the same command.
        """
        values = {b"key %d" % next(self.numbers): self.rng.randbytes(size) for size in sizes}
        commands = {key: encode_command(Put(key, value)) for key, value in values.items()}
        self._in_doubt |= commands
        return commands

    async def commit(self, host: Host, commands: dict[bytes, bytes]) -> None:
        """Commit commands on the node of `host` and on the reference replica; compare the results.

        `commands` must be a dict that `self.puts` has returned.
        """
        observed = await host.ask("write", [*commands.values()])
        expected = await self.twin.ask("write", [self._in_doubt.pop(key) for key in commands])
        expect("the results of commands, beside the reference replica's", expected, observed)

    async def compare(self, host: Host, what: str) -> None:
        """Expect the node of `host` to have the same state as the reference replica.

        A write that was never acknowledged may still have been committed. So if the node has the
        key of such a write, the reference replica first gets that write too.
        """
        observed = await host.ask("state")
        arrived = [self._in_doubt.pop(key) for key in observed if key in self._in_doubt]
        await self.twin.ask("write", arrived)
        expected = await self.twin.ask("state")
        for key in sorted({*expected, *observed}):
            expected_row, observed_row = (
                f"{key!r}: {state.get(key, 'missing')}" for state in (expected, observed)
            )
            expect(
                f"the state of {what}, beside the reference replica's", expected_row, observed_row
            )

    async def sweep(
        self, scenario: Callable[[Disturbed], Awaitable[None]], fault: str, is_costly: bool
    ) -> None:
        """Repeat a scenario, with `fault` at a different I/O operation of its call each time.

        The scenario gets a function with which it makes that call; see `Disturbed`. A first run
        without the fault lists the operations. If it sees none, as with a native driver, a second
        run lists the plugin's native calls and returns instead.

        If there are many operations, only a sample of them gets the fault. The sample is smaller if
        the scenario `is_costly`, or if the plugin uses the network or a native driver.
        """
        operations: list[str] = []
        for is_opaque in False, True:
            if not operations:
                self._is_opaque = is_opaque
                await scenario(partial(self._attempt, fault, -1, operations))

        points = points_for(fault, operations)
        is_costly |= self._is_opaque or any(
            operation.startswith((*NETWORK, "select.")) for operation in operations
        )
        most_points = self.trial.effort(4, 16, 64) * (1 if is_costly else 3)
        if len(points) > most_points:
            offset = self.rng.random()
            points = [
                points[int((number + offset) * len(points) / most_points)]
                for number in range(most_points)
            ]

        for point in points:
            await scenario(partial(self._attempt, fault, point, operations))

        if fault in ("cancel", "fail", "fill"):  # a node keeps its connection after these faults
            await scenario(partial(self._attempt, fault, -1, operations))
            await (await self.victim()).ask("carry_on")

    async def victim(self) -> Host:
        """Return the test process into which faults are injected; start one if none is alive."""
        if self._victim is None or not self._victim.is_alive:
            self._victim = await self.host()
            with own_start("the process that gets the faults", self._request_s):
                await self._victim.ask("observe")
            await self.connect(self._victim)
        return self._victim

    async def _attempt(
        self,
        fault: str,
        point: int,
        operations: list[str],
        *call: Any,
        rival: Rival,
        may_raise: str = "",
        in_a_race: str = "",
    ) -> Attempt:
        """Make one call with a fault, run the competing call `rival`, and check how the first ends.

        The fault strikes at I/O operation number `point`. If `point` is negative, the call gets no
        fault, and `operations` is filled with the I/O operations that it makes. See `Disturbed` for
        the other arguments.
        """
        victim = await self.victim()
        what = f"{call[0]}()"
        if point < 0:
            self.note(f"{what} runs undisturbed, and then a rival")
        else:
            where = [*operations, "after the last"][point]
            self.note(f"{what} reaches I/O operation {point + 1} ({where}); {_FAULTS[fault]}")

        rival_host = victim if fault in ("cancel", "overlap") else self.witness
        paused = victim.next_pause()
        tasks = [asyncio.create_task(self._faulty_call(fault, point, call))]
        try:
            await asyncio.wait([paused, *tasks], return_when=asyncio.FIRST_COMPLETED)
            began_s = time.monotonic()
            tasks.append(asyncio.create_task(rival(rival_host)))
            if paused.done():
                await asyncio.wait(tasks[1:], timeout=self.least_pause_s + 2 * self._rival_s)
                victim.resume()
            attempt, result = await asyncio.gather(*tasks)
        finally:
            await cancel_all(tasks)

        if point < 0:
            self._rival_s = time.monotonic() - began_s
            operations[:] = attempt.operations

        allowed = ["returned", *_REPEATED, may_raise]
        if paused.done():
            allowed.append(in_a_race)
        is_local = not "".join(attempt.operations[point:]).startswith(NETWORK)
        if fault == "fill" or (fault == "fail" and is_local):
            # A node may stop because its disk fails, but it must retry after a lost connection.
            allowed.append("broke")

        expected = "a true answer, or an error that asks for a retry"
        require(f"the outcome of {what}", attempt.outcome in allowed, expected, attempt.value)
        return attrs.evolve(attempt, rival=result, has_raced=paused.done())

    async def _faulty_call(self, fault: str, point: int, call: Sequence[Any]) -> Attempt:
        """Make a call with a fault in the victim process, and return how the call has ended.

        If the fault "fail" leaves the call in doubt, the call is retried, and must give an answer
        within the time limit. The victim is killed afterwards if the fault is a kill, or if an I/O
        error or a full disk has ended the call with an error that a node would not retry.
        """
        victim = await self.victim()

        async def attempt(point: int) -> Attempt:
            return Attempt(*await victim.ask("attempt", fault, point, self._is_opaque, *call))

        try:
            first = last = await attempt(point)
        except ProcessDiedError:
            if fault != "kill":
                raise
            first = last = Attempt("in doubt")

        if fault == "fail" and first.outcome == "in doubt":
            retries = Backoff(0.02, timeout_s=self._timeout_s)
            while (last := await attempt(-1)).outcome in _REPEATED and retries.left_s() > 0:
                await retries.pause()
            has_ended = last.outcome not in (*_REPEATED, "broke")
            require(f"retries of {call[0]}() after one error", has_ended, "an answer", last.value)

        has_failed_disk = fault in ("fail", "fill") and first.outcome == "broke"
        if (fault == "kill" and point >= 0) or has_failed_disk:
            await victim.kill()
        return last if last.has_returned else first


async def run_life(trial: BaseTrial, new: Callable[[Note], Life], history: Sequence[Step]) -> None:
    """Run a history of steps on real nodes; if it fails, shrink it, and add a finding to `trial`.

    `new` creates the `Life` that executes the steps, anew for each run. The steps run in this event
    loop. The search for a shorter history blocks, so it runs in another thread.
    """
    loop = asyncio.get_running_loop()
    lives: list[Life] = []

    def live(steps: Sequence[Step], note: Note) -> None:
        lives.append(new(note))
        asyncio.run_coroutine_threadsafe(lives[-1].live(steps), loop).result()

    async def search(steps: Sequence[Step], attempts: int) -> list[Finding]:
        return await asyncio.to_thread(shortest_failure, live, steps, attempts)

    findings = await search(history, 0)
    if findings and len(lives[0].steps) > 1:
        steps = lives[0].steps
        # A run takes seconds, and most failures need only their last step. So try that step alone
        # before shrinking the whole history.
        attempts = trial.effort(6, 30, 120)
        findings = await search(steps[-1:], 0) or await search(steps, attempts) or findings

    trial.keep(findings)
