"""When a node records an excerpt of its state in the log, where tools look for the newest one."""

from __future__ import annotations

import asyncio
import logging
from typing import NamedTuple, Protocol

import attrs

from dengine_sm._base.signatures import offered
from dengine_sm._base.threads import in_thread
from dengine_sm.errors import DEngineError
from dengine_sm.log._optional import SupportsDivergence, SupportsPosition
from dengine_sm.log.contract import CommitLog
from dengine_sm.node._applier import Applier
from dengine_sm.node._lifecycle import MachineManager
from dengine_sm.node._proposer import Proposer
from dengine_sm.node._snapshotter import Snapshotter

EVERY_BYTES = 4 << 20
"""Of the log, between two excerpts. Data that is smaller than this needs none."""
_BYTES_PER_ROW, _BYTES_PER_BYTE = 2048, 16
"""A large excerpt waits for more of the log, so that its cost stays in proportion."""
_LONGEST_BYTES = 1 << 20

logger = logging.getLogger("dengine_sm.node")


class Facts(NamedTuple):
    """What an excerpt records beside its rows."""

    position: list[int] | None
    """In a shared log, a `Position` at or before the rows, from which a reader counts entries."""
    state_bytes: int
    divergence: str


class SupportsExcerpts(Protocol):
    """The state machine of a `Machine`."""

    def new_excerpt_key(self) -> bytes | None:
        """Return the entry that has to be applied before `pack_excerpt`; None to record nothing."""

    def pack_excerpt(self, facts: Facts, key_entry: bytes) -> tuple[bytes, int] | None:
        """Return an entry that changes no state, and the number of rows in it; for any thread."""


class Excerpts:
    """Records one after the node's first write, and then as the log grows or is purged."""

    def __init__(
        self,
        manager: MachineManager,
        log: CommitLog,
        proposer: Proposer,
        applier: Applier,
        snapshotter: Snapshotter,
    ) -> None:
        self._manager, self._log, self._snapshotter = manager, log, snapshotter
        self._proposer, self._applier = proposer, applier
        self._positioned = offered(log, SupportsPosition)
        self._comparing = offered(log, SupportsDivergence)
        self._recording = asyncio.Lock()
        self._index: int | None = None
        """That of the last excerpt, or of the node's start; None if the node records none."""
        self._due_bytes = self._read_bytes = self._installed_bytes = 0
        self._divergence = ""

    def start(self) -> None:
        """Begin to watch the log."""
        is_readable = not self._log.is_shared or self._positioned is not None
        if is_readable and self._manager.evaluates:
            self._index = self._log.last_log_id.index
            if self._snapshotter.newest is None and self._log.first_index > 1:
                self._installed_bytes = self._manager.state_bytes() or 0  # from another's snapshot

    async def record_if_due(self) -> None:
        """Append an excerpt if one is due. A failure only makes tools read more."""
        if self._index is None:
            return
        async with self._recording:
            machine = offered(self._manager.machine, SupportsExcerpts) if self._is_due() else None
            if machine is not None and not self._manager.is_rebuilding:
                try:
                    await self._record(machine)
                except DEngineError as exc:
                    logger.debug("no excerpt was recorded: %s", exc)

    def _is_due(self) -> bool:
        log, snapshotter, index = self._log, self._snapshotter, self._index or 0
        has_news = self._present_divergence() != self._divergence
        if log.last_log_id.index <= index and not has_news:
            return False
        start_bytes = snapshotter.size_bytes or self._installed_bytes
        if start_bytes + log.bytes_since(snapshotter.index) < EVERY_BYTES:
            return False
        # The log before the second newest snapshot may be purged.
        if has_news or snapshotter.previous_index > index or not self._due_bytes:
            return True
        if self._positioned is None:
            return log.bytes_since(index) >= self._due_bytes
        # The count begins anew when the node installs a snapshot.
        return not 0 <= self._positioned.read_bytes - self._read_bytes < self._due_bytes

    def _present_divergence(self) -> str:
        return "" if self._comparing is None else self._comparing.divergence

    async def _record(self, machine: SupportsExcerpts) -> None:
        if (key_entry := machine.new_excerpt_key()) is None:
            return
        shared, index = self._positioned, self._applier.applied.index
        await self._proposer.propose(key_entry)
        position, read_bytes = (shared.position, shared.read_bytes) if shared else (None, 0)
        if position is not None:
            await self._applier.wait_applied(position.index)
        size_bytes = self._manager.state_bytes() or self._snapshotter.size_bytes
        counted = None if position is None else [*attrs.astuple(position)]
        facts = Facts(counted, size_bytes, self._present_divergence())
        if (packed := await in_thread(machine.pack_excerpt, facts, key_entry)) is None:
            return
        entry, rows = packed
        self._due_bytes = max(EVERY_BYTES, rows * _BYTES_PER_ROW, len(entry) * _BYTES_PER_BYTE)
        self._index, self._read_bytes, self._divergence = index, read_bytes, facts.divergence
        if len(entry) <= min(_LONGEST_BYTES, self._log.max_append_bytes):
            await self._proposer.propose(entry)
