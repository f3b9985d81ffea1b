"""Sends the commands of a `Machine`, which keeps its sessions in its own state."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Sequence
from contextlib import suppress

from dengine_sm._connect.calls.command_socket import CommandClient, Outcomes, send_batch
from dengine_sm._connect.calls.errors import command_error, crashed
from dengine_sm._connect.calls.sender import Handed, NewClient, Sender
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm._connect.election.loop import ElectionLoop
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, DEngineError
from dengine_sm.kv import OpenSession, encode_command
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.node._session import NOT_OPENED
from dengine_sm.server._key_value.errors import InvalidRequestError


class Pending(deque[asyncio.Future[ApplyResult]]):
    """The futures of commands that were submitted to the node, in order.

    A future stays here until its outcome has been taken for the command's sender.
    """

    def submit(self, node: Node, commands: Sequence[bytes]) -> None:
        """Hand commands to the node. An invalid command does not make the others fail."""
        queued = []
        for command in commands:
            try:
                caller = node.submit(command)
                queued.append(caller)
            except BaseException as exc:
                error = exc if isinstance(exc, Exception) else crashed(exc, is_known=True)
                caller = asyncio.Future[ApplyResult]()
                caller.set_exception(error)
            self.append(caller)

        if queued[1:] and (committer := core_of(node).committer) is not None:
            committer.keep_order(queued)

    async def next_outcomes(self) -> Outcomes:
        """Wait until the first command has ended, and then return the result of `take_ended`."""
        with suppress(Exception):  # `take_ended` reads the error
            await self[0]
        return self.take_ended()

    def take_ended(self) -> Outcomes:
        """Remove the ended commands at the front of the queue, and return their outcomes."""
        outcomes: list[ApplyResult | Exception] = []
        while self and self[0].done():
            try:
                outcomes.append(self.popleft().result())
            except TypeError as exc:  # the call does not fit the class
                outcomes.append(command_error(InvalidRequestError(str(exc))))
            except ClientError as exc:
                outcomes.append(exc)
            except Exception as exc:
                outcomes.append(command_error(exc))
        return outcomes


class MachineSender(Sender):
    """A `Sender` for the encoded commands of a `Machine`."""

    socket_prefix = b"\xffE2 batch"
    """The bytes that mark a message to the primary worker as a batch of commands.

    Workers of 0.15.0 send and expect these bytes.
    """

    direct_sockets = 32

    def __init__(
        self, new_client: NewClient, timeout_s: float, election: ElectionLoop | None
    ) -> None:
        super().__init__(new_client, timeout_s, election)
        self._pending = Pending()
        # A server answers a batch only as a whole, so slow commands must not pile up in one batch.
        self.overlaps_batches = election is None
        self._idle_sockets: list[CommandClient] = []
        """The connections for `hand_over` on which no batch is under way."""

    @property
    def hands_over(self) -> bool:
        """Whether to send batches with `hand_over`, while earlier ones still wait in the node.

        A worker on a shared log does so. There, hosts take turns to write, so calls have to reach
        the node while it waits for its turn.
        """
        return self.worker is not None and not self.worker.directory.has_own_log

    async def hand_over(self, node: Node | None, commands: Sequence[bytes]) -> Handed | None:
        """Queue commands in this process's node, or in the primary worker on a separate socket."""
        if node is not None:
            pending = Pending()
            pending.submit(node, commands)
            return Handed([], pending.next_outcomes)

        idle = self._idle_sockets
        left = len(commands) + 1
        socket = idle.pop() if idle else CommandClient(self.socket_path, self.timeout_s)

        async def ask(batch: Sequence[bytes] = ()) -> Outcomes:
            nonlocal left
            outcomes = None
            try:
                outcomes = await asyncio.to_thread(send_batch, socket, self.socket_prefix, batch)
            finally:
                if not outcomes:
                    socket.close()
                else:
                    left -= len(outcomes)
                    if not left:
                        idle.append(socket)
            return outcomes or []

        # The prefix is sent once more, as the batch's first command. It is not a valid command, so
        # the primary worker refuses it at once. That early answer shows that the batch is queued,
        # and that the next batch cannot overtake it.
        first = await ask([self.socket_prefix, *commands])
        return Handed(first[1:], ask) if first else None

    def disconnect(self) -> None:
        """Close the connections to the command socket, and forget the rest of the last batch."""
        super().disconnect()
        self._pending.clear()
        for socket in self._idle_sockets:
            socket.close()

    def may_send_directly(self, primary: CodeFingerprint) -> bool:
        """Tell whether a command may go straight to the primary worker, without `route`.

        It may not while `route` still has to create this process's membership file.
        """
        assert self.worker is not None
        return not self.worker.membership.is_put_off

    async def open_sessions(self, node: Node | None, count: int) -> Outcomes:
        """Commit the commands that open sessions in the machine's state."""
        outcomes = [*await self.send(node, [encode_command(OpenSession())] * count)]
        while len(outcomes) < count and (further := await self.send(node, [])):
            outcomes += further
        return [
            DEngineError(NOT_OPENED)
            if isinstance(outcome, ApplyResult) and not outcome.succeeded
            else outcome
            for outcome in outcomes
        ]

    async def commit_here(self, node: Node, commands: Sequence[bytes]) -> Outcomes:
        """Commit commands on the node in this process; return their outcomes as `send` does."""
        self._pending.submit(node, commands)
        return await self._pending.next_outcomes()

    def _send_over_grpc(self, command: bytes) -> Awaitable[ApplyResult]:
        return self.grpc.send_keyed(command)

    def _send_all_over_grpc(self, commands: Sequence[bytes]) -> Awaitable[Sequence[ApplyResult]]:
        return self.grpc.send_all_keyed(commands)
