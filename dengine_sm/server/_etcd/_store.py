"""Gives etcd's services their access to the node: commands, transactions and response headers."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from dengine_sm._rpc import Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import UnsupportedError
from dengine_sm.kv import (
    Change,
    Range,
    RangeAnswer,
    Transaction,
    TransactionAnswer,
    decode_answer,
    encode_command,
)
from dengine_sm.kv._commands import Operation
from dengine_sm.kv._state import end_of_prefix
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.server._etcd._errors import error, rejection
from dengine_sm.server._key_value.commands import Commands
from dengine_sm.server._key_value.feed import Feed
from dengine_sm.server._key_value.quota import Space, adds_data


def value_of(result: ApplyResult) -> bytes | None:
    """Return the value of a command's result, or raise etcd's error for a rejection.

    Raises:
        RpcError: the machine rejected the command.
    """
    if not result.succeeded:
        raise rejection(result.value)
    return result.value


class Store:
    """Executes the commands of etcd's services on a node, and builds their response headers.

    Args:
        node: runs a key-value machine; may stop and start meanwhile.
        commands: proposes the commands.
        feed: hands the store's changes to the watchers.
        space: has the quota, the alarms and the node's member id.
    """

    def __init__(self, node: Node, commands: Commands, feed: Feed, space: Space) -> None:
        self.node = node
        self.commands = commands
        self.feed = feed
        self.space = space
        self._answer = pb.PutResponse()
        """A response with only a header, which `encoded_header` reuses.

        Reusing it takes a third of the time of building a new response.
        """
        self._answer_header = self._answer.header

    def header(self, revision: int) -> Any:
        """Return the header of an answer at a revision."""
        return self._fill(pb.ResponseHeader(), revision)

    def _fill(self, header: Any, revision: int) -> Any:
        header.cluster_id = self.node.cluster_id
        header.member_id = self.space.member_id
        header.revision = revision
        header.raft_term = self.node.last_applied.term or 1
        return header

    def encoded_header(self, revision: int) -> bytes:
        """Return a response's encoded header, to which the caller appends the other fields.

        It fits every kind of response, because all of them have the header as field 1.
        """
        self._fill(self._answer_header, revision)
        encoded: bytes = self._answer.SerializeToString()
        return encoded

    async def header_now(self) -> Any:
        """Return a header with the store's current revision, for an answer that reads no keys."""
        return await self._header_at(self.node.revisions())

    async def local_header(self) -> Any:
        """Return a header with the revision that this node has, without asking the shared log."""
        return await self._header_at(core_of(self.node).local_revisions())

    async def _header_at(self, revisions: Awaitable[tuple[int, int]]) -> Any:
        try:
            return self.header((await revisions)[0])
        except UnsupportedError:
            # A machine without revisions still answers the calls about users, members and alarms.
            return self.header(0)

    async def execute(self, command: Change) -> bytes | None:
        """Execute a command, and return the value of its result.

        Raises:
            RpcError: the machine rejected it.
        """
        try:
            encoded = encode_command(command)
        except ValueError as exc:  # etcd's API allows a number that the commands cannot encode
            raise error(Status.UNKNOWN, str(exc)) from exc
        if self.space.is_limited and adds_data(command):
            self.space.admit(len(encoded))
        return value_of(await self.commands.submit(encoded))

    async def transact(
        self,
        *success: Operation,
        compares: tuple[Any, ...] = (),
        failure: tuple[Operation, ...] = (),
    ) -> TransactionAnswer:
        """Execute a transaction."""
        answer = decode_answer(await self.execute(Transaction(compares, success, failure)))
        assert isinstance(answer, TransactionAnswer)
        return answer

    async def first_created(self, prefix: bytes, before: int = 0) -> RangeAnswer:
        """Find the oldest key under a prefix, by the revision at which each key was created.

        With `before`, find instead the newest of the keys that were created before that revision.
        In the queue for a lock, these are the holder's key and the key just ahead of a waiter.
        """
        return await self.node.range(
            Range(
                prefix,
                end_of_prefix(prefix),
                limit=1,
                sort_order="descend" if before else "ascend",
                sort_target="create",
                max_create_revision=max(0, before - 1),
            )
        )
