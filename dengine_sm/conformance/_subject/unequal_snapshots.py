"""Explains why two snapshots that should be identical have different checksums."""

from __future__ import annotations

from pathlib import Path

from dengine_sm.conformance._harness.findings import shown_apart
from dengine_sm.contract import SnapshotMetadata

Snapshot = tuple[SnapshotMetadata, Path]


def differences(own: Snapshot, other: Snapshot) -> list[str]:
    """Return lines for a failure's text, with the first difference between two snapshots."""
    for path in sorted(filter(Path.is_file, own[1].rglob("*"))):
        name = path.relative_to(own[1])
        if not (other[1] / name).is_file():
            return [f"  only one snapshot has the file {name}"]

        contents = path.read_bytes(), (other[1] / name).read_bytes()
        if contents[0] != contents[1]:
            first, second = shown_apart(*contents)
            return [f"  one snapshot's file {name} has {first}", f"  the other's has {second}"]
    return []
