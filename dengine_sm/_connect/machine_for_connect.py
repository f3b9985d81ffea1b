"""What `connect` asks of the machine that it was given."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

import attrs

if TYPE_CHECKING:
    from dengine_sm._connect.calls.dispatcher import Dispatcher, Reader
    from dengine_sm._connect.election.fingerprint import Description
    from dengine_sm._connect.election.worker import WorkerState
    from dengine_sm._connect.target import Directory
    from dengine_sm.client import Client


@attrs.frozen
class Settings:
    """The checked arguments of `connect`."""

    directory: Directory | None
    """None for servers."""
    service: Directory | None
    """Takes the place of `directory` during `serve()`; None if this connection cannot serve."""
    new_client: Callable[[Directory | None], Client]
    """Returns a client of a directory's host, or of the servers."""
    timeout_s: float
    probe_s: float
    """How long a scrape or a health check waits for the node."""
    local_queries: bool | None
    is_readonly: bool
    max_staleness_s: float
    program_context: decimal.Context = attrs.field(factory=decimal.getcontext)
    """The `decimal` context of the code that has called `connect`, which may still change it."""

    def service_context(self, directory: Directory) -> decimal.Context:
        """Return a copy of the `decimal` context for the service that the caller opens now.

        Without `serve()`, any call may open it, from any thread and within any `localcontext`.
        """
        return (decimal.getcontext() if directory.is_served else self.program_context).copy()


class Connectable(Protocol):
    """A machine for `connect`: what `__hosted__` of its class returns, or a `CustomMachine`.

    Two of them are equal if they have the same class and options.
    """

    @property
    def needs_serve(self) -> bool:
        """Whether its connections are clients until they call `serve()`."""

    def describe(self) -> Description:
        """Return what the election compares with other processes."""

    def connection(self, settings: Settings, *, is_async: bool) -> object:
        """Return what `connect` or `connect_async` returns."""

    def reader(
        self, settings: Settings, directory: Directory, worker: WorkerState | None, may_share: bool
    ) -> Reader | None:
        """Return what runs queries in the caller's thread; None if the node answers them all."""

    def dispatcher(
        self, settings: Settings, client: Client, worker: WorkerState | None, local: Any
    ) -> Dispatcher:
        """Start the background thread of a connection; `worker` is None for servers."""
