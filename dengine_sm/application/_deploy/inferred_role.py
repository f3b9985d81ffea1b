"""Decides whether the code of one node is the service; `inferred_service.py` has the rules.

The rules are frozen: released programs rely on them, so none is changed or added.

A *claim* is a node's decision on its service rank. The row `SERVICE` is the stored record of the
service, which names the service's code and programs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from dengine_sm._base.log_once import warn_once
from dengine_sm._connect.election import loaded_code
from dengine_sm._connect.election.inferred_service import (
    Process,
    Service,
    ServiceRank,
    warn_of_replacing,
)
from dengine_sm.application._code_warnings import Code, WarningKind, warn
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.schema_agreement import Offer

_JOBS_WAIT = (
    "timers and tasks wait for the service: this process has only queried, and its program is not "
    "the service's, nor is its code the deployed code (%s). If it is the service, call serve()"
)


class LocalProcesses(Protocol):
    """The processes that share a node through `connect`, which decide if it is the service."""

    @property
    def process(self) -> Process:
        """The process that is the primary worker."""
        ...

    def other_processes(self) -> Sequence[Process]:
        """Return the other live processes that could become the primary worker."""
        ...

    def note_claim(self, rank: ServiceRank, service: Service, is_alone: bool) -> None:
        """Receive the node's decision on whether the primary worker is the service.

        The primary worker steps down if another process has a higher service rank.
        """
        ...


class Claim(NamedTuple):
    """A node's decision on whether it is the service, and what to store in the row `SERVICE`."""

    rank: ServiceRank
    service: Service
    has_commanded: bool
    """Whether a process with this code has sent a command."""
    is_known: bool = False
    """Whether the node is the service on direct evidence: its own process has sent a command, or
    the stored record of the service lists its program. Having the same code is not enough.
    """
    is_alone: bool = False
    """Whether no other service is live."""


class Role:
    """Decides whether a running node is the service, and remembers its last committed claim.

    Args:
        node: the name of the node; empty if it is not in a cluster.
        machine: the newest class of this program.
        schema: the digest of that class's schema.
        processes: None for a `Node`, which is always the service.
    """

    def __init__(
        self, node: str, machine: MachineClass, schema: str, processes: LocalProcesses | None
    ) -> None:
        self._node = node
        self._machine = machine
        self._schema = schema
        self._processes = processes
        self._own = None if processes is None else processes.process
        self._decoded: tuple[bytes | None, Service] = None, Service()
        self.claimed = Claim(ServiceRank.READER, Service(), has_commanded=False)
        """The node's last committed decision on whether it is the service."""

    def own(self) -> Process:
        """Return the facts, such as its code, that decide whether this process is the service."""
        if self._own is None:
            machine = self._machine
            code = loaded_code.digests_of(
                machine, self._schema, machine.operations, machine.defined_at
            )
            self._own = Process(code, loaded_code.program_names(machine), has_commanded=True)
        return self._own

    def recorded(self, row: bytes | None) -> Service:
        """Decode the row `SERVICE`, the stored record of the service's code and programs."""
        if row != (decoded := self._decoded)[0]:
            self._decoded = decoded = row, Service.unpack(row)
        return decoded[1]

    def claim(
        self, row: bytes | None, nodes: Mapping[str, Offer], *, is_new: bool, has_jobs: bool
    ) -> Claim:
        """Decide this node's service rank, and how to update the stored record of the service.

        Args:
            row: the stored record, which names the service's code and programs.
            nodes: the other live nodes.
            is_new: whether this node creates the state.
            has_jobs: whether this node has seen timers, tasks or commands of clients.
        """
        service = self.recorded(row)
        if self._processes is None and not (self._node or row):
            # A lone `Node` shares its directory with no other process.
            return Claim(ServiceRank.SERVICE, service, True, True)

        own, others = self._local()
        commanders = [
            process
            for process in (own, *others)
            if process.has_commanded and not loaded_code.differences(own.code, process.code)
        ]
        has_commanded = self.claimed.has_commanded or bool(commanders)
        is_first_command = has_commanded and not self.claimed.has_commanded

        is_alone = not any(offer.runs_jobs for offer in nodes.values()) and all(
            service.rank_of(process) < ServiceRank.SERVICE for process in others
        )
        rank = ServiceRank.SERVICE if has_commanded or is_new else service.rank_of(own)
        takes_over = rank is ServiceRank.SUCCESSOR and is_alone
        if rank < ServiceRank.SERVICE and not takes_over:
            return Claim(rank, service, False, is_alone=is_alone)

        is_superseded = not service.has_code_of(own) and service.node not in nodes
        if is_new or takes_over or is_first_command or is_superseded:
            service = service.run_by(own, self._node)
        for commander in commanders if is_first_command else ():
            service = service.with_program_of(commander)

        has_known_peer = any(offer.is_known for offer in nodes.values()) or any(
            process.has_commanded or (service.lists(process) and service.has_code_of(process))
            for process in others
        )
        if is_new or (has_jobs and not (has_known_peer or own.is_declared)):
            service = service.with_program_of(own)
        is_known = own.has_commanded or service.lists(own)
        return Claim(ServiceRank.SERVICE, service, has_commanded, is_known, is_alone)

    def _local(self) -> tuple[Process, Sequence[Process]]:
        """Return this process, and the other processes that share its node.

        The others are omitted once this process has sent a command, because it is then the service
        whatever they do.
        """
        if self._processes is None:
            return self.own(), ()
        own = self._processes.process
        return own, () if own.has_commanded else self._processes.other_processes()

    def is_changed_by(self, claim: Claim, row: bytes | None) -> bool:
        """Tell whether a new decision on this node's service rank has to be committed.

        A commit is needed if `claim` differs from the last committed decision, or if it would
        change `row`, the stored record of the service.
        """
        return claim[:4] != self.claimed._replace(service=self.recorded(row))[:4]

    def adopt(self, claim: Claim) -> None:
        """Put a decision on this node's service rank into effect, and tell the local processes.

        Call it after the decision is committed, or has turned out to need no commit.
        """
        self.claimed = claim
        if self._processes is not None:
            self._processes.note_claim(claim.rank, claim.service, claim.is_alone)

    def warn_of_jobs(self) -> None:
        """Warn that timers and tasks do not run, if this node only reads and no service is up."""
        if self.claimed.rank is ServiceRank.READER and self.claimed.is_alone:
            warn_once("dengine_sm.application", _JOBS_WAIT, self._edits(self.claimed.service))

    def warn_if_replacing(self, row: bytes | None, claim: Claim) -> None:
        """Warn if a process that is not a declared service replaces a declared service's code.

        A process declares itself the service with `serve()` or `host=True`.
        """
        earlier = self.recorded(row)
        own = self.own()
        is_replaced = claim.service.has_code_of(own) and not earlier.has_code_of(own)
        if self._processes and is_replaced and earlier.is_declared and not own.is_declared:
            warn_of_replacing()

    def check_command(self, row: bytes | None, command: Code) -> None:
        """Warn if this process, which is not the service, runs a command with undeployed code.

        `row` is the stored record of the code that the service has deployed.
        """
        service = self.recorded(row)
        if service.code and not service.has_code_of(self.own()):
            warn(WarningKind.UNDEPLOYED_CODE, self._edits(service), code=command)

    def _edits(self, service: Service) -> str:
        names = sorted(loaded_code.differences(self.own().code, service.code))
        modules = [name for name in names if name not in (loaded_code.CLASS, loaded_code.METHODS)]
        return f"it differs in {', '.join(modules[:3]) or 'the class'}"
