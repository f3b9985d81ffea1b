"""Finds, configures and checks the state machine and the log of a node."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import attrs

from dengine_sm._adapters.capabilities import engine_of
from dengine_sm._adapters.simple.boundary import construct, is_plain_object, whole_machine
from dengine_sm._adapters.simple.plain import plain_class_of
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.signatures import attribute, class_of
from dengine_sm.config import NodeConfig, StateMachineSection
from dengine_sm.contract import (
    CONTRACT_VERSION,
    OLDEST_CONTRACT_VERSION,
    StateMachine,
    Survives,
    destroy_method,
)
from dengine_sm.errors import ConfigError, ContractViolationError, DEngineError, PluginError
from dengine_sm.log.contract import CommitLog
from dengine_sm.plugins._loader.class_options import (
    Factory,
    annotated_options,
    default_options,
    installed_backend,
    options_parameter,
    registers,
    takes_no_options,
    unknown_options,
    with_options,
)
from dengine_sm.plugins._loader.discovery import find, installed_spelling
from dengine_sm.plugins._loader.hooks import Backend, LogBackend, NoOptions
from dengine_sm.plugins._loader.options import (
    SetOptions,
    changed_values,
    refuse_options,
    set_options,
    structure_options,
    warn_of_unreadable,
)
from dengine_sm.plugins._loader.origins import entry_point_of, origins_of
from dengine_sm.plugins._loader.outage import mask_of
from dengine_sm.plugins._loader.passed_trials import Recipe
from dengine_sm.plugins._loader.source import MachineSource, format_of
from dengine_sm.plugins._loader.structure import check_instance, check_log
from dengine_sm.plugins._loader.trial_run import InstanceTrial, check_machine

ON = " on "
"""Joins the names of a `Machine` and its storage, in the status and in the data directory."""

DEFAULT_STORAGE = ("file", "memory", "machine")
"""The backends that mean that the user has chosen no storage plugin for a `Machine`.

The loader gives a `Machine` on these backends no trial run.
"""

_UNSET = StateMachineSection()

logger = logging.getLogger("dengine_sm.node")


class _Configured(NamedTuple):
    """A backend with its options."""

    backend: Backend
    options: object
    names: SetOptions
    """Which options the configuration has changed from their defaults."""

    def create(self, directory: Path) -> StateMachine:
        """Construct a machine of the backend."""
        return self.backend.create(directory, self.options)


class UncheckedSource(NamedTuple):
    """A configured state machine that has had no trial run."""

    source: MachineSource
    options: object
    """The object that the machine gets as its options, or None."""


# A backend that is selected by name


def named_machine(name: str, section: StateMachineSection) -> MachineSource:
    """Return the checked state machine that a plugin registers under a name."""
    backend = find(Backend, name)
    if backend.on_engine is not None:
        source = machine_on_storage(name, backend, section)
        return attrs.evolve(source, plugins=origins_of(Backend, name) + source.plugins)

    if section.storage:
        raise ConfigError(
            f"state_machine.storage: the backend {name!r} is no Machine, and has a "
            "storage of its own; remove this setting"
        )

    table = section.options if name == section.backend else {}
    return backend_source(name, table)


def backend_source(name: str, table: object = None, *, is_thorough: bool = False) -> MachineSource:
    """Find a backend, configure it with a table of options, and check its state machine.

    With `is_thorough`, the machine's storage engine also has to pass the test scenarios (see
    `check_machine`), and options that no configuration can set are logged.

    Raises:
        PluginError, ConfigError: see `NodeBuilder.build`.
    """
    backend = find(Backend, name)
    unchecked = _source_of(backend, table)
    if is_thorough:
        warn_of_unreadable(name, backend.options)

    recipe = _recipe_of(backend, unchecked.options)
    return _checked(unchecked.source, recipe, is_thorough=is_thorough)


def _source_of(backend: Backend, table: object, default: object = None) -> UncheckedSource:
    configured = _configured(backend, table, default)
    source = MachineSource(
        backend.name,
        configured.create,
        backend.survives,
        options=configured.names,
        plugins=origins_of(Backend, backend.name),
    )
    return UncheckedSource(source, configured.options)


def options_set_by(name: str, table: object) -> SetOptions:
    """Return the names of the backend's options that a table changes from their defaults.

    This imports the backend's plugin, but constructs no state machine.

    Raises:
        PluginError, ConfigError: see `NodeBuilder.build`.
    """
    return _configured(find(Backend, name), table).names


def _configured(backend: Backend, table: object, default: object = None) -> _Configured:
    """Check a backend's contract version, and apply a table to its options or to `default`."""
    name = backend.name
    if backend.contract_version not in range(OLDEST_CONTRACT_VERSION, CONTRACT_VERSION + 1):
        raise ContractViolationError(
            f"backend {name!r} was made for version {backend.contract_version} of the contract, "
            f"this is version {CONTRACT_VERSION}: see its changelog for what changed",
            name=name,
        )

    if default is not None and isinstance(default, backend.options):  # it may be of a subclass
        backend = attrs.evolve(backend, options=type(default))

    preset = changed_values(default)
    options = structure_options(backend, table, preset)
    return _Configured(backend, options, set_options(backend, table, options, preset))


