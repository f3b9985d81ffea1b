"""Links the election to the part of a `Machine`'s node that decides when to deploy."""

from __future__ import annotations

import logging
import math

import attrs

from dengine_sm._connect.election.inferred_service import Process, Service, ServiceRank
from dengine_sm._connect.election.rules import Action, Failed, Happened
from dengine_sm._connect.election.worker import WorkerState

_OUTRANKED_MS = 10_000
"""A primary worker that is not the service steps down for the service at most this often.

The service may be unable to start, and each attempt interrupts all calls.
"""

logger = logging.getLogger("dengine_sm.connect")


class LiveProcesses:
    """The link between this process's node and the election of the primary worker.

    Through it, the node learns which other processes are live, and asks the election whether to
    deploy. It implements `Processes` for each node that one connection runs.
    """

    def __init__(self, worker: WorkerState) -> None:
        self._worker = worker
        self._membership = worker.membership
        self._process = self._membership.process
        self.other_processes = self._membership.other_processes
        self.kept_schedules = self._membership.kept_schedules
        self.declarations = self._membership.declarations
        self.keeps_node_until_ms = -math.inf
        self.is_serving = worker.directory.is_served
        self.is_closing = False
        self.follows_same_code = False
        """Whether the last primary worker was this process, or a process with the same code."""

    @property
    def process(self) -> Process:
        """The facts that decide whether this process is the service."""
        return attrs.evolve(self._process, has_commanded=self._membership.has_commanded)

    def deploys_on(self, event: str) -> bool:
        """Report an event of the node to the election, and tell whether to deploy now.

        `event` is the value of a member of `Happened`, such as "timer_due".
        """
        deploys = self._worker.report(Happened(event)) is Action.DEPLOY
        if deploys and event == Happened.DEPLOY_POSSIBLE and self._worker.node:
            self._worker.offer_retention(is_deploying=True)
        return deploys

    def note_claim(self, rank: ServiceRank, service: Service, is_alone: bool) -> None:
        """Record this process's service rank, which its node has worked out.

        If another live process has a higher rank, this process steps down. It does not do so again
        within `_OUTRANKED_MS`, unless it has met another primary worker meanwhile.

        `service` is the stored record of the service's code and programs. `is_alone` says that no
        other live process is the service.
        """
        worker = self._worker
        self._membership.service = service
        if rank is ServiceRank.SERVICE and is_alone:
            self._process = attrs.evolve(self._process, has_served=True)

        if rank is ServiceRank.SERVICE or worker.clock.boot_ms() < self.keeps_node_until_ms:
            return
        if any(service.rank_of(process) > rank for process in self.other_processes()):
            logger.info("%s: the service takes over", worker.directory.path)
            self.keeps_node_until_ms = worker.clock.boot_ms() + _OUTRANKED_MS
            worker.report(Happened.OUTRANKED)

    def give_up(self, error: Exception) -> None:
        """Stop this process's node with an error, as if its start had failed."""
        self._worker.report(Failed(error))
        self._worker.leave.set()
