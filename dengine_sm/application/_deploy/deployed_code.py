"""Records which code the service has deployed, and compares a client's code with it.

On a shared log, a client runs its commands with its own code, so that has to be the deployed code.
The record is the row `SERVICE`:

    [digests of the modules, name of the node]

A row that 0.15.0 or earlier has stored may have two more items, which are ignored.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import NamedTuple

from dengine_sm._adapters import loaded_code
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.module_digests import modules_of
from dengine_sm.application._model.definition import MachineClass

_MOST_NAMED_MODULES = 3


class _Record(NamedTuple):
    """The content of the row `SERVICE`."""

    modules: dict[str, str]
    """The digests of the deployed code's modules; empty if no code is recorded."""
    node: str
    """The name of the node that has recorded its code."""


class DeployedCode:
    """Compares this process's code with the row `SERVICE`, and works out that row's new content.

    Args:
        node: the name of the node; empty if it is not in a cluster.
        machine: the newest class of this program.
        schema: the digest of that class's schema.
        modules: the digests of the code that `connect` has read; None without `connect`.
    """

    def __init__(
        self, node: str, machine: MachineClass, schema: str, modules: dict[str, str] | None
    ) -> None:
        self._node = node
        self._machine = machine
        self._schema = schema
        self._connected_modules = modules
        self._decoded: tuple[bytes | None, _Record] = None, _Record({}, "")

    @cached_property
    def _modules(self) -> dict[str, str]:
        if self._connected_modules is not None:
            return self._connected_modules
        machine = self._machine
        return loaded_code.digests_of(
            machine, modules_of(machine), self._schema, machine.operations, machine.defined_at
        )

    def _record_in(self, row: bytes | None) -> _Record:
        if row != (decoded := self._decoded)[0]:
            record = _Record(*decode_prefix(row)[:2]) if row else _Record({}, "")
            self._decoded = decoded = row, record
        return decoded[1]

    def _is_own(self, record: _Record) -> bool:
        return bool(record.modules) and not loaded_code.differences(self._modules, record.modules)

    def with_own_code(self, row: bytes | None) -> bytes | None:
        """Return the row `SERVICE` with this process's code as the deployed code.

        If the row has that code already, this process's further modules are added to it.
        """
        if self._connected_modules is None and not (self._node or row):
            return None  # a lone `Node` shares its directory with no other process

        record = self._record_in(row)
        modules = record.modules | self._modules if self._is_own(record) else self._modules
        if _Record(modules, self._node) == record:
            return row
        return encode([modules, self._node])

    def is_abandoned(self, row: bytes | None, live_nodes: Collection[str]) -> bool:
        """Tell whether the recorded code is not this process's, and its node has stopped."""
        record = self._record_in(row)
        return record.node not in live_nodes and not self._is_own(record)

    def why_refused(self, row: bytes | None, command: str) -> str:
        """Return why a client must not run a command with its code; empty if it may."""
        record = self._record_in(row)
        if not record.modules or self._is_own(record):
            return ""

        edits = loaded_code.differences(self._modules, record.modules)
        modules = sorted({*edits} - {loaded_code.CLASS, loaded_code.METHODS})
        edited = ", ".join(modules[:_MOST_NAMED_MODULES]) or "the class"
        return (
            f"{command} runs in a process that is not the service, and whose code is not the "
            f"deployed code: it differs in {edited}. Run the script from the deployed code; other "
            "code is deployed by the service, when it calls serve()"
        )