def _recipe_of(backend: Backend, options: object) -> Recipe:
    # The entry point stands for the factory, which a plugin's hook may define anew at each call.
    return Recipe(entry_point_of(Backend, backend.name) or backend.factory, options)


def _checked(source: MachineSource, recipe: Recipe, *, is_thorough: bool = False) -> MachineSource:
    """Check a machine's methods, and give it a trial run; return `source` with what that showed."""
    is_of_a_plugin = source.options.backend not in ("", *DEFAULT_STORAGE)
    mask = mask_of(recipe.options)
    observed = check_machine(
        source.name,
        source.create,
        source.survives,
        is_thorough=is_thorough,
        mask=mask,
        recipe=recipe,
    )

    return attrs.evolve(
        source,
        destroys=destroy_method(source.sample()) is not None,
        shares_state=observed.shares_state,
        empty_len=observed.empty_len,
        mask=mask if is_of_a_plugin else source.mask,
    )


# A state machine that the program gives


def given_machine(machine: Any, section: StateMachineSection) -> MachineSource:
    """Check a state machine that the program gives: a class, a function or an instance."""
    if _is_instance(machine):
        source = _instance_source(machine)
    else:
        unchecked = class_source(machine, section)
        source = _checked(unchecked.source, Recipe(machine, unchecked.options))

    if section.options:
        is_ignored = not source.options.backend
    else:
        is_ignored = section.backend not in (_UNSET.backend, source.options.backend)

    if is_ignored or section.storage:
        logger.warning("[state_machine] has no effect: the program has chosen %s", source.name)
    return source


def _instance_source(machine: object) -> MachineSource:
    """Check the methods of an instance; it gets its trial run before the node first resets it."""
    name = class_of(machine).__name__
    instance = whole_machine(machine)
    check_instance(name, instance)

    return MachineSource(
        name,
        lambda _: instance,
        Survives.NOTHING,
        is_one_instance=True,
        reset=InstanceTrial(name).reset,
    )


def class_source(factory: Factory, section: StateMachineSection) -> UncheckedSource:
    """Configure a class or a function with the options of a section, and construct nothing.

    Raises:
        ConfigError: the options do not fit, the class takes none, or their type is unknown.
        PluginError: the class of the options is wrong.
    """
    name = _name_of_factory(factory)
    as_given = MachineSource(name, factory, declared_survives(factory))

    backend = backend_of_class(factory, section)
    if backend is None:
        # A function may have read the section by itself.
        if isinstance(factory, type) and isinstance(section.options, Mapping):
            refuse_options(name, section.options)
        if takes_no_options(factory):
            as_given = attrs.evolve(as_given, options=SetOptions(declared=frozenset()))
        return UncheckedSource(as_given, None)

    default = default_options(factory)
    parameter = options_parameter(factory)
    if not section.options and parameter and parameter.default is not parameter.empty:
        names = set_options(backend, {}, default, changed_values(default))
        return UncheckedSource(attrs.evolve(as_given, options=names), default)

    return _source_of(backend, section.options, default)


def backend_of_class(factory: Factory, section: StateMachineSection) -> Backend | None:
    """Return the backend as which a class runs with options; None if the class takes none.

    That is the installed backend that registers the class, or else a new one with the name of the
    class. Without an annotation, the class gets the options of the configured backend, as an edited
    copy of that backend's class needs them.

    Raises:
        ConfigError: the class needs options, but nothing declares their type.
    """
    parameter = options_parameter(factory)
    is_required = parameter is not None and parameter.default is parameter.empty
    needs_options = is_required or bool(section.options)

    configured = _backend_with_options(section.backend) if needs_options else None
    if configured and registers(factory, configured):
        return configured
    if installed := installed_backend(factory, searches_all=needs_options):
        return installed
    if parameter is None:
        return None

    name = _name_of_factory(factory)
    options = annotated_options(factory)
    if options is None:
        if not (needs_options and parameter.name == "options"):
            return None
        if configured is None:
            raise unknown_options(name)
        options = configured.options

    return Backend(name, with_options(factory), declared_survives(factory), options)


def _backend_with_options(name: str) -> Backend | None:
    """Return the backend of a name if it has options, and is neither a default nor a `Machine`."""
    if name in DEFAULT_STORAGE:
        return None

    with suppress(PluginError):
        backend = find(Backend, name)
        return None if backend.options is NoOptions or backend.on_engine else backend
    return None


