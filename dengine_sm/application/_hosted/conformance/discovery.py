"""The `Machine` that `dengine-sm conformance --machine MODULE:CLASS` checks, and its tests."""

from __future__ import annotations

from dengine_sm._base import inputs
from dengine_sm.application import Machine
from dengine_sm.application._hosted.conformance.suite import MachineTests
from dengine_sm.errors import ConfigError


def tests_of(found: type) -> type[MachineTests]:
    """Return a `MachineTests` subclass for a `Machine` class; return such a subclass unchanged."""
    if issubclass(found, MachineTests):
        return found
    return type(f"Test{found.__name__}", (MachineTests,), {"machine": found})


def import_class(place: str) -> type:
    """Import the `Machine` or the `MachineTests` that MODULE:CLASS names."""
    try:
        found = inputs.import_object(place)
    except ValueError as exc:
        raise ConfigError(f"--machine {place}: {exc}") from exc
    bases = (Machine, MachineTests)
    if not isinstance(found, type) or not issubclass(found, bases) or found in bases:
        raise ConfigError(
            f"--machine {place}: expected a subclass of Machine or MachineTests, "
            f"observed {found!r:.80}"
        )
    return found
