"""What the primary worker needs to run the node of a `Machine`."""

from __future__ import annotations

from functools import partial

import attrs

from dengine_sm._connect.application.call_server import CallServer
from dengine_sm._connect.application.feed import FeedServer, RecentEntries
from dengine_sm._connect.application.local_reads import LocalReader
from dengine_sm._connect.application.preparation import Preparation
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm._connect.primary.machine_part import Sockets
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.application._deploy.head_start import HeadStart
from dengine_sm.config import StateMachineSection
from dengine_sm.node import NodeBuilder
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.plugins._loader.load import ON
from dengine_sm.plugins._loader.source import MachineSource


@attrs.frozen
class MachinePrimaryPart:
    """The part of the primary worker's job that is specific to a `Machine`; see `PrimaryPart`."""

    _machine: type[Machine]
    _worker: WorkerState
    _reader: LocalReader | None
    """The reader that runs the connection's local queries, or None."""

    def builder(self, directory: Directory) -> NodeBuilder:
        """Return a builder for the node of `directory`.

        If the user has given no configuration, the node uses the backend that has stored the data.
        """
        config = directory.config
        if not directory.is_configured:
            storage = stored_by(directory.path).partition(ON)[2]
            config = attrs.evolve(config, state_machine=StateMachineSection(storage=storage))
        return NodeBuilder(config).state_machine(self._machine)

    def sockets(self, directory: Directory) -> Sockets:
        """Return the sockets on which the primary worker serves the other workers.

        One socket takes their calls. If they cannot read the log from files, a second socket, the
        feed, sends them the log entries for their local queries.
        """
        if directory.has_own_log:
            return Sockets({directory.command_socket: CallServer})
        recent = RecentEntries()
        feed = partial(FeedServer, recent=recent)
        return Sockets(
            {directory.command_socket: CallServer, directory.feed_socket: feed}, recent.keep
        )

    def has_plugin(self, source: MachineSource) -> bool:
        """Tell whether the state is stored by an engine plugin, such as `sqlite`."""
        return ON in source.name

    def deploy_check(self) -> Preparation:
        """Return a new check of this process's deploy, which runs before a takeover."""
        return Preparation(self._machine, self._worker, self._reader)

    def head_start(self) -> HeadStart | None:
        """Return a head start for the node, if local queries have already dry-run the deploy."""
        state = self._reader.state if self._reader else None
        return None if state is None else HeadStart.of_queries(state)
