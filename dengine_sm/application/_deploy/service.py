"""Which processes are the service. Only they run timers and tasks, deploy, or hold up a deploy.

A process is the service if it has sent a command or has the deployed code. A later start of the
service's program becomes the service, whatever its code, once no other service is live.

The row `SERVICE` has the fields of `Service`. Nodes up to 0.4.0 neither read nor change it.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import attrs

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._deploy.loaded_code import differences

_MOST_PROGRAMS = 32


@attrs.frozen
class Process:
    """A live process that can host a node. The field names are part of its membership file."""

    code: dict[str, str]
    """See `loaded_code.digests_of`."""
    programs: Sequence[str]
    """See `loaded_code.program_names`."""
    is_declared: bool = False
    """Whether it says `host=True`."""
    has_commanded: bool = False


class Standing(IntEnum):
    """What a process is to the data."""

    READER = 0
    SUCCESSOR = 1
    """A start of the service's program with other code; it holds up deploys, but runs no jobs."""
    SERVICE = 2


class Admits(IntEnum):
    """Which programs count as the service's. The value in the row only grows."""

    ANY = 0
    """None has shown itself as the service yet, as in the data of 0.4.0."""
    OBSERVED = 1
    """Those that have sent a command, or have had jobs to run while no such program was live."""
    COMMANDING = 2
    """Only those that have sent a command, because the service says `host=True`."""


@attrs.frozen
class Service:
    """What the data records of its service."""

    code: dict[str, str] = attrs.field(factory=dict)
    """The deployed code; empty if none is recorded."""
    node: str = ""
    """The node that has recorded the code. Once it has gone, another service records its own."""
    programs: list[str] = attrs.field(factory=list)
    admits: int = Admits.ANY

    @classmethod
    def unpack(cls, row: bytes | None) -> Service:
        """Decode the row."""
        return cls(*decode_prefix(row)[:4]) if row else cls()

    def pack(self) -> bytes:
        """Encode the row."""
        return encode([self.code, self.node, self.programs, int(self.admits)])

    def has_code_of(self, process: Process) -> bool:
        """Tell whether a process has the deployed code."""
        return bool(self.code) and not differences(process.code, self.code)

    def standing_of(self, process: Process) -> Standing:
        """Return what a process is by this record."""
        if process.has_commanded or self.has_code_of(process):
            return Standing.SERVICE
        is_known = self.admits == Admits.ANY or any(map(self.programs.count, process.programs))
        return Standing.SUCCESSOR if is_known else Standing.READER

    def run_by(self, process: Process, node: str) -> Service:
        """Record the code of a process as the deployed code."""
        if not self.has_code_of(process):
            return attrs.evolve(self, code=process.code, node=node)
        return attrs.evolve(self, code=self.code | process.code, node=node)

    def with_program_of(self, process: Process) -> Service:
        """Record the program of a process that is the service."""
        if process.is_declared:  # each start says so again, and a process that does not is another
            return attrs.evolve(self, admits=Admits.COMMANDING)
        if not process.programs or (self.admits == Admits.COMMANDING and not process.has_commanded):
            return self
        new = [one for one in process.programs if one not in self.programs]
        admits = max(self.admits, Admits.OBSERVED if process.has_commanded else Admits.ANY)
        return attrs.evolve(self, programs=(self.programs + new)[-_MOST_PROGRAMS:], admits=admits)
