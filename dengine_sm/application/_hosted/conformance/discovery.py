"""The `Machine` that `dengine-sm conformance` checks: named by entry point or as MODULE:CLASS."""

from __future__ import annotations

import functools
from importlib.metadata import entry_points
from pathlib import Path

from dengine_sm._base import inputs
from dengine_sm.application import Application, Machine
from dengine_sm.application._hosted.conformance.suite import MachineTests
from dengine_sm.conformance._harness.subject import Subject
from dengine_sm.contract import Survives
from dengine_sm.errors import ConfigError
from dengine_sm.plugins import GROUP, Backend, find


def names_a_class(name: str) -> bool:
    """Tell MODULE:CLASS from the name of a backend."""
    return ":" in name and not entry_points(group=GROUP, name=name)


def machine_tests_of(name: str) -> type[MachineTests] | None:
    """Return the tests of an application; None for a backend that is no `Machine`.

    Raises:
        ConfigError: MODULE:CLASS is neither a `Machine` nor a subclass of `MachineTests`.
        PluginError: there is no such backend.
    """
    if names_a_class(name):
        found = _import_class(name)
    else:
        backend = find(Backend, name)
        if backend.on_engine is None:
            return None
        application = backend.create(Path(), backend.options())
        if not isinstance(application, Application):
            return None
        found = application.state.newest
    if issubclass(found, MachineTests):
        return found
    return type(f"Test{found.__name__}", (MachineTests,), {"machine": found})


def class_subject(place: str) -> Subject:
    """Return the subject for MODULE:CLASS, with its state in memory."""
    tests = machine_tests_of(place)
    assert tests is not None
    create = functools.partial(Application, tests.machine)
    load = functools.partial(class_subject, place)
    return Subject(create, Survives.NOTHING, tests.workload, load)


def _import_class(place: str) -> type:
    try:
        found = inputs.import_object(place)
    except ValueError as exc:
        raise ConfigError(f"--machine {place}: {exc}") from exc
    bases = (Machine, MachineTests)
    if not isinstance(found, type) or not issubclass(found, bases) or found in bases:
        raise ConfigError(
            f"--machine {place}: expected a subclass of Machine or MachineTests, "
            f"observed {found!r:.80}. Test a custom state machine with a StateMachineTests class, "
            "or by the name of a Backend that has a workload"
        )
    return found
