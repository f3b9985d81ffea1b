"""Combines the calls that a client makes at the same time into one request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from dengine_sm._base.concurrency.loop_guard import settle
from dengine_sm._base.concurrency.overload.shed import is_spared, was_shed
from dengine_sm._base.reporting.library_errors import catchable
from dengine_sm.errors import ClientError

A = TypeVar("A")

_MAX_ITEMS = 1024
_MAX_BYTES = 1 << 20
_OF_ONE_CALLER = {"INVALID_ARGUMENT", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "UNIMPLEMENTED"}
"""The error codes with which a shared request may fail because of one caller's items alone.

After such an error, each caller's items are sent again separately, unless the request was shed.
"""


class Batcher(Generic[A]):
    """Combines the items that callers submit in one turn of the event loop into few requests.

    Args:
        send: returns an answer for each item, in order.
        is_read: whether the items only read. If the state machine raises for one of them, each
            caller's items are then sent again separately.
    """

    def __init__(
        self, send: Callable[[list[bytes]], Awaitable[Sequence[A]]], *, is_read: bool = False
    ) -> None:
        self._send = send
        self._of_one_caller = _OF_ONE_CALLER | {"INTERNAL"} if is_read else _OF_ONE_CALLER
        self._waiting: dict[bool, list[_Caller[A]]] = {}
        """The waiting callers, by whether they are spared: a server never sheds a spared call.

        The two groups are sent separately, because a server sheds a request only as a whole. A
        request counts as spared if its first caller is, since it is sent in that caller's context.
        """
        self._tasks: set[asyncio.Task[None]] = set()

    async def ask(self, items: Sequence[bytes]) -> Sequence[A]:
        """Send one caller's items, consecutively in one request, and return their answers.

        Raises:
            TypeError: an item is not `bytes`. It is checked here, because it would otherwise fail
                the request that it shares with other callers.
            ClientError: from `send`.
        """
        items = tuple(items)
        for item in items:
            if not isinstance(item, bytes):
                raise TypeError(f"expected bytes, observed {item!r:.80}")

        loop = asyncio.get_running_loop()
        future: asyncio.Future[Sequence[A]] = loop.create_future()
        if (kind := is_spared()) not in self._waiting:
            self._waiting[kind] = []
            loop.call_soon(self._begin, kind)
        self._waiting[kind].append((items, future))
        return await future

    def _begin(self, kind: bool) -> None:
        """Send the waiting items in as few requests as the size limits allow.

        `kind` selects the callers: True for those that are spared, and False for the others.
        """
        callers = self._waiting.pop(kind)
        batch: list[_Caller[A]] = []
        count = size_bytes = 0
        for caller in callers:
            caller_bytes = sum(map(len, caller[0]))
            if batch and (
                count + len(caller[0]) > _MAX_ITEMS or size_bytes + caller_bytes > _MAX_BYTES
            ):
                self._start(batch)
                batch = []
                count = 0
                size_bytes = 0

            batch.append(caller)
            count += len(caller[0])
            size_bytes += caller_bytes

        self._start(batch)

    def _start(self, batch: list[_Caller[A]]) -> None:
        task = asyncio.create_task(self._run(batch))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, batch: list[_Caller[A]]) -> None:
        try:
            with catchable():
                answers = await self._send([item for items, _ in batch for item in items])
        except Exception as exc:
            if len(batch) > 1 and isinstance(exc, ClientError) and self._may_be_of_one(exc):
                for caller in batch:
                    self._start([caller])
                return
            settle([future for _, future in batch], exc)
            return

        start = 0
        for items, future in batch:
            stop = start + len(items)
            if not future.done():
                future.set_result(answers[start:stop])
            start = stop

    def _may_be_of_one(self, error: ClientError) -> bool:
        """Tell whether a single caller's items may have caused the error of a shared request."""
        if was_shed(error):
            return False
        return error.code in self._of_one_caller or (error.is_lasting and error.outcome_known)


_Caller = tuple[Sequence[bytes], "asyncio.Future[Sequence[A]]"]
