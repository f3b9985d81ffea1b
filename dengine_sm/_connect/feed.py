"""The hosting process's side of local queries, on a log that other processes cannot read in files.

A caller sends its requests over the command socket, as `MAGIC` and a CBOR array. `host_link.py` has
the caller's side. Nothing is written to disk, so a cache may be deleted, and a purge has no further
file to erase.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from enum import IntEnum
from functools import partial
from itertools import takewhile
from typing import Any

from dengine_sm._base.codec import decode, encode
from dengine_sm.application._internal import complete_rows
from dengine_sm.contract import ReadConsistency
from dengine_sm.entries import EntryBlock
from dengine_sm.node._core import NodeCore
from dengine_sm.node._outage import CutOffError

MAGIC = b"\xffR1"
"""No command begins like this, so a hosting process of 0.3.0 answers that it has not run."""
WAIT_S = 1.0
_KEPT_BYTES = 16 << 20
_ENTRY_BYTES = 500
"""About what an entry takes in memory beside its data."""
_PART_BYTES = 1 << 20


class Request(IntEnum):
    """The kinds of request. Each answer has the index and the base of the state, and a value."""

    BARRIER = 0
    """Waits until the node has applied all that was acknowledged before."""
    POSITION = 1
    """Answers at once."""
    CHANGE = 2
    """Waits up to `WAIT_S` until the state is no longer at an index."""
    ENTRIES = 3
    """Returns the entries after an index, or None if they are no longer kept."""
    ROWS = 4
    """Copies the state, and returns its number of parts; None if it exceeds a size."""
    PART = 5
    """Returns the next part of that copy."""


class Feed:
    """Keeps the entries that a node has applied last, and answers the requests of readers.

    Args:
        core: of a node that has not started yet.
    """

    def __init__(self, core: NodeCore) -> None:
        self._core, self._blocks, self._size_bytes = core, deque[EntryBlock](), 0
        core.on_applied = self._keep

    def _keep(self, block: EntryBlock) -> None:
        blocks = self._blocks
        if blocks and blocks[-1].last_id.index + 1 != block.first_index:  # the state is rebuilt
            blocks.clear()
            self._size_bytes = 0
        blocks.append(block)
        self._size_bytes += _size_of(block)
        # What a purge has erased from the log does not stay in memory either.
        first_index = self._core.log.first_index
        while blocks and (self._size_bytes > _KEPT_BYTES or blocks[0].last_id.index < first_index):
            self._size_bytes -= _size_of(blocks.popleft())

    def answer(
        self, data: bytes, parts: deque[bytes], reply: Callable[[bytes | str], None]
    ) -> None:
        """Reply to a request, now or later; a string is the reason why there is no answer.

        Args:
            data: begins with `MAGIC`.
            parts: the rest of the copy that this caller is loading.
            reply: is called once.
        """

        def finish(value: Callable[[], object], _: object = None) -> None:
            try:
                result, progress = value(), self._progress()
            except (Exception, asyncio.CancelledError) as exc:
                reply(str(exc) or "the node has stopped")
            else:
                reply(encode((progress.index, progress.base, result)))

        try:
            kind, number = decode(data[len(MAGIC) :])
            begun = self._begin(kind, number, parts)
        except Exception as exc:
            return reply(str(exc))
        if isinstance(begun, asyncio.Future):
            return begun.add_done_callback(partial(finish, begun.result))
        return finish(lambda: begun)

    def _begin(self, kind: int, number: float, parts: deque[bytes]) -> object:
        """Return the value of the answer, or a future of it."""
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
                return asyncio.create_task(self._copy(number, parts))
            case Request.PART:
                return parts.popleft()

    def _progress(self) -> Any:
        machine: Any = self._core.running().machine
        return machine.state.progress

    async def _wait_for_change(self, index: int) -> None:
        if index == self._progress().index:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._core.applier.wait_applied(index + 1)

    def _entries_after(self, index: int) -> list[Any] | None:
        if index == (last := self._progress().index):
            return []
        blocks = [*takewhile(lambda one: one.last_id.index > index, reversed(self._blocks))][::-1]
        if not blocks or blocks[0].first_index > index + 1 or blocks[-1].last_id.index != last:
            return None
        blocks[0] = EntryBlock.of(blocks[0][index + 1 - blocks[0].first_index :])
        return [(one.first_index, one.term, one.times, one.payloads) for one in blocks]

    async def _copy(self, max_bytes: float, parts: deque[bytes]) -> int | None:
        # All at once: a view that stayed pinned for a suspended caller would keep the node from
        # stopping.
        copied = await self._core.reads.run(
            ReadConsistency.EVENTUAL, lambda can: _parts_of(can.machine, max_bytes), is_query=True
        )
        parts.clear()
        parts.extend(copied or ())
        return None if copied is None else len(copied)


def _size_of(block: EntryBlock) -> int:
    return sum(map(len, block.payloads)) + _ENTRY_BYTES * len(block)


def _parts_of(machine: Any, max_bytes: float) -> list[bytes] | None:
    """Return the rows of an application as encoded maps; None if they exceed a size."""
    parts, rows, size_bytes = list[bytes](), dict[bytes, bytes](), 0
    with closing(machine.state.view()) as view, machine.state.errors("read"):
        for key, row in complete_rows(view):
            rows[key] = row
            if (size_bytes := size_bytes + len(key) + len(row)) > max_bytes:
                return None
            if size_bytes > (len(parts) + 1) * _PART_BYTES:
                parts.append(encode(rows))
                rows = {}
    return [*parts, encode(rows)]
