"""The `Machine` that `dengine-sm conformance --machine MODULE:CLASS` checks, and its tests."""

from __future__ import annotations

from dengine_sm.application import Machine
from dengine_sm.conformance._application.suite import MachineTests
from dengine_sm.errors import ConfigError


def tests_of(found: type) -> type[MachineTests]:
    """Return the test class for `found`: a new subclass of `MachineTests` if it is a `Machine`.

    If `found` is a subclass of `MachineTests` already, it is returned unchanged.
    """
    if issubclass(found, MachineTests):
        return found
    return type(f"Test{found.__name__}", (MachineTests,), {"machine": found})


def checked_class(found: object, place: str) -> type:
    """Return `found` if it is a subclass of `Machine` or `MachineTests`; else raise `ConfigError`.

    `place` is the `MODULE:CLASS` by which the user has named it, for the error message.
    """
    bases = (Machine, MachineTests)
    if not isinstance(found, type) or not issubclass(found, bases) or found in bases:
        raise ConfigError(
            f"--machine {place}: expected a subclass of Machine or MachineTests, "
            f"observed {found!r:.80}"
        )
    return found
