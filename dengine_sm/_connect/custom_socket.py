"""The commands and queries of a custom state machine on the command socket.

A request with commands is a CBOR array of envelopes. The answer has an item for each:
`[is_refusal, index, outcome, value]`, or an error as `[code, is_known, text]`. If its errors are
all lasting, the answer's own outcome is `REJECTED`, which workers of 0.6.0 do not read. A query and
its answer are sent as they are, and a `QueryError` is the outcome `REJECTED`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, TypeAlias, cast

from dengine_sm._base.call_errors import is_lasting
from dengine_sm._base.codec import decode, encode
from dengine_sm._connect.command_socket import MOST_BYTES, Answer, CommandClient, CommandServer
from dengine_sm._connect.router import as_from_server
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown, QueryError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node import Node
from dengine_sm.node._commands.proposer import Proposer
from dengine_sm.node._commands.session_table import Refusal
from dengine_sm.node._internal import core_of
from dengine_sm.node._reads.reads import Asked
from dengine_sm.server._http import brief_text

Outcomes: TypeAlias = Sequence[ApplyResult | Exception]
"""One for each command. The error of an attempt is a `ClientError`, or has an unknown outcome."""

OPENING = Envelope.of(0, 0)
_OUTCOMES = {one.value: one for one in Outcome}


async def commit_here(node: Node, commands: Sequence[bytes]) -> Outcomes:
    """Make one attempt to commit commands or envelopes in this process."""
    core = core_of(node)
    # An envelope without a command manages the sessions, and the first one needs a roll call.
    if type(commands[0]) is Envelope and not (
        core.manager.sessions.is_used and min(map(len, commands)) > len(OPENING)
    ):
        results = await asyncio.gather(
            *map(core.propose_envelope, commands), return_exceptions=True
        )
        return [one if isinstance(one, ApplyResult) else _as_sent(one) for one in results]
    try:
        parts = cast("Proposer", core.entrance()).submit_many(commands)
    except Exception as exc:
        return [_as_sent(exc)] * len(commands)
    outcomes: list[ApplyResult | Exception] = []
    for count, future in parts:
        try:
            outcomes += await future
        except Exception as exc:
            outcomes += [_as_sent(exc)] * count
    return outcomes


def _as_sent(error: BaseException) -> ClientError:
    cause = error if isinstance(error, Exception) else ProposalOutcomeUnknown("the node stopped")
    sent = as_from_server(cause, writes=True)
    sent.__cause__ = cause
    return sent


def send_envelopes(socket: CommandClient, envelopes: Sequence[bytes]) -> Outcomes:
    """Make one attempt to commit envelopes in the primary worker; this blocks."""
    if len(request := encode([*map(bytes, envelopes)])) > MOST_BYTES:
        text = f"a command has {len(request)} bytes: the primary worker takes {MOST_BYTES}"
        return [ClientError(text, code="UNAVAILABLE", is_lasting=True)] * len(envelopes)
    try:
        answer = socket.send(request)
    except ProposalOutcomeUnknown as exc:
        return [exc] * len(envelopes)
    if answer is None:
        refusal = ClientError("the primary worker does not take commands", code="UNAVAILABLE")
        return [refusal] * len(envelopes)
    return [_unpacked(item, not answer.succeeded) for item in decode(answer.value or b"")]


def send_query(
    socket: CommandClient, query: bytes, may_be_stale: bool
) -> bytes | QueryError | None:
    """Ask the primary worker; this blocks. None stands for any other error."""
    with suppress(ProposalOutcomeUnknown):
        if (result := socket.send(query, is_query=True, may_be_stale=may_be_stale)) is not None:
            value = result.value or b""
            return value if result.succeeded else QueryError(value.decode())
    return None


class CustomServer(CommandServer):
    """The host's end of `send_envelopes` and `send_query`."""

    def _run(self, command: bytes) -> None:
        self._running = asyncio.create_task(self._commit([*map(Envelope, decode(command))]))

    async def _commit(self, envelopes: list[Envelope]) -> None:
        strict_version = core_of(self._node).manager.sessions.strict_version
        if strict_version and OPENING in envelopes:
            # Only a worker of 0.6.0 or earlier names no version, and that has no strict class.
            text = (
                f"the service runs the strict version {strict_version!r}: this process needs the "
                "upgrade to that version, and to dengine-sm 0.7.0 or later"
            )
            outcomes: Outcomes = [ClientError(text, code="UNIMPLEMENTED")] * len(envelopes)
        else:
            outcomes = await commit_here(self._node, envelopes)
        lasting = {is_lasting(one) for one in outcomes if isinstance(one, Exception)}
        answer = Answer.REJECTED if lasting == {True} else Answer.APPLIED
        self._write(answer, encode([*map(_packed, outcomes)]))

    def _ask(self, query: bytes, may_be_stale: bool) -> None:
        loop = asyncio.get_running_loop()

        def reply(outcome: object) -> None:
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._answer, outcome)

        asked = Asked(query, reply, lambda: not self._transport.is_closing(), may_be_stale)
        core_of(self._node).reads.begin_query(asked)

    def _answer(self, outcome: object) -> None:
        if isinstance(outcome, bytes) and len(outcome) < MOST_BYTES:
            self._write(Answer.APPLIED, outcome)
        elif isinstance(outcome, QueryError):
            self._write(Answer.REJECTED, brief_text(outcome).encode())
        else:  # the caller repeats it over gRPC, which has the errors' codes
            self._write(Answer.NOT_RUN)


def _packed(result: ApplyResult | Exception) -> list[Any]:
    if isinstance(result, ApplyResult):
        value = None if result.value is None else bytes(result.value)
        return [isinstance(result, Refusal), result.index, result.outcome.value, value]
    assert isinstance(result, ClientError)
    return [result.code, result.outcome_known, str(result).encode(errors="replace")]


def _unpacked(item: list[Any], is_lasting: bool) -> ApplyResult | Exception:
    if len(item) == 3:
        code, is_known, text = item
        return ClientError(text.decode(), code=code, outcome_known=is_known, is_lasting=is_lasting)
    is_refusal, index, outcome, value = item
    return (Refusal if is_refusal else ApplyResult)(index, _OUTCOMES[outcome], value)
