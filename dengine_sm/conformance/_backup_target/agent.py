"""What a process does with a backup target in the check RESTORE."""

from __future__ import annotations

import asyncio
import errno
import resource
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from dengine_sm._tools.history.source import range_of
from dengine_sm._tools.restore import restore_range
from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.conformance._backup_target.subject import URL, Open, Retrying
from dengine_sm.conformance._hosts.agent import Agent, config_of, digest
from dengine_sm.errors import DEngineError
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._backup.ownership import Note
from dengine_sm.node._backup.reader import InContinuousBackup, despite_expiry
from dengine_sm.node._backup.targets import SUPPLIED
from dengine_sm.node._internal import core_of


class TargetAgent(Agent):
    """Uses the backup target under test on the kit's behalf, in a process of the check RESTORE.

    It runs a node that writes to the backup `name`. The kit can also have it call the target's
    methods directly, without a node. Those calls use a second backup, which `connect` opens.
    """

    unavailable = TargetUnavailableError
    facts = ObjectExistsError, ObjectMissingError

    def __init__(self, open_backup: Open, name: str, hide: Callable[[str], str]) -> None:
        self._open = open_backup
        self._name = name
        self.hidden = hide

    def build(self, directory: Path) -> Node:
        SUPPLIED.set({URL: lambda: Retrying(self._open(self._name))})
        return NodeBuilder(config_of(directory, URL)).build()

    async def ship(self) -> None:
        await _patiently(core_of(self.node).shipper.flush)

    async def purge(self) -> None:
        await _patiently(super().purge)

    async def restore(self, directory: str) -> None:
        """Restore the backup into a data directory.

        A node that starts in that directory is allowed to take over as the backup's writer.
        """

        def restore() -> None:
            with closing(Retrying(self._open(self._name))) as target, TemporaryDirectory() as files:
                source = InContinuousBackup(target, Path(files))
                log_range = range_of(source, None, None)
                index = log_range.last.index
                branch = source.branch_at(index)
                note = Note(may_take_over=True, parent=branch.number, fork=index)
                restore_range(log_range, Path(directory), "", lambda _: None, note=note)

        await asyncio.to_thread(despite_expiry, restore)

    async def connect(self, name: str) -> None:
        """Open the backup `name`, which later direct calls of the target will use."""
        self._target = Retrying(self._open(name))

    async def open_and_list(self, name: str) -> None:
        """Open, list and close a backup, as a tool does while a node writes to the backup."""

        def open_and_list() -> None:
            with closing(Retrying(self._open(name))) as target:
                target.list("branches/")
                target.close()

        await asyncio.to_thread(open_and_list)

    async def once(self, method: str, *arguments: Any) -> Any:
        return await asyncio.to_thread(_result, self._target.target, method, *arguments)

    async def in_outage(self, codes: list[int], duration_s: float, *call: Any) -> Any:
        """Call a method of the target once while all I/O fails, and return a summary of its result.

        `call` is the method's name and its arguments. The outage ends with the call, or after
        `duration_s`. `codes` has the errno for files and the errno for sockets.

        `ObjectExistsError` and `ObjectMissingError` are returned by their names, and any other
        error as None.
        """
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        restore = partial(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        timer = asyncio.get_running_loop().call_later(duration_s, restore)
        # A limit on open files also affects a native driver, whose I/O Python cannot see.
        if errno.EMFILE in codes:
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))

        self._tripwire.cut_off(codes[0], codes[1], duration_s)
        try:
            return await self.once(*call)
        except self.facts as error:
            return self.outcome_of(error)
        except Exception:
            return None
        finally:
            self._tripwire.disarm()
            timer.cancel()
            restore()

    async def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the target with retries, and return a summary of its result.

        `ObjectExistsError` and `ObjectMissingError` are returned by their names.
        """
        try:
            return await asyncio.to_thread(_result, self._target, method, *arguments)
        except self.facts as error:
            return self.outcome_of(error)


async def _patiently(call: Callable[[], Awaitable[None]]) -> None:
    """Repeat a call for as long as the node reports that the backup target does not answer.

    The target may only be slow. The timeout of `Host.ask` limits the total time.
    """
    while True:
        try:
            return await call()
        except DEngineError as error:
            if not str(error).endswith(f"{URL} does not answer"):
                raise
        await asyncio.sleep(0.1)


def _result(target: Any, method: str, *arguments: Any) -> Any:
    result = getattr(target, method)(*arguments)
    if method == "read":
        return digest(result)
    if method == "list":
        return [*result]
    return "done"
