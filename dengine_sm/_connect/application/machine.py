"""Adapts a `Machine` class to `connect`, which also handles custom state machines."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from dengine_sm._connect.application.connection import AsyncConnection, Connection
from dengine_sm._connect.election.fingerprint import Description
from dengine_sm._connect.machine_for_connect import Settings
from dengine_sm._connect.opener import Opener
from dengine_sm._connect.shared_log_opener import SharedLogOpener
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.application._model import periodic
from dengine_sm.application._model.schema_agreement import offer_of
from dengine_sm.application._model.schema_change import declarations_of
from dengine_sm.application._model.tasks import CURRENT

# The methods import these modules only when a connection opens, so that importing a program that
# calls `connect` stays fast.
if TYPE_CHECKING:
    from dengine_sm._connect.application.local_reads import LocalReader
    from dengine_sm._connect.calls.dispatcher import Dispatcher
    from dengine_sm._connect.calls.sender import NewClient
    from dengine_sm._connect.election.worker import WorkerState


@attrs.frozen
class TypedMachine:
    """Creates the parts of a connection that are specific to a `Machine` class.

    It implements `Connectable`, the interface through which `connect` uses any kind of machine.
    """

    cls: type[Machine]

    def describe(self) -> Description:
        """Describe the class, so that the election can compare it with those of other processes."""
        cls = self.cls
        return Description(
            cls=cls,
            data_name=cls.data_name,
            version=cls.version,
            schema=offer_of(cls)[cls.version].hex(),
            defined_at=cls.defined_at,
            deploys_at_start=False,
            methods=cls.operations,
            schedules=periodic.declared_by(cls),
            indexes=declarations_of(cls),
            query_advice="; to run them here, connect with local_queries=True or readonly=True",
        )

    def connection(self, settings: Settings, *, is_async: bool) -> object:
        """Return a connection whose calls are typed."""
        connection_class = AsyncConnection if is_async else Connection
        if (directory := settings.directory) is None or directory.has_own_log:
            opener = Opener(self, settings)
        else:
            opener = SharedLogOpener(self, settings, directory, CURRENT)
        return connection_class(self.cls, opener, settings.timeout_s)

    def reader(
        self, settings: Settings, directory: Directory, worker: WorkerState | None, may_share: bool
    ) -> LocalReader | None:
        """Return the reader for local queries; None if the node answers all queries."""
        from dengine_sm._connect.application.local_reads import LocalReader

        if settings.local_queries is False:
            return None
        return LocalReader(
            self.cls,
            directory,
            worker,
            is_forced=settings.is_readonly or bool(settings.local_queries),
            may_share=may_share,
            timeout_s=settings.timeout_s,
            max_staleness_s=settings.max_staleness_s,
        )

    def dispatcher(
        self,
        settings: Settings,
        new_client: NewClient,
        worker: WorkerState | None,
        local: LocalReader | None,
    ) -> Dispatcher:
        """Create the dispatcher, which takes calls to the node, and start its background thread."""
        from dengine_sm._connect.application.dispatcher import MachineDispatcher
        from dengine_sm._connect.application.primary_part import MachinePrimaryPart
        from dengine_sm._connect.application.router import MachineRouter
        from dengine_sm._connect.application.sender import MachineSender
        from dengine_sm._connect.election.loop import ElectionLoop

        election = None
        if worker is not None:
            part = MachinePrimaryPart(self.cls, worker, local)
            election = ElectionLoop(worker, part)
        sender = MachineSender(new_client, settings.timeout_s, election)
        return MachineDispatcher(MachineRouter(sender), local)
