"""What a process does with a store in the check NODES."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from dengine_sm.conformance._hosts.agent import Agent, config_of
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial
from dengine_sm.errors import DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import LogStore, Member, MissingLogError, Place, StoreUnavailableError
from dengine_sm.node import Node, NodeBuilder


def new_node(trial: StoreTrial, directory: Path, store: LogStore) -> Node:
    """Return a key-value node on a store, not started."""
    log = SharedLog(directory / "log", store, timeout_s=trial.timeout_s)
    return NodeBuilder(config_of(directory)).commit_log(log).build()


class StoreAgent(Agent):
    """Uses the log store under test on the kit's behalf, in a process of the check NODES.

    It runs a node on the log `name`. The kit can also have it call the store's methods directly,
    without a node. Those calls use a second log, which `connect` opens.
    """

    unavailable = StoreUnavailableError
    facts = PurgedError, DataLossError, MissingLogError

    def __init__(self, trial: StoreTrial, name: str) -> None:
        self._trial = trial
        self._name = name
        self.hidden = trial.subject.redacted

    def build(self, directory: Path) -> Node:
        return new_node(self._trial, directory, self._trial.subject.create(self._name))

    def _new_client(self, name: str) -> StoreClient:
        return StoreClient(self._trial, self._trial.subject.create(name), name, "store")

    async def connect(self, name: str) -> str:
        """Open the log that later direct calls of the store will use, and return its identity."""
        self._client = await self._new_client(name).open()
        return self._client.identity.text

    async def sign_of_use(self) -> str:
        return await self._client.sign_of_use()

    async def once(self, method: str, *arguments: Any) -> Any:
        self._client.attempts = 1
        try:
            return await self.call(method, *arguments)
        finally:
            self._client.attempts = math.inf

    async def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the store, with retries while the store is unavailable.

        The method "open" takes a log's name and an identity. It opens that log on a new connection,
        closes it again, and returns the identity.
        """
        client = self._client
        match method, arguments:
            case "open", (name, identity):
                other = self._new_client(name)
                other.attempts = client.attempts
                try:
                    await other.open(identity)
                    await other.tail()
                finally:
                    await other.close()
                return other.identity.text
            case "write_blob" | "read_blob" | "publish", _:
                return await getattr(client, method)(*arguments)
            case "append" | "read" | "tail", (*first, place):
                arguments = (*first, Place(*place))
            case "announce", _:
                arguments = (Member(*arguments),)

        result = await client.call(method, *arguments)
        return result if method in ("append", "read", "tail", "read_manifest") else None

    async def carry_on(self) -> None:
        await self.call("announce", "victim", "", 0, 1)
        for method in "members", "describe", "read_manifest":
            await self.call(method)
        await self.call("tail", Place())

    async def records(self, after: list[int]) -> Any:
        """Return all records after a place; None if the first of them was trimmed."""
        try:
            return await self._client.read_to(await self.call("tail", after), Place(*after))
        except PurgedError:
            return None