def _is_instance(machine: object) -> bool:
    """Tell whether an object is a state machine itself, and not its class or its factory."""
    if isinstance(machine, type):
        return False
    return hasattr(machine, "apply_chunk") or is_plain_object(machine) or not callable(machine)


def _name_of_factory(factory: Factory) -> str:
    if isinstance(factory, partial) and default_options(factory) is not None:
        factory = factory.func  # the text of a `partial` has the values of its options
    return getattr(plain_class_of(factory) or factory, "__qualname__", repr(factory))


def declared_survives(machine: object) -> Survives:
    """Return the `survives` attribute of a machine's class or factory, as a `Survives`.

    It says which crashes the stored state survives. A missing or unknown value gives `NOTHING`.
    """
    declared = attribute(machine, "survives")
    for survives in Survives:
        if declared in (survives, survives.value):
            return survives
    return Survives.NOTHING


def survival_text(survives: Survives) -> str:
    """Describe for users what a `survives` declaration means for the stored state.

    The text is about the state alone, because commands are always durable in the log.
    """
    return {
        Survives.NOTHING: "rebuilt from the log at each start",
        Survives.KILL: "kept after a kill",
        Survives.POWER_LOSS: "kept after power loss",
    }[survives]


# A `Machine`, which runs on the storage engine of another backend


def machine_on_storage(
    name: str, application: Backend, section: StateMachineSection
) -> MachineSource:
    """Return the `MachineSource` for a `Machine` on the configured backend's storage engine."""
    on_engine = application.on_engine
    assert on_engine is not None

    storage_name = _storage_name(name, application, section)
    storage = _configured(find(Backend, storage_name), section.options)
    if getattr(storage.options, "history_bytes", None) is not None:
        raise ConfigError(
            "state_machine.options.history_bytes: only the key-value store has that history; "
            "remove the option, and use [history] to retain the commits of a Machine"
        )

    def create(directory: Path) -> StateMachine:
        engine = engine_of(storage.create(directory))
        if engine is None or storage.backend.on_engine is not None:
            raise ConfigError(
                f"the backend {storage_name!r} has no storage engine that could hold {name}; "
                "'dengine-sm backends' lists others"
            )
        return on_engine(directory, engine, storage.options)

    is_default = storage_name in DEFAULT_STORAGE
    source = MachineSource(
        application.name if is_default else f"{name}{ON}{storage_name}",
        create,
        storage.backend.survives,
        options=storage.names,
        plugins=origins_of(Backend, storage_name),
    )
    if is_default:
        return source

    # This constructs a machine, and so raises `ConfigError` if the chosen backend has no engine. If
    # the check below met that error first, it would report it as a fault of the plugin.
    source.formats()
    return _checked(source, _recipe_of(storage.backend, storage.options))


def _storage_name(name: str, application: Backend, section: StateMachineSection) -> str:
    """Return the name of the backend that stores a `Machine`; by default, `file`.

    Either of the settings `storage` and `backend` may name it, and they must not disagree.
    """
    in_backend = _storage_in_backend(name, application, section.backend)
    if in_backend and section.storage not in ("", in_backend):
        raise ConfigError(
            f"state_machine: backend is {in_backend!r} and storage is {section.storage!r}; "
            f"expected one storage for {name}"
        )
    return section.storage or in_backend or "file"


def _storage_in_backend(name: str, application: Backend, setting: str) -> str:
    """Return the value of the setting `backend` if that chooses the storage for a `Machine`.

    The result is empty if the setting names a default backend, or names a `Machine` itself.
    """
    if setting in DEFAULT_STORAGE:
        return ""

    backend = find(Backend, setting)
    if backend.on_engine is None:
        return setting

    # The setting names a `Machine`, which may be another one than the program has given.
    formats = {format_of(construct(plug.factory, Path())) for plug in (application, backend)}
    if len(formats) > 1:
        logger.warning("backend %r has no effect: the program has chosen %s", setting, name)
    return ""


# The log, and the names in a configuration


def checked_log(name: str | CommitLog, config: NodeConfig) -> CommitLog:
    """Return a commit log whose methods have been checked, without opening it.

    `name` is either the name of a log plugin, whose log is then constructed, or the log itself.
    """
    if not isinstance(name, str):
        check_log(type(name).__name__, name)
        return name

    backend = find(LogBackend, name)
    table = config.log.options if name == config.log.engine else {}
    options = structure_options(backend, table)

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
    """Spell the names of plugins as they are installed, because a data directory records them."""
    section = config.state_machine
    backend = installed_spelling(Backend, section.backend)
    storage = section.storage and installed_spelling(Backend, section.storage)
    engine = installed_spelling(LogBackend, config.log.engine)

    if backend != section.backend:  # otherwise an omitted backend would become a given one
        section = attrs.evolve(section, backend=backend)

    return attrs.evolve(
        config,
        state_machine=attrs.evolve(section, storage=storage),
        log=attrs.evolve(config.log, engine=engine),
    )
