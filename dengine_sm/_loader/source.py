"""What the loader gives a node: a way to construct, inspect and destroy its state machines."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import attrs

from dengine_sm._base.scratch import scratch_directory
from dengine_sm._loader.capabilities import Capabilities
from dengine_sm.contract import (
    StateMachine,
    Survives,
    destroy_method,
)
from dengine_sm.files import remove_directory
from dengine_sm.storage._identity import create_identity, identity_of, states_under

_ANSWERS_BYTES = 64 << 20
"""For the large answers of one chunk: a few small commands must not exhaust the memory."""

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class MachineSource:
    """Where a node's state machine comes from."""

    name: str
    """Of the backend, or of the class."""
    create: Callable[[Path], StateMachine]
    survives: Survives
    is_one_instance: bool = False
    """Whether `create` returns the same machine each time."""
    destroys: bool = False
    """Whether its machines have `SupportsDestroy`; never for an instance, which `reset` empties."""
    shares_state: bool = False
    """Whether the loader has seen two of its machines affect each other, against START-2."""
    empty_len: int | None = None
    """The `len()` of a new machine, if the loader has seen it."""

    def sample(self) -> StateMachine:
        """Return a machine to look at; it must not be started."""
        with scratch_directory() as scratch:  # a constructor that breaks START-1 writes there
            return self.create(scratch)

    def formats(self) -> list[str]:
        """Return the snapshot formats that the machine reads; it writes the first."""
        return formats_of(self.sample())

    def for_node(self, directory: Path) -> StateMachine:
        """Construct a machine that a node applies entries to."""
        machine = self.create(directory)
        if limit_answers := Capabilities.of(machine, self.name).limit_answers:
            limit_answers(_ANSWERS_BYTES)
        return machine

    def claim(self, directory: Path) -> None:
        """Give a new state its identity, before anything is stored outside its directory."""
        if self.destroys:
            create_identity(directory, self.name)

    def discard(self, directory: Path) -> None:
        """Destroy a stopped state and remove its directory; keep it for a retry if that fails.

        A copied directory is only removed: its data on the server belongs to the original.
        """
        identity = identity_of(directory)
        if identity and self.destroys and identity.backend == self.name:
            try:
                if destroy := destroy_method(self.create(directory)):
                    destroy()
            except Exception as exc:
                logger.warning("%s: cannot destroy the state %s: %s", directory, identity.id, exc)
                return
        elif identity:
            logger.warning(
                "%s: %r cannot destroy the state %s of the backend %r; delete its data on the "
                "server manually",
                *(directory, self.name, identity.id, identity.backend or "unknown"),
            )
        remove_directory(directory)

    def discard_tree(self, root: Path) -> None:
        """Remove a scratch directory, after destroying the states that were left in it."""
        for directory in states_under(root):
            self.discard(directory)
        remove_directory(root)


def format_of(machine: StateMachine) -> str:
    """Return what a machine calls the format of its snapshots."""
    name: str = getattr(machine, "snapshot_format", "")
    return name


def formats_of(machine: StateMachine) -> list[str]:
    return [format_of(machine), *getattr(machine, "readable_formats", ())]
