"""A stand-in for a `Machine` class whose code is not available, on an operator's temporary node.

A node runs no user code when it applies effects, takes a snapshot, purges, or retries or cancels
tasks. So a class without fields or methods is enough for that work.

The node must be a temporary node or run on a copy of the data, so that it does not deploy the
stand-in. The stand-in converts no values to a new version, and lets no idempotency key expire,
because only the real class has the converters and the retention of the keys.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from pathlib import Path
from types import new_class
from typing import Any

from dengine_sm.application._containers.layout import CONVERTING, SCHEMA
from dengine_sm.application._machine import Machine
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.scope import first_rows
from dengine_sm.application._node_side.state_machine import Application
from dengine_sm.application._runtime.effects import Applying, switch_entry
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError
from dengine_sm.plugins import Backend
from dengine_sm.storage._rows import Rows
from dengine_sm.storage._snapshot_file import has_rows
from dengine_sm.storage.engine import Engine

_ADVICE = "needs the application's code; add --machine MODULE:CLASS"
_OLD_DATA = f"the data is in the format of release 6286cdb, which {_ADVICE}"


def stand_in(data_name: str) -> Any:
    """Return an empty `Machine` class with which a node can open any data named `data_name`."""

    def backends(cls: Any) -> list[Backend]:
        create = partial(_Application, cls)
        return [Backend(data_name, create, on_engine=create)]

    settings = {"data_name": data_name, "key_retention": timedelta.max}
    machine_class: Any = new_class(
        data_name, (Machine,), settings, lambda body: body.update(__module__="")
    )
    machine_class.dengine_sm_backends = classmethod(backends)
    return machine_class


class _Application(Application):
    def __init__(
        self, machine: Any, directory: Path, engine: Engine | None = None, options: object = None
    ) -> None:
        super().__init__(machine, directory, engine, options)
        self.state = _State(self, machine, self._storage, self.state.limits)

    def _apply_calls(self, block: EntryBlock, applying: Applying) -> int:
        first = next(filter(None, block.payloads), switch_entry(0))
        if first != switch_entry(0) or self.state.rows.get(SCHEMA) is not None:
            raise ConfigError(_OLD_DATA)
        return super()._apply_calls(block, applying)

    def _install(self, metadata: SnapshotMetadata, directory: Path) -> None:
        if not has_rows(directory):
            raise ConfigError(_OLD_DATA)
        super()._install(metadata, directory)


class _State(ApplicationState):
    def bind(self, rows: Rows) -> Binding:
        return Binding(self.newest, first_rows(self.newest))

    def new_evaluation(self) -> Evaluation:
        return _Evaluation(self.newest, self.bind, self.watchdog)


class _Evaluation(Evaluation):
    def follow_schema(self) -> None:
        super().follow_schema()
        self.conversion_error = f"that {_ADVICE}" if self.rows.get(CONVERTING) else ""
