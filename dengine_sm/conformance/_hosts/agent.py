"""Runs a node in a test process, or calls the plugin there as a node would.

The plugin is a log store or a backup target. The kit controls the test process through a `Host`.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import resource
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dengine_sm._tools.purge import purge
from dengine_sm.config import BackupSection, NodeConfig, NodeSection, StateMachineSection
from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.conformance._hosts.tripwire import Action, Tripwire, fail
from dengine_sm.kv import Range
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.storage._model import MismatchError

_ROOM_BYTES = 10_000
"""The limit on file size that simulates a nearly full disk. A write stores the bytes up to this
offset, and the next write fails.
"""


def digest(data: bytes | None) -> str:
    """Return the length and a short hash of some bytes, to compare and show in their place.

    None stands for a blob whose read has raised `PurgedError`.
    """
    if data is None:
        return "PurgedError"
    return f"{len(data)} bytes, sha256 {hashlib.sha256(data).hexdigest()[:16]}"


def config_of(directory: Path, backup: str = "") -> NodeConfig:
    """Return the configuration of a test node that keeps its state only in memory.

    Each start must then rebuild the state from the log and snapshots, which exercises the plugin.
    """
    return NodeConfig(
        node=NodeSection(name=directory.name, data_dir=directory),
        state_machine=StateMachineSection("memory"),
        backup=BackupSection(backup),
    )


class Agent:
    """Runs a node in a test process; the kit calls its coroutines through `Host.ask`.

    A subclass adds the plugin under test. This class itself uses no plugin, and serves as the
    reference replica.
    """

    stall_s = 6.0
    """How long the fault "stall" blocks a call. It is long enough for a store's own timeout of a
    few seconds to expire.
    """
    pause: Callable[[], object]
    """A function that tells the kit that a call is paused, and blocks until the kit resumes the
    call. The forked process of a `Host` sets it.
    """
    hidden: Callable[[str], str] = str
    """A function that returns a text without the secrets of the plugin."""
    unavailable: type[Exception]
    """The error by which the plugin asks for a retry."""
    facts: tuple[type[Exception], ...]
    """The exceptions that are answers of the plugin rather than failures, such as
    `ObjectMissingError`.
    """
    node: Node

    def build(self, directory: Path) -> Node:
        """Return an unstarted node for a data directory; a subclass makes it use the plugin."""
        return NodeBuilder(config_of(directory)).build()

    async def once(self, method: str, *arguments: Any) -> Any:
        """Call the plugin without a retry."""
        raise NotImplementedError

    async def carry_on(self) -> None:
        """Make a few ordinary calls of the plugin, to test that it still works after a fault.

        A subclass makes them on the connection that got the fault. By default, nothing is called.
        """

    def outcome_of(self, error: Exception) -> str:
        """Classify an error of the plugin as a node would; `Attempt.outcome` lists the results."""
        if isinstance(error, self.unavailable):
            return "in doubt" if getattr(error, "is_in_doubt", True) else "refused"
        return next((fact.__name__ for fact in self.facts if isinstance(error, fact)), "broke")

    async def start(self, directory: str) -> None:
        self.node = self.build(Path(directory))
        await self.node.start()

    async def stop(self) -> None:
        if hasattr(self, "node"):
            await self.node.stop()

    async def write(self, commands: list[bytes]) -> list[bool]:
        return [
            result.succeeded for result in await asyncio.gather(*map(self.node.propose, commands))
        ]

    async def give_up(self, commands: list[bytes]) -> None:
        """Test cancellation: for each command, start a write and a read, and cancel both.

        The delay before the cancellation triples from one command to the next.
        """
        for turns, command in enumerate(commands):
            calls = asyncio.gather(self.write([command]), self.state(), return_exceptions=True)
            for _ in range(3**turns):
                await asyncio.sleep(0)
            calls.cancel()
            await asyncio.gather(calls, return_exceptions=True)

    async def state(self) -> dict[bytes, str]:
        """Return a digest of each key's value, with the key's version, by a linearizable read.

        The version counts the writes of a key, so it reveals a command that was applied twice.
        """
        entries = (await self.node.range(Range(b"a", b"z"))).entries
        return {entry.key: f"{digest(entry.value)}, version {entry.version}" for entry in entries}

    async def snapshot(self) -> None:
        await self.node.take_snapshot()

    async def purge(self) -> None:
        await purge(self.node)

    async def observe(self) -> None:
        """Create the `Tripwire` that `attempt` needs.

        Call this before the plugin starts any thread, because only later threads are observed.
        """
        self._tripwire = Tripwire()

    async def attempt(self, fault: str, point: int, is_opaque: bool, *request: Any) -> list[Any]:
        """Call the plugin once, and inject `fault` before its I/O operation number `point`.

        `request` is the method's name and its arguments. Any fault that is not in `actions` below
        pauses the call until the kit resumes it. See `Tripwire.arm` for `is_opaque`.

        Return a list of the outcome (see `Attempt.outcome`), the result or the error's text, and
        the names of the I/O operations that the call made.
        """
        call = asyncio.create_task(self.once(*request))
        has_ended = threading.Event()
        size_limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        actions: dict[str, Action] = {
            "kill": lambda *_: os.kill(os.getpid(), signal.SIGKILL),
            "stall": lambda *_: has_ended.wait(self.stall_s),
            "cancel": lambda *_: call.get_loop().call_soon_threadsafe(call.cancel),
            "fail": fail,
            "fill": lambda *_: resource.setrlimit(
                resource.RLIMIT_FSIZE, (_ROOM_BYTES, size_limits[1])
            ),
        }

        call.add_done_callback(lambda _: has_ended.set())
        self._tripwire.arm(point, actions.get(fault, lambda *_: self.pause()), is_opaque)
        await asyncio.wait([call])
        operations = self._tripwire.disarm()
        resource.setrlimit(resource.RLIMIT_FSIZE, size_limits)

        if call.cancelled():
            return ["in doubt", None, operations]

        try:
            return ["returned", call.result(), operations]
        except MismatchError:  # the call hangs
            raise
        except Exception as error:
            return [self.outcome_of(error), self.hidden(describe_error(error)), operations]
