"""Compares the names of snapshot formats, such as `kv/3`: a kind of machine, and a version."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from dengine_sm.errors import (
    SnapshotFormatError,
    StorageFormatError,
    UpgradeRequiredError,
)

NEWEST = {"kv": 3, "machine": 2}
"""Versions of the built-in snapshot formats, for commands that run without a state machine."""


def check_readable(path: Path, name: str, readable: Sequence[str]) -> None:
    """Refuse another version of a machine's format, unless the machine reads it.

    A user's own machine may also drop an older version: the node then replays the log.
    """
    kind, own = name.rpartition("/")[0], readable[0]
    if name in readable or not kind or kind != own.rpartition("/")[0]:
        return
    text = f"{path}: {_unknown(name, readable)}"
    if is_older(own, name) and not is_built_in(name):
        text += ". This node needs the upgrade"
        raise UpgradeRequiredError(text, path=path, expected=own, observed=name)
    if is_built_in(name) or not is_older(name, own):
        raise StorageFormatError(text, path=path)


def is_built_in(name: str) -> bool:
    """Tell whether a format is that of the key-value store or of a `Machine`."""
    return name.rpartition("/")[0].partition(" ")[0] in NEWEST


def is_older(name: str, other: str) -> bool:
    """Tell whether two formats are numbered versions of one machine, and the first is lower."""
    (kind, _, number), (other_kind, _, other_number) = name.rpartition("/"), other.rpartition("/")
    are_numbered = kind == other_kind and number.isdecimal() and other_number.isdecimal()
    return are_numbered and int(number) < int(other_number)


def check_known(name: str) -> None:
    """Refuse a built-in format of a later release."""
    kind, _, version = name.rpartition("/")
    newest = NEWEST.get(kind.partition(" ")[0])
    if newest and not (version.isdecimal() and int(version) <= newest):
        raise SnapshotFormatError(_unknown(name, [f"{kind}/{newest}"]))


def _unknown(name: str, readable: Sequence[str]) -> str:
    return (
        f"has format {name!r}, expected {' or '.join(map(repr, readable))}; use the release that "
        "wrote it; nothing was changed"
    )
