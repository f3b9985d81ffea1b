"""Decides which processes count as the service, although they have not called `serve()`.

Released programs rely on these rules, so no rule may be changed or added. Only the service runs
timers and tasks, deploys, or holds up a deploy. A process that serves, or has `host=True`, is a
*declared* service, and counts as having sent a command. These rules never make a client the
service.

Two processes have the same code if their classes agree, and so do the modules that both had loaded
when they connected. A *program* is known by the names of its script and of its machine's class,
such as `gunicorn:Shop`. When the service is first declared, the recorded programs are forgotten.

A process is the service if it has sent a command or has the deployed code. A later start of the
service's program becomes the service, whatever its code, once no other service is live. A program
belongs to the service if it has created the data, has sent a command, or has been the only program
to run the timers and tasks.

A `Machine`'s state stores the fields of `Service` in the row `SERVICE`. Nodes up to 0.4.0 neither
read nor change that row.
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
    """Warn that this process, without `serve()`, replaces the code of a declared service."""
    warn_once(
        "dengine_sm.connect",
        "this process has other code than the service, and replaces the service's code with its "
        "own. If it is a new release, call serve() in it. To keep scripts from deploying, give the "
        "class needs_serve=True, so that only a process that calls serve() can",
    )


@attrs.frozen
class Process:
    """The facts that decide whether a live process, which may run the node, is the service.

    The first three fields are part of the format of the process's membership file.
    """

    code: dict[str, str]
    """The digests of the process's loaded modules, as `loaded_code.digests_of` returns them."""
    programs: Sequence[str]
    """The names of the process's program, as `loaded_code.program_names` returns them."""
    is_declared: bool = False
    """Whether the process has called `serve()`, or has `host=True`."""
    has_commanded: bool = False
    has_served: bool = False
    """Whether this process has at some time been the service with no other service process live.

    The flag is kept only in this process's memory, so it is always False for other processes.
    """


class ServiceRank(IntEnum):
    """How close a process is to being the service.

    The process with the highest service rank should be the primary worker.
    """

    READER = 0
    SUCCESSOR = 1
    """The process runs what may be the service's script, but its code is not deployed.

    It may be the service's next release, so a deploy of other code has to take it into account. It
    runs no timers or tasks.
    """
    SERVICE = 2


@attrs.frozen
class Service:
    """The stored record of which code is deployed, and which programs belong to the service.

    It is the row `SERVICE` of a `Machine`'s state. With it, a process that has not called `serve()`
    finds out whether it counts as the service. A program is known by the name of its script.
    """

    code: dict[str, str] = attrs.field(factory=dict)
    """The digests of the deployed code's modules; empty if no code is recorded."""
    node: str = ""
    """The name of the node that has stored its code in this record as the deployed code.

    Once that node has stopped, another node of the service may store its own code instead.
    """
    programs: list[str] = attrs.field(factory=list)
    is_declared: bool = False
    """Whether a process has declared itself the service, by `serve()` or by `host=True`.

    After that, the program of an undeclared process is added to `programs` only if that process
    sends a command.
    """

    @classmethod
    def unpack(cls, row: bytes | None) -> Service:
        """Decode the row `SERVICE`; a missing row gives an empty record."""
        return cls(*decode_prefix(row)[:4]) if row else cls()

    def pack(self) -> bytes:
        """Encode this record as the row `SERVICE`."""
        return encode([self.code, self.node, self.programs, self.is_declared])

    def has_code_of(self, process: Process) -> bool:
        """Tell whether a process has the deployed code."""
        return bool(self.code) and not differences(process.code, self.code)

    def rank_of(self, process: Process) -> ServiceRank:
        """Return the service rank that this record gives to a process."""
        if process.has_commanded or self.has_code_of(process):
            return ServiceRank.SERVICE
        # If no program is recorded, as in the data of 0.4.0, any process may be the service.
        has_served = process.has_served and bool(process.programs)
        may_follow = not self.is_declared and (has_served or not self.programs)
        return ServiceRank.SUCCESSOR if may_follow or self.lists(process) else ServiceRank.READER

    def lists(self, process: Process) -> bool:
        """Tell whether the program of a process is recorded as a program of the service."""
        return any(program in self.programs for program in process.programs)

    def run_by(self, process: Process, node: str) -> Service:
        """Return a copy of this record, with the code of a process as the deployed code.

        If the process has the recorded code already, its further modules are added to that code.
        """
        if not self.has_code_of(process):
            return attrs.evolve(self, code=process.code, node=node)
        return attrs.evolve(self, code=self.code | process.code, node=node)

    def with_program_of(self, process: Process) -> Service:
        """Return a copy of this record, updated for a process that counts as the service.

        Usually, the process's program is added to `programs`. If the process has called `serve()`
        or has `host=True`, `is_declared` is set instead.
        """
        # A declared service declares itself at each start, so its program is not listed. An
        # undeclared process of the same program must not count as the service.
        if process.is_declared:
            programs = [] if self.lists(process) else self.programs
            return attrs.evolve(self, programs=programs, is_declared=True)
        if self.is_declared and not process.has_commanded:
            return self
        new_programs = [program for program in process.programs if program not in self.programs]
        return attrs.evolve(self, programs=(self.programs + new_programs)[-_MOST_PROGRAMS:])
