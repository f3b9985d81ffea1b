"""Lets `run` keep the engine that has stored a directory's state, if no backend is named.

A custom state machine is never chosen in this way, because a replay with other options can lose
commands permanently.
"""

from __future__ import annotations

import logging
from contextlib import closing

import attrs

from dengine_sm._adapters.traits import is_machine_class
from dengine_sm._base.format_names import MachineKind, kind_of
from dengine_sm._base.reporting.library_errors import catchable
from dengine_sm.config import NodeConfig, StateMachineSection
from dengine_sm.contract import LogId, StateMachine
from dengine_sm.errors import (
    ConfigError,
    CorruptionError,
    PluginError,
    StorageError,
    StorageLockedError,
)
from dengine_sm.files import identity_of
from dengine_sm.node import NodeBuilder
from dengine_sm.node._state.data_directory import DataDirectory, stored_by
from dengine_sm.node._state.formats import stored_formats
from dengine_sm.node._state.noted_options import missing_in, noted_in
from dengine_sm.plugins._loader.load import DEFAULT_STORAGE, ON, options_set_by
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.plugins._loader.structure import storage_engine_of
from dengine_sm.storage.engine import Engine

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class KeptEngine:
    """The result of `kept_engine`, with which `run` builds its node.

    `config` names the engine that has stored the state. `source` is the state machine on that
    engine, which the loader has already checked.
    """

    config: NodeConfig
    source: MachineSource


def kept_engine(config: NodeConfig, machine: type | None) -> KeptEngine | None:
    """Return the stored engine if the node can keep using it, and otherwise None.

    With None, the node takes the backend of `config`, which is the default unless one is named.

    Args:
        config: a configuration that does not come from a file.
        machine: the class that `--machine` names.

    Raises:
        StorageError: `config` sets every option that the directory's last node had set, but the
            engine's database is down.
    """
    section = _with_stored_engine(config, machine)
    if section is None:
        return None

    engine = section.storage or section.backend
    try:
        return _checked(attrs.evolve(config, state_machine=section), machine)
    except (ConfigError, PluginError) as exc:
        logger.warning(
            "%s: the state was stored by the backend %r, but the node takes the default backend, "
            "because %s. To keep %r, give the node's configuration file as --target",
            *(config.node.data_dir, engine, exc, engine),
        )
        return None


def _with_stored_engine(config: NodeConfig, machine: type | None) -> StateMachineSection | None:
    """Return the section `[state_machine]`, changed to name the engine that has stored the state.

    Return None if `config` already names a backend or a storage, or if no engine is recorded.
    Without `machine`, also return None unless the data is a key-value store on another backend than
    the default. With `machine`, also return None unless that class is a `Machine`.
    """
    section = config.state_machine
    if section.is_given("backend") or section.storage:
        return None

    data_dir = config.node.data_dir
    backend, _, storage = stored_by(data_dir).partition(ON)
    if machine is not None:
        is_on_engine = bool(storage) and is_machine_class(machine)
        return attrs.evolve(section, storage=storage) if is_on_engine else None

    if backend in ("", *DEFAULT_STORAGE):
        return None
    format = next(iter(stored_formats(data_dir).values()), "")
    is_key_value = kind_of(format) is MachineKind.KEY_VALUE
    return attrs.evolve(section, backend=backend) if is_key_value else None


def _checked(config: NodeConfig, machine: type | None) -> KeptEngine:
    """Load the engine; raise `ConfigError` or `PluginError` with the reason not to keep it."""
    builder = NodeBuilder(config)
    if machine is not None:
        builder.state_machine(machine)

    noted = noted_in(config.node.data_dir)
    if noted is None:
        return KeptEngine(config, _with_unknown_options(builder, config))

    if missing := missing_in(options_set_by(noted.backend, config.state_machine.options), noted):
        raise ConfigError(f"it does not have {missing}, which the last node had set")
    return KeptEngine(config, builder.source())


def _with_unknown_options(builder: NodeBuilder, config: NodeConfig) -> MachineSource:
    """Load the engine for a directory that has not recorded the engine's options.

    The present options may then name another database than the last node used. So if the engine
    keeps its state outside the directory, raise `ConfigError` unless that state is found there.
    """
    try:
        source = builder.source()
        is_found = not source.destroys or _is_on_its_server(source, config)
    except StorageLockedError:
        raise
    except StorageError as exc:
        raise ConfigError(str(exc)) from None

    if not is_found:
        raise ConfigError("its database does not have this state")
    return source


def _is_on_its_server(source: MachineSource, config: NodeConfig) -> bool:
    with closing(DataDirectory(config.node.data_dir)) as directory:
        directory.open_to_read()
        return _applied_on_server(source, directory) is not None


def _applied_on_server(source: MachineSource, directory: DataDirectory) -> LogId | None:
    """Return the id of the last entry applied to the directory's state on the database server.

    The result is None if the server has no such state, or an older one than the directory has
    recorded. This adds no rows to an empty server, but may leave an empty table there.
    `destroy_state` must not be called to remove that table: an engine that lacks some of its
    options could delete the real state with it.

    Raises:
        StorageError: the server does not answer.
    """
    # A copied directory has the identity of its original, whose state must not be opened.
    state = directory.state
    if state is None or identity_of(state) is None:
        return None

    try:
        with catchable():
            last_applied = _last_applied(source.create(state))
    except CorruptionError:
        return None
    except Exception as exc:
        text = f"{state}: cannot read the state: {source.mask(str(exc))}"
        raise StorageError(text, path=state) from None

    return None if last_applied is None or last_applied < directory.reached else last_applied


def _last_applied(machine: StateMachine) -> LogId | None:
    """Return the id of a stored state's last entry; None if the server has nothing of the state."""
    engine = storage_engine_of(machine)
    # The engine is checked first, because starting the machine would write two rows to it.
    if engine is not None and _is_empty(engine):
        return None

    machine.start()
    try:
        applied = machine.last_applied()
    finally:
        machine.stop()
    return None if engine is None and applied == LogId.ZERO else applied


def _is_empty(engine: Engine) -> bool:
    engine.open()
    with closing(engine), closing(engine.view()) as view:
        return next(iter(view.scan(b"", None)), None) is None
