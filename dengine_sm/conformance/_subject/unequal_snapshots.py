"""Explains why two snapshots that should be identical have different checksums."""

from __future__ import annotations

from pathlib import Path

from dengine_sm.conformance._harness.findings import shown_apart
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.objects import changed, objects_of, shown_changes
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import SnapshotMetadata

Snapshot = tuple[SnapshotMetadata, Path]


def differences(trial: Trial, saved: Driver, own: Snapshot, other: Snapshot) -> list[str]:
    """Return lines for a failure's text that explain why the snapshots `own` and `other` differ.

    The lines show the first difference between their files. They also name the attributes in which
    the machine `saved`, which wrote `own`, differs from a new machine that installs `own`.
    """
    lines = _first_difference(own[1], other[1])

    with Case(trial) as case:  # an error ends the explanation, and other checks report it
        loaded = case.open()
        unique = changed(objects_of(loaded.machine), objects_of(case.open().machine))
        loaded.install(*own)

        when = "after save and load" if loaded.has_four_methods else "after an install"
        lines += shown_changes(saved.machine, loaded.machine, when, unique)
    return lines


def _first_difference(one: Path, other: Path) -> list[str]:
    for path in sorted(filter(Path.is_file, one.rglob("*"))):
        name = path.relative_to(one)
        if not (other / name).is_file():
            return [f"  only one snapshot has the file {name}"]

        contents = path.read_bytes(), (other / name).read_bytes()
        if contents[0] != contents[1]:
            first, second = shown_apart(*contents)
            return [f"  one snapshot's file {name} has {first}", f"  the other's has {second}"]
    return []
