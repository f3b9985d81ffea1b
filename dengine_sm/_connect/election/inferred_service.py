"""Frozen: which processes count as the service, although they have not called `serve()`.

Released programs rely on these rules, so they stay as they are, and get no new one. Only the
service runs timers and tasks, deploys, or holds up a deploy. A process that serves, or has
`host=True`, counts as having sent a command. These rules never make a client the service.

Two processes have the same code if their classes agree, and so do the modules that both had loaded
when they connected. When the service is first declared, the recorded programs are forgotten.

A process is the service if it has sent a command or has the deployed code. A later start of the
service's program becomes the service, whatever its code, once no other service is live. A program
is the service's if it has begun the data, has sent a command, or has had the jobs to itself.

The row `SERVICE` has the fields of `Service`. Nodes up to 0.4.0 neither read nor change it.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import attrs

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.log_once import warn_once
from dengine_sm._connect.election.loaded_code import differences

_MOST_PROGRAMS = 32


def warn_of_replacing() -> None:
    """Log that this process, which is not declared, takes the place of a service that is."""
    warn_once(
        "dengine_sm.connect",
        "this process has other code than the service, and replaces the service's code with its "
        "own. If it is a new release, call serve() in it. To keep scripts from deploying, give the "
        "class needs_serve=True, so that only a process that calls serve() can",
    )


@attrs.frozen
class Process:
    """A live process that can host a node. The field names are part of its membership file."""

    code: dict[str, str]
    """See `loaded_code.digests_of`."""
    programs: Sequence[str]
    """See `loaded_code.program_names`."""
    is_declared: bool = False
    """Whether it has called `serve()`, or has `host=True`."""
    has_commanded: bool = False
    has_served: bool = False
    """Whether it has been the only service; only the process itself knows that."""


class ServiceRank(IntEnum):
    """How close a process is to being the service; the highest one should host the node."""

    READER = 0
    SUCCESSOR = 1
    """A start of the service's program with other code; it holds up deploys, but runs no jobs."""
    SERVICE = 2


@attrs.frozen
class Service:
    """What the data records of its service."""

    code: dict[str, str] = attrs.field(factory=dict)
    """The deployed code; empty if none is recorded."""
    node: str = ""
    """The node that has recorded the code. Once it has gone, another service records its own."""
    programs: list[str] = attrs.field(factory=list)
    is_declared: bool = False
    """Whether the service is declared, so that only a command adds a program."""

    @classmethod
    def unpack(cls, row: bytes | None) -> Service:
        """Decode the row."""
        return cls(*decode_prefix(row)[:4]) if row else cls()

    def pack(self) -> bytes:
        """Encode the row."""
        return encode([self.code, self.node, self.programs, self.is_declared])

    def has_code_of(self, process: Process) -> bool:
        """Tell whether a process has the deployed code."""
        return bool(self.code) and not differences(process.code, self.code)

    def rank_of(self, process: Process) -> ServiceRank:
        """Return what a process is by this record."""
        if process.has_commanded or self.has_code_of(process):
            return ServiceRank.SERVICE
        # Without a program, as in the data of 0.4.0, any process may be the service.
        has_served = process.has_served and bool(process.programs)
        may_follow = not self.is_declared and (has_served or not self.programs)
        return ServiceRank.SUCCESSOR if may_follow or self.lists(process) else ServiceRank.READER

    def lists(self, process: Process) -> bool:
        """Tell whether the program of a process is recorded."""
        return any(one in self.programs for one in process.programs)

    def run_by(self, process: Process, node: str) -> Service:
        """Record the code of a process as the deployed code."""
        if not self.has_code_of(process):
            return attrs.evolve(self, code=process.code, node=node)
        return attrs.evolve(self, code=self.code | process.code, node=node)

    def with_program_of(self, process: Process) -> Service:
        """Record the program of a process that is the service."""
        if process.is_declared:  # each start says so again, and a process that does not is another
            programs = [] if self.lists(process) else self.programs
            return attrs.evolve(self, programs=programs, is_declared=True)
        if self.is_declared and not process.has_commanded:
            return self
        new = [one for one in process.programs if one not in self.programs]
        return attrs.evolve(self, programs=(self.programs + new)[-_MOST_PROGRAMS:])
