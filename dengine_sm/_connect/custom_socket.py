"""Sends the concurrent commands of a custom state machine together, so that they share a sync.

On the command socket of such a machine, a request is a CBOR array of envelopes. The answer has an
item for each: `[is_refusal, index, outcome, value]`, or an error as `[code, is_known, text]`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.loop_guard import settle
from dengine_sm._connect.command_socket import Answer, CommandClient, CommandServer
from dengine_sm.client._client import SERVICE
from dengine_sm.client._servers import NOTHING_DONE
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.node._internal import core_of
from dengine_sm.node._session_table import Refusal
from dengine_sm.server._server import refusal_for

Results: TypeAlias = Sequence[ApplyResult | BaseException]

_MAX_BYTES = 1 << 20


class BatchQueue:
    """Has one batch under way; the commands that arrive meanwhile form the next one.

    Threads arrive one by one. Without this wait, each few of them would get a sync of their own.

    Args:
        send: returns a result or an error for each command, or raises for all of them.
    """

    def __init__(self, send: Callable[[list[bytes]], Awaitable[Results]]) -> None:
        self._send = send
        self._waiting = deque[tuple[bytes, asyncio.Future[ApplyResult]]]()
        self._sending: asyncio.Task[None] | None = None

    def submit(self, command: bytes) -> asyncio.Future[ApplyResult]:
        """Queue a command; it is not sent if the future is cancelled before its turn."""
        caller = asyncio.get_running_loop().create_future()
        self._waiting.append((command, caller))
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._run())
        return caller

    async def _run(self) -> None:
        while batch := self._next_batch():
            try:
                results = await self._send([*batch.values()])
            except Exception as exc:
                results = [exc] * len(batch)
            for caller, result in zip(batch, results, strict=True):
                settle([caller], result)

    def _next_batch(self) -> dict[asyncio.Future[ApplyResult], bytes]:
        batch, size_bytes = {}, 0
        while self._waiting and size_bytes < _MAX_BYTES:
            command, caller = self._waiting.popleft()
            if not caller.done():
                batch[caller] = command
                size_bytes += len(command)
        return batch


def send_envelopes(socket: CommandClient, envelopes: list[bytes]) -> Results:
    """Make one attempt to commit envelopes in the hosting process; this blocks."""
    answer = socket.send(encode([bytes(one) for one in envelopes]))
    if answer is None:
        raise ClientError("the hosting process does not take commands", code="UNAVAILABLE")
    return [_unpacked(one) for one in decode(answer.value or b"")]


class EnvelopeServer(CommandServer):
    """The host's end of `send_envelopes`."""

    def _run(self, command: bytes) -> None:
        proposals = map(core_of(self._node).propose_envelope, decode(command))
        self._running = asyncio.gather(*proposals, return_exceptions=True)
        self._running.add_done_callback(
            lambda done: self._write(Answer.APPLIED, encode([*map(_packed, done.result())]))
        )


def _packed(result: ApplyResult | BaseException) -> list[Any]:
    if isinstance(result, ApplyResult):
        value = None if result.value is None else bytes(result.value)
        return [isinstance(result, Refusal), result.index, result.outcome.value, value]
    error = result if isinstance(result, Exception) else ProposalOutcomeUnknown("the node stopped")
    status = refusal_for(SERVICE, error).status
    return [status.name, status in NOTHING_DONE, str(error).encode(errors="replace")]


def _unpacked(item: list[Any]) -> ApplyResult | Exception:
    match item:
        case [code, True, text]:
            return ClientError(text.decode(), code=code)
        case [_, False, text]:
            return ProposalOutcomeUnknown(text.decode())
    is_refusal, index, outcome, value = item
    return (Refusal if is_refusal else ApplyResult)(index, Outcome(outcome), value)
