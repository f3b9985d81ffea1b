"""The kit warns of a `reset` that keeps `snapshot_metadata()`, and does not fail it."""

from __future__ import annotations

import pytest
from conformance.plugins.broken import Machine
from conformance.trials import after

from dengine_sm.conformance._checks.small_methods import expect_reset
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.kv import Put, encode_command

PUT = encode_command(Put(b"key", b"value"))
KEPT = "after reset(), snapshot_metadata() still returns a snapshot of the earlier state"


class KeepsItsSnapshotMetadata(Machine):
    async def reset(self):
        metadata = self.snapshot_metadata()
        await super().reset()
        self.update_last_snapshot_metadata(metadata)


class HasNoSnapshotMetadata(Machine):
    def snapshot_metadata(self):
        raise FileNotFoundError("reset() has deleted it")


@pytest.mark.parametrize(
    ("machine", "expected"),
    [(Machine, []), (KeepsItsSnapshotMetadata, [KEPT]), (HasNoSnapshotMetadata, [])],
)
def test_kept_metadata_is_only_a_warning(machine, expected, tmp_path):
    def part(trial):
        with trial.case([[(PUT, 0)], [(PUT, 0)]]) as case:
            expect_reset(case)

    findings, warnings = after(part, Subject(machine, machine.survives), tmp_path)

    assert findings == []
    assert expected == warnings
