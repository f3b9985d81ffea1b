"""The kit fails a machine that declares `has_forkable_state` wrongly."""

import pytest
from conformance.trials import after
from node.forkable_counters import (
    Counter,
    InSharedMemory,
    InSqlite,
    KeepsLoadedFile,
    MergesBuffer,
    WithLateFile,
)

from dengine_sm import Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.forked_snapshots import check_declaration
from dengine_sm.conformance._subject.subject import Subject


def findings_of(machine, directory):
    subject = Subject(machine, Survives.NOTHING, Workload("counter", [b"add"], queries=[b""]))
    findings, _ = after(check_declaration, subject, directory)
    return findings


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Counter, InSqlite])
def test_a_state_in_the_processs_own_memory_passes(tmp_path, machine):
    assert findings_of(machine, tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (InSharedMemory, "must share no memory or file"),
        (MergesBuffer, "the state after save, which must change nothing"),
        (WithLateFile, "keeps the file 'rows'"),
        (KeepsLoadedFile, "has_forkable_state"),
    ],
)
def test_a_wrong_declaration_fails(tmp_path, machine, expected):
    finding = findings_of(machine, tmp_path / "declared")[0]

    assert expected in f"{finding.what} {finding.observed}"
    undeclared = type("Undeclared", (machine,), {"has_forkable_state": False})
    assert findings_of(undeclared, tmp_path / "undeclared") == []
