"""Tells whether the kit was asked to check a `Machine`, and only then loads the checks for one."""

from __future__ import annotations

import functools
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING

from dengine_sm._base.signatures import offered
from dengine_sm.conformance._harness.subject import Subject
from dengine_sm.contract import SupportsOperations, Survives
from dengine_sm.plugins import GROUP, Backend, find

if TYPE_CHECKING:
    from dengine_sm.application._hosted.conformance.suite import MachineTests


def names_a_class(name: str) -> bool:
    """Tell MODULE:CLASS from the name of a backend."""
    return ":" in name and not entry_points(group=GROUP, name=name)


def machine_tests_of(name: str) -> type[MachineTests] | None:
    """Return the tests of an application; None for a backend that is no `Machine`.

    Raises:
        ConfigError: MODULE:CLASS is neither a `Machine` nor a subclass of `MachineTests`.
        PluginError: there is no such backend.
    """
    machine = None
    if not names_a_class(name):
        backend = find(Backend, name)
        machine = backend.create(Path(), backend.options()) if backend.on_engine else None
        if offered(machine, SupportsOperations) is None:
            return None
    from dengine_sm.application import Application
    from dengine_sm.application._hosted.conformance.discovery import import_class, tests_of

    if machine is None:
        return tests_of(import_class(name))
    return tests_of(machine.state.newest) if isinstance(machine, Application) else None


def class_subject(place: str) -> Subject:
    """Return the subject for MODULE:CLASS, with its state in memory."""
    from dengine_sm.application import Application

    tests = machine_tests_of(place)
    assert tests is not None
    create = functools.partial(Application, tests.machine)
    load = functools.partial(class_subject, place)
    return Subject(create, Survives.NOTHING, tests.workload, load)
