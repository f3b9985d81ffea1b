"""Sends the commands of a `Machine`, which keeps its sessions in its own state."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import cast

from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.command_socket import Outcomes
from dengine_sm._connect.calls.errors import command_error
from dengine_sm._connect.calls.sender import Sender
from dengine_sm._connect.election.fingerprint import CodeFingerprint, GivesWay
from dengine_sm._connect.election.rules import Action, Happened
from dengine_sm.application._hosted.connect.call import MachineCall
from dengine_sm.client._client import send_keyed
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import DEngineError
from dengine_sm.kv import OpenSession, encode_command
from dengine_sm.node import Node
from dengine_sm.node._session import NOT_OPENED
from dengine_sm.server._calls import InvalidRequestError


class MachineSender(Sender):
    """A `Sender` for the encoded commands of a `Machine`."""

    socket_prefix = b"\xffE2 batch"
    """The first bytes of a batch on the command socket; they begin like an entry that only nodes
    may write.

    A primary worker up to 0.7.0 knows no batches, and so answers that nothing has run. The commands
    then go to that worker over gRPC.
    """

    def route(self, calls: Sequence[Call]) -> Node | None:
        """Find the node as a `Sender` does, and ask to take over if the commands need this code."""
        node = super().route(calls)
        if (worker := self.worker) is None:
            return None
        if node is None and not all(call.is_task for call in calls):
            worker.report_call(Happened.OWN_CODE_NEEDED)
        for call in cast("Sequence[MachineCall]", calls):
            call.version = call.own_version
            # A script runs the service's tasks while it is the primary worker. The calls of those
            # tasks must not deploy the script's version.
            if (
                node
                and call.is_task
                and worker.report(Happened.DEPLOY_POSSIBLE) is not Action.DEPLOY
            ):
                call.version = min(call.version, node.machine_class.version)
        return node

    def may_send_directly(self, primary: CodeFingerprint) -> bool:
        """Tell whether a command may skip `route`, because the election need not hear of it.

        That is so after this process's first command, unless its code still awaits a deploy.
        """
        assert self.worker is not None
        gives_way = self.worker.own.code.gives_way == GivesWay.AWAITS_DEPLOY
        return self.worker.membership.has_commanded and not gives_way

    async def open_sessions(self, node: Node | None, count: int) -> Outcomes:
        """Commit the commands that open sessions in the machine's state."""
        outcomes = await self.send(node, [encode_command(OpenSession())] * count)
        return [
            DEngineError(NOT_OPENED) if isinstance(one, ApplyResult) and not one.succeeded else one
            for one in outcomes
        ]

    @staticmethod
    async def commit_here(node: Node, commands: Sequence[bytes]) -> Outcomes:
        """Make one attempt to commit commands in this process; a wrong command fails alone."""
        submitted: list[asyncio.Future[ApplyResult] | Exception] = []
        for command in commands:
            try:
                submitted.append(node.submit(command))
            except Exception as exc:
                submitted.append(exc)
        outcomes: list[ApplyResult | Exception] = []
        for one in submitted:
            try:
                outcomes.append(_error_of(one) if isinstance(one, Exception) else await one)
            except Exception as exc:
                outcomes.append(_error_of(exc))
        return outcomes

    def _send_over_grpc(self, command: bytes) -> Awaitable[ApplyResult]:
        return send_keyed(self.client, command)


def _error_of(error: Exception) -> Exception:
    """Return the outcome of a failed command; a `TypeError` says that the call does not fit."""
    return command_error(InvalidRequestError(str(error)) if isinstance(error, TypeError) else error)
