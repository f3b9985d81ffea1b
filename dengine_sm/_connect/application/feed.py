"""The feed socket, on which the primary worker supplies the local queries of other workers.

The feed carries read barriers, entries and rows. It exists only for a log that is not `embedded`,
because other processes cannot read such a log from files.

A request is a CBOR array of a `Request` and a number; `primary_link.py` has the caller's side.
Messages are framed as on the command socket. The feed has a socket of its own, which is where
workers of 0.15.0 expect it.

The feed writes nothing to disk, so the cache directory may be deleted, and a purge has no further
file to erase.

The last 16 MiB of entries stay in memory; a read cache that lags by more is loaded again.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from enum import IntEnum
from itertools import takewhile
from typing import Any

from dengine_sm._base.codec import decode, encode
from dengine_sm._connect.application.key_rows import KeyRows
from dengine_sm._connect.calls.command_socket import Answer, CommandServer
from dengine_sm.application._runtime.state import complete_rows
from dengine_sm.contract import ReadConsistency
from dengine_sm.entries import EntryBlock
from dengine_sm.log.contract import CommitLog
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.node._outage import CutOffError
from dengine_sm.storage._rows import rows_of

WAIT_S = 1.0
_KEPT_BYTES = 16 << 20
_ENTRY_BYTES = 500
"""The approximate memory that a log entry takes in addition to its payload."""
_PART_BYTES = 1 << 20


class Request(IntEnum):
    """The requests that a worker sends to the primary worker, to keep its local queries current.

    They travel over the feed socket. Each answer has the log index of the node's state, the id of
    the last effect in that state, and the request's result.
    """

    BARRIER = 0
    """Waits until the node has applied every command that was acknowledged before the request.

    If the node overrules this host's clock, the result is a map, whose `clock_error_ms` says how
    far that clock is ahead.
    """
    POSITION = 1
    """Asks only how far the node's state is, without waiting."""
    CHANGE = 2
    """Waits up to `WAIT_S` until the node's state is no longer at the given log index."""
    ENTRIES = 3
    """Returns the entries after the given log index, or None if they are no longer kept."""
    ROWS = 4
    """Makes a copy of all rows, split into parts that `PART` fetches. It returns the number of
    parts, or None if the rows exceed the given size.
    """
    PART = 5
    """Returns the next part of the copy that `ROWS` has made on the same connection."""


class RecentEntries:
    """The entries that a node has applied last, kept in memory for the other workers' queries."""

    def __init__(self) -> None:
        self.blocks: deque[EntryBlock] = deque()
        self._size_bytes = 0

    def keep(self, log: CommitLog, block: EntryBlock) -> None:
        """Add an applied chunk; drop the oldest chunks that exceed the limit or were purged."""
        blocks = self.blocks
        if blocks and blocks[-1].last_id.index + 1 != block.first_index:  # the state is rebuilt
            blocks.clear()
            self._size_bytes = 0
        blocks.append(block)
        self._size_bytes += _size_of(block)

        # Entries that a purge has erased from the log must not stay in memory either.
        first_index = log.first_index
        while blocks and (self._size_bytes > _KEPT_BYTES or blocks[0].last_id.index < first_index):
            self._size_bytes -= _size_of(blocks.popleft())


class FeedServer(CommandServer):
    """The primary worker's end of one connection to the feed socket."""

    def __init__(
        self, node: Node, transports: set[asyncio.Transport], recent: RecentEntries
    ) -> None:
        super().__init__(node, transports)
        self._core = core_of(node)
        self._blocks = recent.blocks
        self._parts: deque[bytes] = deque()

    def _run(self, command: bytes) -> None:
        try:
            kind, number = decode(command)
            begun = self._begin(kind, number)
        except Exception as exc:
            return self._refuse(exc)
        if isinstance(begun, asyncio.Future):
            return begun.add_done_callback(lambda done: self._finish(kind, done.result))
        return self._finish(kind, lambda: begun)

    def _finish(self, kind: int, value: Callable[[], object]) -> None:
        try:
            result = value()
            progress = self._progress()
        except (Exception, asyncio.CancelledError) as exc:
            return self._refuse(exc)

        if kind == Request.BARRIER and (error_ms := self._core.clock.error_ms()):
            result = {"clock_error_ms": error_ms}
        return self._write(Answer.APPLIED, encode((progress.index, progress.base, result)))

    def _refuse(self, error: BaseException) -> None:
        self._write(Answer.UNKNOWN, (str(error) or "the node has stopped").encode(errors="replace"))

    def _begin(self, kind: int, number: float) -> object:
        """Begin to run a request; return the value for its answer, or a future of that value."""
        match Request(kind):
            case Request.BARRIER:
                if outage := self._core.outage:
                    raise CutOffError(outage)
                return self._core.reads.next_barrier()
            case Request.POSITION:
                return None
            case Request.CHANGE:
                return asyncio.create_task(self._wait_for_change(int(number)))
            case Request.ENTRIES:
                return self._entries_after(int(number))
            case Request.ROWS:
                return asyncio.create_task(self._copy(number))
            case Request.PART:
                return self._parts.popleft()

    def _progress(self) -> Any:
        """Return how far the log is applied to the state that answers reads, as a `Progress`."""
        machine: Any = self._core.running().machine
        return machine.state.progress

    async def _wait_for_change(self, index: int) -> None:
        if index == self._progress().index:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._core.progress.wait_applied(index + 1)

    def _entries_after(self, index: int) -> list[Any] | None:
        if index == (last := self._progress().index):
            return []

        blocks = [*takewhile(lambda block: block.last_id.index > index, reversed(self._blocks))][
            ::-1
        ]
        if not blocks or blocks[0].first_index > index + 1 or blocks[-1].last_id.index != last:
            return None

        blocks[0] = EntryBlock.of(blocks[0][index + 1 - blocks[0].first_index :])
        return [(block.first_index, block.term, block.times, block.payloads) for block in blocks]

    async def _copy(self, max_bytes: float) -> int | None:
        # All rows are copied at once, because a view that stayed open for a suspended caller would
        # keep the node from stopping.
        copied = await self._core.reads.run(
            ReadConsistency.EVENTUAL, lambda can: _parts_of(can.machine, max_bytes), is_query=True
        )
        self._parts = deque(copied or ())
        return None if copied is None else len(copied)


def _size_of(block: EntryBlock) -> int:
    return sum(map(len, block.payloads)) + _ENTRY_BYTES * len(block)


def _parts_of(machine: Any, max_bytes: float) -> list[bytes] | None:
    """Return all rows of a state in encoded parts for sending; None if they exceed `max_bytes`.

    If `max_bytes` is finite, the rows of idempotency keys are left out.
    """
    keys = None if max_bytes == math.inf else KeyRows()
    parts: list[bytes] = []
    rows: dict[bytes, bytes] = {}
    size_bytes = 0
    with closing(machine.state.view()) as view, machine.state.errors("read"):
        for key, row in rows_of(complete_rows(view)):
            if keys and keys.has(key, row):
                continue
            rows[key] = row
            size_bytes += len(key) + len(row)
            if size_bytes > max_bytes:
                return None
            if size_bytes > (len(parts) + 1) * _PART_BYTES:
                parts.append(encode(rows))
                rows = {}

    return [*parts, encode(rows)]
