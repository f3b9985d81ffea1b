"""Finds out whether a state machine is a key-value store, a `Machine` or a custom state machine.

A machine that does not declare its kind is classified by its methods and its `snapshot_format`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeGuard

import attrs

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.format_names import MachineKind, kind_of
from dengine_sm._base.signatures import attribute
from dengine_sm.errors import ConfigError


@attrs.frozen
class Traits:
    """A machine's kind, and how a node treats it; our own machines declare it as `__traits__`."""

    kind: MachineKind
    is_versioned_by_node: bool = False
    """Whether the node keeps the machine's versions and sessions, and tests its snapshots.

    That holds for custom state machines; see NODE-9 and NODE-11.
    """
    schema: Callable[[], bytes] = bytes
    """A function that returns a digest of the layout of the machine's data, for `auto_restore`."""


CUSTOM = Traits(MachineKind.CUSTOM, is_versioned_by_node=True)


def traits_of(machine: object) -> Traits:
    """Return a machine's `__traits__`; if it has none, guess its kind."""
    declared = attribute(machine, "__traits__")
    return declared if isinstance(declared, Traits) else _guessed_traits(machine)


def is_application(machine: object) -> bool:
    """Tell whether a state machine or a class declares the kind of a `Machine`."""
    declared = attribute(machine, "__traits__")
    return isinstance(declared, Traits) and declared.kind is MachineKind.APPLICATION


def is_machine_class(found: object) -> TypeGuard[type[Any]]:
    """Tell whether an object is a `Machine` or `Part` class, without importing `application`."""
    return isinstance(found, type) and is_application(found)


def _guessed_traits(machine: object) -> Traits:
    """Guess the traits of a machine that declares none.

    The API reference teaches the rule for a format named `kv/...`, at `snapshot_format`. The kind
    decides what a node stores, so another rule would change how it reads existing data.

    Raises:
        ConfigError: the format is named `kv/...`, and the machine does not say what it executes.
    """
    name = type(machine).__name__
    capabilities = Capabilities.of(machine, name)
    format = str(attribute(machine, "snapshot_format"))
    has_store_name = kind_of(format) is MachineKind.KEY_VALUE
    if capabilities.open_evaluator:
        return Traits(MachineKind.APPLICATION)

    has_keys = attribute(machine, "has_key_value_commands")
    if not has_store_name or has_keys is False:
        return CUSTOM
    if has_keys is None:
        raise ConfigError(
            f"{name} has the snapshot_format {format!r}, like the key-value store, whose versions, "
            "answers and snapshots the node does not check. Set has_key_value_commands = False if "
            "it is a custom state machine, and True if it executes the commands of dengine_sm.kv"
        )
    return Traits(MachineKind.KEY_VALUE)
