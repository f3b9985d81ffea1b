"""The protocol that a machine implements for `connect`, and the settings that it is given."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

import attrs

if TYPE_CHECKING:
    from dengine_sm._connect.calls.dispatcher import Dispatcher, Reader
    from dengine_sm._connect.calls.sender import NewClient
    from dengine_sm._connect.election.fingerprint import Description
    from dengine_sm._connect.election.worker import WorkerState
    from dengine_sm._connect.target import Directory
    from dengine_sm.client import Client


@attrs.frozen
class Settings:
    """The checked arguments of `connect`."""

    directory: Directory | None
    """The directory that the connection uses; None for a connection to servers."""
    service: Directory | None
    """The `Directory` that the connection uses during `serve()`; None if it cannot serve."""
    new_client: Callable[[Directory | None], Client]
    """Returns a `Client` of a directory's primary worker, or of the servers if it is given None."""
    timeout_s: float
    probe_s: float
    """How long a scrape or a health check waits for the node."""
    local_queries: bool | None
    is_readonly: bool
    max_staleness_s: float
    program_context: decimal.Context = attrs.field(factory=decimal.getcontext)
    """The `decimal` context of the code that has called `connect`.

    A node that starts without `serve()` uses it, because any call may open the connection, from any
    thread and within any `localcontext`. It is not copied yet, because the program may still change
    it before the connection opens.
    """


class Connectable(Protocol):
    """The interface through which `connect` uses a state machine of either kind.

    A `Machine` class is wrapped in a `TypedMachine`, and a custom state machine in a
    `CustomMachine`. Two `Connectable` objects are equal if they have the same class and options.
    """

    @property
    def cls(self) -> type[Any]:
        """The machine's class."""

    def describe(self) -> Description:
        """Describe the machine, for the election to compare with those of other processes."""

    def connection(self, settings: Settings, *, is_async: bool) -> object:
        """Return the connection that `connect` or `connect_async` gives to its caller."""

    def reader(
        self, settings: Settings, directory: Directory, worker: WorkerState | None, may_share: bool
    ) -> Reader | None:
        """Return the object that runs queries in this process; None if the node answers them all.

        `may_share` says whether the reader may open the primary worker's database read-only.
        """

    def dispatcher(
        self, settings: Settings, new_client: NewClient, worker: WorkerState | None, local: Any
    ) -> Dispatcher:
        """Start a connection's background thread, and return the dispatcher that passes it calls.

        `worker` is None for a connection to servers. `local` is the result of `reader`, if any.
        """
