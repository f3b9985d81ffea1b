"""Finds, configures and checks the state machine and the log of a node."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.signatures import attribute, class_of
from dengine_sm._base.source_lines import raised_at
from dengine_sm._capabilities import engine_of
from dengine_sm._loader.discovery import find, installed_spelling
from dengine_sm._loader.hooks import Backend, LogBackend
from dengine_sm._loader.options import structure_options
from dengine_sm._loader.source import MachineSource, format_of
from dengine_sm._loader.structure import check_instance, check_log
from dengine_sm._loader.trial_run import check_machine
from dengine_sm._simple.boundary import adapter_of, construct, is_plain_object
from dengine_sm._simple.plain import plain_class_of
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

ON = " on "
"""Joins the names of a `Machine` and its storage, in the status and in the data directory."""
_DEFAULT_STORAGE = ("file", "memory", "machine")

logger = logging.getLogger("dengine_sm.node")


def named_machine(name: str, section: StateMachineSection) -> MachineSource:
    """Return the checked state machine that a plugin registers under a name."""
    backend = find(Backend, name)
    if backend.on_engine is not None:
        return machine_on_storage(name, backend, section)
    if section.storage:
        raise ConfigError(
            f"state_machine.storage: the backend {name!r} is no Machine, and has a "
            "storage of its own; remove this setting"
        )
    return backend_source(name, section.options if name == section.backend else {})


def backend_source(name: str, table: Any = None, *, is_thorough: bool = False) -> MachineSource:
    """Find a backend, configure it with a table of options, and check its state machine.

    See `check_machine` for `is_thorough`.

    Raises:
        PluginError, ConfigError: see `NodeBuilder.build`.
    """
    backend, options, survives = _configured(name, table)
    source = MachineSource(name, lambda path: backend.create(path, options), survives)
    return _checked(source, is_thorough)


def _configured(name: str, table: Any) -> tuple[Backend, Any, Survives]:
    """Return a backend, its options, and which crashes its state survives with these options."""
    backend = find(Backend, name)
    if backend.contract_version not in range(OLDEST_CONTRACT_VERSION, CONTRACT_VERSION + 1):
        raise ContractViolationError(
            f"backend {name!r} was made for version {backend.contract_version} of the contract, "
            f"this is version {CONTRACT_VERSION}: see its changelog for what changed",
            name=name,
        )
    options = structure_options(backend, table)
    # In version 1 of the contract, what a state survives could depend on the options.
    survives = getattr(backend.factory, "survives_with", lambda _: backend.survives)(options)
    return backend, options, survives


def _checked(source: MachineSource, is_thorough: bool = False) -> MachineSource:
    shares_state, empty_len = check_machine(
        source.name, source.create, source.survives, is_thorough=is_thorough
    )
    destroys = destroy_method(source.sample()) is not None
    return attrs.evolve(source, destroys=destroys, shares_state=shares_state, empty_len=empty_len)


def given_machine(machine: Any, section: StateMachineSection) -> MachineSource:
    """Check a state machine that the program gives: a class, a function or an instance."""
    is_instance = not isinstance(machine, type) and (
        hasattr(machine, "apply_chunk") or is_plain_object(machine) or not callable(machine)
    )
    name = (
        class_of(machine).__name__
        if is_instance
        else getattr(plain_class_of(machine) or machine, "__qualname__", repr(machine))
    )
    if section != StateMachineSection():
        logger.warning("[state_machine] has no effect: the program has chosen %s", name)
    if is_instance:
        check_instance(name, machine := adapter_of(machine))
        return MachineSource(name, lambda _: machine, Survives.NOTHING, is_one_instance=True)
    return _checked(MachineSource(name, machine, declared_survives(machine)))


def survival_text(survives: Survives) -> str:
    """Describe for users what a `survives` declaration means for the stored state.

    The text is about the state alone, because commands are always durable in the log.
    """
    return {
        Survives.NOTHING: "rebuilt from the log at each start",
        Survives.KILL: "kept after a kill",
        Survives.POWER_LOSS: "kept after power loss",
    }[survives]


def declared_survives(machine: object) -> Survives:
    """Return what a class or a factory declares that its state survives."""
    declared = attribute(machine, "survives")
    return next((one for one in Survives if declared in (one, one.value)), Survives.NOTHING)


def machine_on_storage(
    name: str, application: Backend, section: StateMachineSection
) -> MachineSource:
    """Return the source of a `Machine` that runs on the configured backend's storage engine."""
    on_engine = application.on_engine
    assert on_engine is not None
    named = section.backend
    if named in _DEFAULT_STORAGE:
        named = ""
    elif (other := find(Backend, named)).on_engine is not None:  # the backend is itself a `Machine`
        if len({format_of(construct(one.factory, Path())) for one in (application, other)}) > 1:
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
    # This raises if the chosen backend has no engine. The check below would report that as a fault
    # of the plugin.
    source.formats()
    return _checked(source)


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
