"""Makes a node of a configuration: finds state machine and log, and checks them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from dengine_sm._compat.names import old_parameters
from dengine_sm.application import Application, Machine
from dengine_sm.clock import Clock, SystemClock
from dengine_sm.config import NodeConfig
from dengine_sm.contract import CONTRACT_VERSION, StateMachine, Survives
from dengine_sm.errors import ContractViolationError
from dengine_sm.log.contract import CommitLog
from dengine_sm.node.host import MachineSource
from dengine_sm.node.node import Node
from dengine_sm.plugins import Backend, LogBackend, find, structure_options
from dengine_sm.preflight import check_machine


class NodeBuilder:
    """Puts a state machine on a commit log.

        node = NodeBuilder(config).build()

    Args:
        config: `NodeConfig()` is a working default.
        shutdown_event: the node stops when it is set.
    """

    def __init__(
        self, config: NodeConfig | None = None, shutdown_event: asyncio.Event | None = None
    ) -> None:
        self._shutdown_event = shutdown_event
        self._config = config or NodeConfig()
        self._machine: Any = self._config.state_machine.backend
        self._log: str | CommitLog = self._config.log.engine
        self._clock: Clock = SystemClock()

    @old_parameters({"name_or_instance": "machine"})
    def state_machine(
        self, machine: str | type[Machine] | Callable[[Path], StateMachine] | StateMachine
    ) -> NodeBuilder:
        """Use a `Machine` class, a backend by name, or another state machine.

        That is a class or function that takes a directory, or an instance.

        An instance is reset and refilled at every start.
        """
        self._machine = machine
        return self

    @old_parameters({"name_or_instance": "log"})
    def commit_log(self, log: str | CommitLog) -> NodeBuilder:
        """Use a commit log by name, or one that is not open."""
        self._log = log
        return self

    def clock(self, clock: Clock) -> NodeBuilder:
        """Use another clock: `ManualClock` for tests that move the time of an embedded log."""
        self._clock = clock
        return self

    def build(self) -> Node:
        """Find and check both; nothing is opened.

        Raises:
            PluginError: no such backend, or it breaks the contract.
            ConfigError: its options are wrong.
        """
        config = self._config
        log = self._log
        if isinstance(log, str):
            backend = find(LogBackend, log)
            table = config.log.options if log == config.log.engine else {}
            log = backend.factory(config.node.data_dir / "log", structure_options(backend, table))
        return Node(self.source(), log, config, self._clock, shutdown_event=self._shutdown_event)

    def source(self) -> MachineSource:
        """Find and check the state machine alone."""
        machine = self._machine
        if isinstance(machine, str):
            section = self._config.state_machine
            return backend_source(machine, section.options if machine == section.backend else {})
        if hasattr(machine, "apply_chunk") and not isinstance(machine, type):
            name = type(machine).__name__
            return MachineSource(name, lambda _: machine, Survives.NOTHING, is_one_instance=True)
        name = getattr(machine, "__qualname__", repr(machine))
        if isinstance(machine, type) and issubclass(machine, Machine):
            return MachineSource(name, partial(Application, machine), Survives.NOTHING)
        survives = getattr(machine, "survives", Survives.NOTHING)
        check_machine(name, machine, survives)
        return MachineSource(name, machine, survives)


def backend_source(name: str, table: Any = None) -> MachineSource:
    """Return the checked state machine of a backend, with options from a table.

    Raises:
        PluginError, ConfigError: see `NodeBuilder.build`.
    """
    backend = find(Backend, name)
    if backend.contract_version != CONTRACT_VERSION:
        raise ContractViolationError(
            f"backend {name!r} was made for version {backend.contract_version} of the contract, "
            f"this is version {CONTRACT_VERSION}: see its changelog for what changed",
            name=name,
        )
    options = structure_options(backend, table)

    def create(directory: Path) -> StateMachine:
        return backend.create(directory, options)

    # In contract 1, this could depend on the options.
    survives = getattr(backend.factory, "survives_with", lambda _: backend.survives)(options)
    check_machine(name, create, survives)
    return MachineSource(name, create, survives)
