"""Makes a node of a configuration: finds state machine and log, and checks them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.clock import Clock, SystemClock
from dengine_sm._base.deprecation import old_parameters
from dengine_sm._base.places import raised_at
from dengine_sm._base.signatures import attribute
from dengine_sm._loader.capabilities import engine_of
from dengine_sm._loader.source import MachineSource, format_of
from dengine_sm._loader.structure import check_instance, check_log
from dengine_sm._loader.trial_run import check_machine
from dengine_sm._urls import with_url
from dengine_sm.application import Machine, Part
from dengine_sm.config import NodeConfig, StateMachineSection
from dengine_sm.contract import (
    CONTRACT_VERSION,
    OLDEST_CONTRACT_VERSION,
    StateMachine,
    Survives,
    destroy_method,
)
from dengine_sm.errors import ConfigError, ContractViolationError, DEngineError
from dengine_sm.log.contract import CommitLog
from dengine_sm.node._node import Node
from dengine_sm.plugins import Backend, LogBackend, find, installed_spelling, structure_options

ON = " on "
"""Joins the names of a `Machine` and its storage, in the status and in the data directory."""
_DEFAULT_STORAGE = ("file", "memory", "machine")

logger = logging.getLogger("dengine_sm.node")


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
        self._config = with_installed_names(with_url(config or NodeConfig()))
        self._machine: Any = self._config.state_machine.backend
        self._log: str | CommitLog = self._config.log.engine
        self._clock: Clock = SystemClock()

    @old_parameters({"name_or_instance": "machine"})
    def state_machine(
        self, machine: str | type[Machine] | Callable[[Path], StateMachine] | StateMachine
    ) -> NodeBuilder:
        """Use a `Machine` class, a backend by name, or another state machine.

        A `Machine` is stored by the configured backend. Another state machine is a class or
        function that takes a directory, or an instance.

        An instance is reset and refilled at every start.
        """
        self._machine = (
            installed_spelling(Backend, machine) if isinstance(machine, str) else machine
        )
        return self

    @old_parameters({"name_or_instance": "log"})
    def commit_log(self, log: str | CommitLog) -> NodeBuilder:
        """Use a commit log by name, or one that is not open."""
        self._log = installed_spelling(LogBackend, log) if isinstance(log, str) else log
        return self

    def clock(self, clock: Clock) -> NodeBuilder:
        """Use another clock: `ManualClock` for tests that move the time of an embedded log."""
        self._clock = clock
        return self

    def build(self) -> Node:
        """Find and check both; nothing is opened.

        Raises:
            PluginError: no such backend or log, or one of them breaks the contract.
            ConfigError: its options are wrong.
        """
        log = checked_log(self._log, self._config)
        return Node(
            self.source(), log, self._config, self._clock, shutdown_event=self._shutdown_event
        )

    def source(self) -> MachineSource:
        """Find and check the state machine alone."""
        machine, section = self._machine, self._config.state_machine
        if isinstance(machine, type) and issubclass(machine, Machine):
            return self._on_storage(machine.data_name, machine.dengine_sm_backends()[0])
        if isinstance(machine, type) and issubclass(machine, Part):
            raise ConfigError(f"{machine.__name__} is a Part: expected Machine among its bases")
        if isinstance(machine, str):
            backend = find(Backend, machine)
            if backend.on_engine is not None:
                return self._on_storage(machine, backend)
            if section.storage:
                raise ConfigError(
                    f"state_machine.storage: the backend {machine!r} is no Machine, and has a "
                    "storage of its own; remove this setting"
                )
            return backend_source(machine, section.options if machine == section.backend else {})
        is_instance = not isinstance(machine, type) and (
            hasattr(machine, "apply_chunk") or not callable(machine)
        )
        name = (
            type(machine).__name__
            if is_instance
            else getattr(machine, "__qualname__", repr(machine))
        )
        if section != StateMachineSection():
            logger.warning("[state_machine] has no effect: the program has chosen %s", name)
        if is_instance:
            check_instance(name, machine)
            return MachineSource(name, lambda _: machine, Survives.NOTHING, is_one_instance=True)
        declared = attribute(machine, "survives")
        survives = next((one for one in Survives if declared in (one, one.value)), Survives.NOTHING)
        return _checked(MachineSource(name, machine, survives))

    def _on_storage(self, name: str, application: Backend) -> MachineSource:
        """Put a machine on the engine of the configured backend."""
        section, on_engine = self._config.state_machine, application.on_engine
        assert on_engine is not None
        named = section.backend
        if named in _DEFAULT_STORAGE:
            named = ""
        elif (other := find(Backend, named)).on_engine is not None:  # such as its own entry point
            if len({format_of(one.factory(Path())) for one in (application, other)}) > 1:
                logger.warning("backend %r has no effect: the program has chosen %s", named, name)
            named = ""
        if named and section.storage not in ("", named):
            raise ConfigError(
                f"state_machine: backend is {named!r} and storage is {section.storage!r}; expected "
                f"one storage for {name}"
            )
        storage = section.storage or named or "file"
        backend, options, survives = _configured(storage, section.options)
        if getattr(options, "history_bytes", None) is not None:
            logger.warning("state_machine.options.history_bytes has no effect on a Machine")

        def create(directory: Path) -> StateMachine:
            engine = engine_of(backend.create(directory, options))
            if engine is None or backend.on_engine is not None:
                raise ConfigError(
                    f"the backend {storage!r} has no storage engine that could hold {name}; "
                    "'dengine-sm backends' lists others"
                )
            return on_engine(directory, engine, options)

        if storage in _DEFAULT_STORAGE:
            return MachineSource(application.name, create, survives)
        source = MachineSource(f"{name}{ON}{storage}", create, survives)
        source.formats()  # raises what is wrong with the choice, before the plugin is blamed
        return _checked(source)


def with_installed_names(config: NodeConfig) -> NodeConfig:
    """Spell the names of plugins as they are installed: a data directory records them."""
    section, log = config.state_machine, config.log
    backend = installed_spelling(Backend, section.backend)
    storage = section.storage and installed_spelling(Backend, section.storage)
    engine = installed_spelling(LogBackend, log.engine)
    if (backend, storage, engine) == (section.backend, section.storage, log.engine):
        return config
    return attrs.evolve(
        config,
        state_machine=attrs.evolve(section, backend=backend, storage=storage),
        log=attrs.evolve(log, engine=engine),
    )


def backend_source(name: str, table: Any = None) -> MachineSource:
    """Return the checked state machine of a backend, with options from a table.

    Raises:
        PluginError, ConfigError: see `NodeBuilder.build`.
    """
    backend, options, survives = _configured(name, table)

    return _checked(MachineSource(name, lambda path: backend.create(path, options), survives))


def _checked(source: MachineSource) -> MachineSource:
    shares_state, empty_len = check_machine(source.name, source.create, source.survives)
    destroys = destroy_method(source.sample()) is not None
    return attrs.evolve(source, destroys=destroys, shares_state=shares_state, empty_len=empty_len)


def _configured(name: str, table: Any) -> tuple[Backend, Any, Survives]:
    """Return a backend, its options, and what its state survives with these."""
    backend = find(Backend, name)
    if backend.contract_version not in range(OLDEST_CONTRACT_VERSION, CONTRACT_VERSION + 1):
        raise ContractViolationError(
            f"backend {name!r} was made for version {backend.contract_version} of the contract, "
            f"this is version {CONTRACT_VERSION}: see its changelog for what changed",
            name=name,
        )
    options = structure_options(backend, table)
    # In contract 1, this could depend on the options.
    survives = getattr(backend.factory, "survives_with", lambda _: backend.survives)(options)
    return backend, options, survives


def checked_log(name: str | CommitLog, config: NodeConfig) -> CommitLog:
    """Construct a log, if its name is given, and check it; nothing is opened."""
    if not isinstance(name, str):
        check_log(type(name).__name__, name)
        return name
    backend = find(LogBackend, name)
    options = structure_options(backend, config.log.options if name == config.log.engine else {})
    try:
        log = backend.factory(config.node.data_dir / "log", options)
    except DEngineError:
        raise
    except Exception as exc:
        finding = f"constructing it: {type(exc).__name__}: {exc}{raised_at(exc)}"
        text = f"the commit log {name!r} breaks the contract: {finding}"
        raise ContractViolationError(text, name=name, findings=[finding]) from exc
    check_log(name, log)
    return log
