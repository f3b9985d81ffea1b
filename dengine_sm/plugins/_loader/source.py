"""What the loader gives a node: a way to construct, inspect and destroy its state machines."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import attrs

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._adapters.simple.boundary import adapted
from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.format_names import as_custom, as_declared, is_built_in
from dengine_sm._base.system.scratch import scratch_directory
from dengine_sm.contract import SnapshotMetadata, StateMachine, Survives, destroy_method
from dengine_sm.errors import StorageError
from dengine_sm.files import create_identity, identity_of, remove_directory, states_under
from dengine_sm.plugins._loader.options import SetOptions
from dengine_sm.plugins._loader.origins import PluginStatus
from dengine_sm.plugins._loader.outage import Mask

CreateMachine = Callable[[Path], StateMachine]
"""Constructs a state machine on a directory."""

_ANSWERS_BYTES = 64 << 20
"""The most memory that the large answers to one chunk's commands may take together.

A node passes this to a machine's `limit_answers`, so that a few commands cannot exhaust the memory.
Beyond the limit, a result keeps its outcome but has no value.
"""

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class MachineSource:
    """Constructs and destroys a node's state machines, and keeps what the loader has learnt."""

    name: str
    """The name of the backend, or of the class that the program has given."""
    create: CreateMachine = attrs.field(converter=adapted)
    survives: Survives
    """Which crashes the stored state survives."""
    is_one_instance: bool = False
    """Whether `create` returns the same machine each time."""
    destroys: bool = False
    """Whether the node calls `destroy_state` to delete data outside a state's directory.

    It is False for a machine without that method. It is also False if the program has given an
    instance instead of a class, because the node empties an instance with `reset`.
    """
    shares_state: bool = False
    """Whether the loader has seen two machines from `create` share their state.

    A dict in the class's body is one cause. The contract's rule START-2 forbids such sharing.
    """
    empty_len: int | None = None
    """The `len()` of a new machine, if the loader has seen it."""
    options: SetOptions = attrs.field(default=SetOptions(), kw_only=True)
    plugins: tuple[PluginStatus, ...] = attrs.field(default=(), kw_only=True)
    """The plugins that provide the machine and its storage."""
    mask: Mask = attrs.field(default=str, kw_only=True)
    """Hides the secrets of the backend's options in the text of one of its errors."""
    reset: Callable[[StateMachine], Awaitable[None]] = attrs.field(
        default=lambda machine: machine.reset(), kw_only=True
    )
    """Empties the started machine if `is_one_instance`; the first call includes a trial run."""

    def sample(self) -> StateMachine:
        """Return a machine whose attributes may be inspected; it must not be started."""
        # A constructor must touch no file (START-1). If it writes anyway, the files end up here.
        with scratch_directory() as scratch:
            return self.create(scratch)

    def formats(self) -> list[str]:
        """Return the snapshot formats that the machine reads; it writes the first."""
        return formats_of(self.sample())

    def for_node(self, directory: Path) -> StateMachine:
        """Construct a machine for a node to run, with a limit on the memory for its answers."""
        machine = self.create(directory)
        if limit_answers := Capabilities.of(machine, self.name).limit_answers:
            limit_answers(_ANSWERS_BYTES)
        return machine

    def hide_secrets(self, error: BaseException) -> None:
        """Mask the secrets in a `StorageError` of the backend, in place.

        This is needed because the backend's database may also go down after the loader's check.
        """
        if isinstance(error, StorageError) and (text := self.mask(str(error))) != str(error):
            error.args = (text,)
            error.__cause__ = None
            error.__suppress_context__ = True

    def claim(self, directory: Path) -> None:
        """Give a state's directory a new `STATE_ID` file, if the machine stores data elsewhere.

        That file identifies the state's data on a server. Call this before the machine starts, so
        that `discard` can later destroy all of that data.
        """
        if self.destroys:
            create_identity(directory, self.name)

    def discard(self, directory: Path) -> None:
        """Delete a stopped machine's state: first any data on a server, and then its directory.

        If the machine's `destroy_state` fails, the directory is kept for a retry. If the directory
        is a copy of another one, only the directory is deleted, because the data on the server
        belongs to the original.
        """
        identity = identity_of(directory)

        if identity and self.destroys and identity.backend == self.name:
            try:
                if destroy := destroy_method(self.create(directory)):
                    destroy()
            except Exception as exc:
                text = "%s: cannot destroy the state %s: %s"
                logger.warning(text, directory, identity.id, self.mask(str(exc)))
                return
        elif identity:
            logger.warning(
                "%s: %r cannot destroy the state %s of the backend %r; delete its data on the "
                "server manually",
                directory,
                self.name,
                identity.id,
                identity.backend or "unknown",
            )

        remove_directory(directory)

    def discard_tree(self, root: Path) -> None:
        """Remove a scratch directory, after deleting each state in it as `discard` does."""
        for directory in states_under(root):
            self.discard(directory)
        remove_directory(root)


def format_of(machine: StateMachine) -> str:
    """Return the format under which a machine's data is stored; see `format_names.py`."""
    name: str = getattr(machine, "snapshot_format", "")

    if is_built_in(name) and traits_of(machine).is_versioned_by_node:
        return as_custom(name)
    return name


def formats_of(machine: StateMachine) -> list[str]:
    """Return the stored formats that a machine reads; it writes the first."""
    names = [getattr(machine, "snapshot_format", ""), *getattr(machine, "readable_formats", ())]

    if any(map(is_built_in, names)) and traits_of(machine).is_versioned_by_node:
        # Snapshots that 0.5.0 wrote have these formats without the prefix, so both are read.
        prefixed = [as_custom(name) for name in names]
        return list(dict.fromkeys(prefixed + names))
    return names


def as_machine_sees(metadata: SnapshotMetadata) -> SnapshotMetadata:
    """Return a snapshot's metadata with its format spelt as the machine's `snapshot_format`.

    If a custom machine declares the name of a built-in format, the stored format has the prefix
    "custom machine: ". The machine and its users must not see that prefix.
    """
    return attrs.evolve(metadata, format=as_declared(metadata.format))


async def install_into(machine: StateMachine, metadata: SnapshotMetadata, directory: Path) -> None:
    """Fill an empty machine from a stored snapshot."""
    await machine.apply_snapshot_from_file(as_machine_sees(metadata), directory)


async def snapshot_into(directory: Path, machine: StateMachine) -> SnapshotMetadata:
    """Write a snapshot of a machine's state into an empty directory, and return its metadata.

    The machine must apply no entry meanwhile.
    """
    last = machine.last_applied()
    checksum = await machine.generate_snapshot_data(directory, last)
    return SnapshotMetadata(last, checksum, format_of(machine))
