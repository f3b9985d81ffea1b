"""Tells the deployer of a node about the processes that share it, and the election its events."""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

import attrs

from dengine_sm._connect.election.inferred_service import Process, Standing
from dengine_sm._connect.election.rules import Action, Failed, Happened
from dengine_sm._connect.election.worker import Hosting

if TYPE_CHECKING:
    from dengine_sm.application._deploy.inferred_role import Claim

_OUTRANKED_MS = 10_000
"""A reader leaves the node to the service only this often, because that may be unable to start."""

logger = logging.getLogger("dengine_sm.connect")


class LiveProcesses:
    """The `Processes` of the nodes that one connection hosts."""

    def __init__(self, hosting: Hosting) -> None:
        self._hosting, self._membership = hosting, hosting.membership
        self._process = self._membership.process
        self.other_processes = self._membership.other_processes
        self.kept_schedules = self._membership.kept_schedules
        self.declarations = self._membership.declarations
        self.keeps_node_until_ms = -math.inf
        self.is_serving, self.is_closing = hosting.directory.is_served, False

    @property
    def process(self) -> Process:
        """What decides whether this process is the service."""
        return attrs.evolve(self._process, has_commanded=self._membership.has_commanded)

    def deploys_on(self, event: str) -> bool:
        """Apply an event of the deployer, and tell whether it should deploy now."""
        deploys = self._hosting.report(Happened(event)) is Action.DEPLOY
        if deploys and event == Happened.DEPLOY_POSSIBLE and self._hosting.node:
            self._hosting.offer_retention(is_deploying=True)
        return deploys

    def note_claim(self, claim: Claim) -> None:
        """Leave the node to a process that is the service, or that can become it."""
        hosting, standing, service = self._hosting, claim.standing, claim.service
        self._membership.service = service
        if standing is Standing.SERVICE and claim.is_alone:
            self._process = attrs.evolve(self._process, has_served=True)
        if standing is Standing.SERVICE or hosting.clock.boot_ms() < self.keeps_node_until_ms:
            return
        if any(service.standing_of(one) > standing for one in self.other_processes()):
            logger.info("%s: the service takes over", hosting.directory.path)
            self.keeps_node_until_ms = hosting.clock.boot_ms() + _OUTRANKED_MS
            hosting.report(Happened.OUTRANKED)

    def give_up(self, error: Exception) -> None:
        """Stop hosting, as if the start had failed."""
        self._hosting.report(Failed(error))
        self._hosting.leave.set()
