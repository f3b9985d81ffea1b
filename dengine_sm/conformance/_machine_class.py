"""Checks the class or backend that `dengine-sm conformance` names.

The checks of a `Machine` are imported only if the name leads to a `Machine`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._adapters.simple.plain import is_plain
from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.signatures import offered
from dengine_sm.config import StateMachineSection
from dengine_sm.conformance._subject.subject import (
    HOW_TO_GIVE_EXAMPLES,
    Subject,
    given_examples,
    installed_subject,
    key_reads,
    with_given_examples,
)
from dengine_sm.contract import SupportsOperations, Survives
from dengine_sm.errors import ConfigError, ContractViolationError
from dengine_sm.kv import KeyValueOptions, KeyValueStateMachine
from dengine_sm.plugins import GROUP, Backend, find
from dengine_sm.plugins._loader.load import (
    UncheckedSource,
    backend_of_class,
    backend_source,
    class_source,
    declared_survives,
)
from dengine_sm.plugins._loader.named_class import import_class, names_a_class
from dengine_sm.plugins._loader.options import refuse_options, structure_options
from dengine_sm.plugins._loader.outage import mask_of
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.plugins._loader.trial_run import check_machine

_MACHINE_PACKAGES = "dengine_sm.application", "dengine_sm.conformance._application"
"""The packages that define `Machine` and `MachineTests`."""
_SIGNS = {"apply", "query", "apply_chunk", "last_applied", "__getattr__"}
"""The attributes by which the kit recognizes that a class is meant as a state machine. One of them
is enough, so that an incomplete class gets a list of its mistakes instead of a general error.
"""


def machine_tests_of(name: str) -> type[Any] | None:
    """Return the `MachineTests` for a backend or MODULE:CLASS; None if that is no `Machine`.

    Raises:
        PluginError: there is no such backend, or MODULE:CLASS cannot be imported.
    """
    machine = None
    if names_a_class(name):
        bases = getattr(import_class(name), "__mro__", ())
        if not any(base.__module__.startswith(_MACHINE_PACKAGES) for base in bases):
            return None
    else:
        backend = find(Backend, name)
        machine = backend.create(Path(), backend.options()) if backend.on_engine else None
        if offered(machine, SupportsOperations) is None:
            return None

    from dengine_sm.application import Application
    from dengine_sm.conformance._application.discovery import checked_class, tests_of

    if machine is None:
        return tests_of(checked_class(import_class(name), name))
    return tests_of(machine.state.newest) if isinstance(machine, Application) else None


def class_subject(place: str, options: Mapping[str, Any]) -> Subject:
    """Return the `Subject` with which the kit tests the class at `place`, a MODULE:CLASS.

    The class may be a state machine of any kind, or a storage engine.
    """
    load = functools.partial(class_subject, place, options)
    if tests := machine_tests_of(place):
        from dengine_sm.application import Application

        refuse_options(place, options)
        create = functools.partial(Application, tests.machine)
        return Subject(create, Survives.NOTHING, tests.workload, load)

    source, structured = configured_class(place, options)
    named_class = import_class(place)

    workload = with_given_examples(place, None)
    takes_queries = is_plain(named_class) or hasattr(named_class, "handle_query")
    if workload and hasattr(named_class, "apply_chunk") and not takes_queries:
        workload = attrs.evolve(workload, reads=key_reads(workload.queries), queries=())
    return Subject(source.create, source.survives, workload, load, options=structured)


def configured_class(place: str, options: Mapping[str, Any]) -> UncheckedSource:
    """Import a custom state machine or an engine, and give it its options.

    Raises:
        ConfigError: `place` names something else, or the options do not fit.
    """
    named_class: Any = import_class(place)
    section = StateMachineSection(options=dict(options))

    if is_engine(named_class):
        return _configured_engine(named_class, section)
    if not callable(named_class) or (
        isinstance(named_class, type) and _SIGNS.isdisjoint(dir(named_class))
    ):
        raise ConfigError(
            f"{place}: expected a subclass of Machine or MachineTests, a custom state machine or "
            f"an engine, observed {named_class!r:.80}; pytest runs a StateMachineTests class"
        )
    return class_source(named_class, section)


def _configured_engine(engine: Any, section: StateMachineSection) -> UncheckedSource:
    """Return a key-value store on an engine's class."""
    name = getattr(engine, "__qualname__", repr(engine))
    backend = backend_of_class(engine, section)
    if backend is None:
        refuse_options(name, section.options)
        create = functools.partial(_on_engine, engine, ())
        return UncheckedSource(MachineSource(name, create, declared_survives(engine)), None)

    options = structure_options(backend, section.options)
    create = functools.partial(_on_engine, backend.factory, (options,))
    return UncheckedSource(MachineSource(name, create, backend.survives), options)


def is_engine(found: object) -> bool:
    """Tell whether a class is meant as a storage engine: it has `open`, `write` and `view`."""
    return all(hasattr(found, method) for method in ("open", "write", "view"))


def _on_engine(factory: Any, options: tuple[object, ...], directory: Path) -> KeyValueStateMachine:
    product = factory(directory, *options)
    if isinstance(product, KeyValueStateMachine):  # the factory is that of the installed backend
        return product

    limits = [given for given in options if isinstance(given, KeyValueOptions)]
    return KeyValueStateMachine(directory, product, *limits)


def check_subject(name: str, options: Mapping[str, Any]) -> None:
    """Check a backend or a class as a node does, and verify that the kit has commands for it.

    Raises:
        ConfigError, PluginError: the kit cannot test that backend or class.
    """
    if name.endswith(".py") and Path(name).is_file() and not entry_points(group=GROUP, name=name):
        raise ConfigError(f"{name} is a file: name a class in it, as in {name}:Wallet")
    if not names_a_class(name):
        _check_as_a_node(functools.partial(backend_source, name, options))

    if machine_tests_of(name):
        refuse_options(name, options)
        if any(given_examples()):
            raise ConfigError(
                f"{name} is a Machine, whose calls the kit draws; expected no --command or --query"
            )
    elif names_a_class(name):
        source, structured = configured_class(name, options)
        check = functools.partial(check_machine, name, source.create, source.survives)
        _check_as_a_node(functools.partial(check, mask=mask_of(structured)))

        is_custom = traits_of(source.sample()).kind is MachineKind.CUSTOM
        if is_custom and class_subject(name, options).workload is None:
            raise ConfigError(f"{name} is a custom state machine: {HOW_TO_GIVE_EXAMPLES}")
    elif any(given_examples()):
        installed_subject(name, options)


def _check_as_a_node(check: Callable[..., object]) -> None:
    try:
        check()
    except ContractViolationError:
        # The check that a node makes lists only the symptoms of a faulty engine. Repeat it in its
        # thorough form, whose error names the cause.
        check(is_thorough=True)
        raise
