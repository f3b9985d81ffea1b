"""Reads the names of snapshot formats, such as `kv/3`: the name of a machine, and a version.

Stored data records nothing else about its machine, so tools that run without the code ask
`kind_of`. If a custom machine's `snapshot_format` looks built-in, it is stored with a prefix, so
that those tools cannot mistake it. Only this module knows the built-in names.

Each row shows a format's name, the machines that write it, and the file in their snapshots. NAME is
the `data_name` of a `Machine`.

    kv/3                every key-value backend: `rows.cbor`, blocks of rows in key order
    machine NAME/2      a `Machine` on any backend: `rows.cbor`; its log holds effects
    machine NAME/1      a `Machine` of the second 0.1 preview: `machine.cbor`; its log holds calls
    custom machine: X   a custom format X that begins with `kv/` or `machine `

Any other name is the `snapshot_format` of a custom machine. A format also fixes the result of a
replay: which commands are rejected and, for `machine NAME/1`, the order of containers and the seed
of `self.random`. A change of these needs a new version.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from pathlib import Path

from dengine_sm.errors import SnapshotFormatError, StorageFormatError, UpgradeRequiredError

KEY_VALUE_FORMAT = "kv/3"
_MACHINE = "machine "
_CUSTOM = "custom machine: "


class MachineKind(Enum):
    """The kind of a state machine: the key-value store, a `Machine`, or a custom state machine."""

    KEY_VALUE = "key-value"
    APPLICATION = "application"
    """A `Machine` class, whose log holds the effects of its commands."""
    CUSTOM = "custom"


def kind_of(format: str) -> MachineKind:
    """Return the kind of machine that has stored data under a format."""
    if format.startswith("kv/"):
        return MachineKind.KEY_VALUE
    return MachineKind.CUSTOM if data_name_in(format) is None else MachineKind.APPLICATION


def is_built_in(format: str) -> bool:
    """Tell whether a stored format is that of the key-value store or of a `Machine`."""
    return kind_of(format) is not MachineKind.CUSTOM


def as_custom(declared: str) -> str:
    """Return the format name under which a custom machine's data is stored.

    That is the machine's `snapshot_format`. If that looks like a built-in format, such as `kv/1`,
    it gets the prefix `custom machine: `.
    """
    return _CUSTOM + declared if is_built_in(declared) else declared


def as_declared(format: str) -> str:
    """Return the `snapshot_format` that a machine declares, given the format of its stored data.

    This removes the prefix that `as_custom` may have added.
    """
    return format.removeprefix(_CUSTOM)


def application_format(data_name: str, version: int = 2) -> str:
    """Return the format name for the `Machine` with a `data_name`, such as `machine Shop/2`.

    The default version is the one that this release writes.
    """
    return f"{_MACHINE}{data_name}/{version}"


def data_name_in(format: str) -> str | None:
    """Return the `data_name` in the format of a `Machine`; None for any other format."""
    name = without_version(format)
    return name.removeprefix(_MACHINE) if name.startswith(_MACHINE) else None


def without_version(format: str) -> str:
    """Return the part of a format that names the machine."""
    return format.rpartition("/")[0]


def newest_built_in(format: str) -> str | None:
    """Return the format that this release writes for the same built-in machine as `format`.

    For `kv/1`, that is `kv/3`. The result is None for the format of a custom machine.
    """
    if (data_name := data_name_in(format)) is not None:
        return application_format(data_name)
    return (
        KEY_VALUE_FORMAT if without_version(format) == without_version(KEY_VALUE_FORMAT) else None
    )


def rename_advice(stored: str, own: str) -> str:
    """Return a hint on how to keep the data of a renamed class, to append to an error message.

    The error is that the data's format, `stored`, is not the machine's format, `own`. The hint is
    empty if no rename can explain that, as when only one of the two belongs to a `Machine`. It is
    also empty if `stored` is empty or ends in a slash.
    """
    if (data_name := data_name_in(stored)) is not None and data_name_in(own) is not None:
        return f". A class that was renamed needs data_name={data_name!r}"
    if is_built_in(stored) or is_built_in(own) or not stored or stored.endswith("/"):
        return ""
    declared = as_declared(stored)
    return (
        f". If the class or its format was renamed, set snapshot_format = {declared!r} in the "
        f"class, or keep the new format and add readable_formats = ({declared!r},)"
    )


def other_machine(what: str, stored: str, name: str, own: str) -> str:
    """Return the error message for data that another state machine than `name` has written.

    `what` describes the data, such as "the snapshot". `stored` is the data's format, and `own` is
    the format of the machine `name`.
    """
    return (
        f"{what} has the format {stored!r}, but {name!r} writes {own!r}; expected the --machine or "
        f"--backend that wrote it{rename_advice(stored, own)}"
    )


def check_readable(path: Path, name: str, readable: Sequence[str]) -> None:
    """Raise if data was written by a version of this state machine that the code cannot read.

    `name` is the data's format, such as `wallet/3`. `readable` has the formats that the code reads,
    beginning with its own. An older version of a custom machine is always accepted, because the
    node then replays the log. Data of an entirely different machine is not checked here.
    """
    own = readable[0]
    if own.startswith(_CUSTOM):  # data that 0.5.0 wrote has such a format without the prefix
        name = as_custom(name)

    if name in readable:
        return

    machine = without_version(name)
    if not machine or machine != without_version(own):
        return

    text = f"{path}: {_unknown(name, readable)}"
    if is_older(own, name) and not newest_built_in(name):
        text += f". This node needs the upgrade. {rollback_advice(own, name)}"
        raise UpgradeRequiredError(
            text, path=path, expected=as_declared(own), observed=as_declared(name)
        )

    if newest_built_in(name) or not is_older(name, own):
        raise StorageFormatError(text, path=path)


def rollback_advice(own: str, newer: str) -> str:
    """Return how to go back to the code of a custom machine that a newer version has replaced."""
    own, newer = as_declared(own), as_declared(newer)
    kind, _, number = newer.rpartition("/")
    version = repr(f"{kind}/{int(number) + 1}") if number.isdecimal() else "a new version"
    return (
        f"To roll back, release the code of {own!r} as {version}, with both earlier versions in "
        f"readable_formats and same_commands_as. It needs the rules of {newer!r} for that "
        "version's entries, and a load that also reads its snapshots"
    )


def is_older(name: str, other: str) -> bool:
    """Tell whether two formats are numbered versions of one machine, and the first is lower."""
    kind, _, number = as_declared(name).rpartition("/")
    other_kind, _, other_number = as_declared(other).rpartition("/")
    are_numbered = kind == other_kind and number.isdecimal() and other_number.isdecimal()
    return are_numbered and int(number) < int(other_number)


def check_known(name: str) -> None:
    """Raise `SnapshotFormatError` if a format is built-in, but this release does not know it.

    That is the case for data from a later release. The formats of custom machines always pass.
    """
    newest = newest_built_in(name)
    if newest and not (name == newest or is_older(name, newest)):
        raise SnapshotFormatError(_unknown(name, [newest]))


def _unknown(name: str, readable: Sequence[str]) -> str:
    expected = " or ".join(map(repr, dict.fromkeys(map(as_declared, readable))))
    return (
        f"has format {as_declared(name)!r}, expected {expected}; use the release that wrote it; "
        "nothing was changed"
    )
