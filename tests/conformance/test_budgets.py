"""A machine whose commands get slower as its state grows gets shorter chains and logs."""

from __future__ import annotations

from contextlib import closing

from dengine_sm import SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


def test_a_read_of_the_entry_copies_nothing_as_on_a_node(tmp_path):
    class Reader(SimpleStateMachine):
        snapshot_format = "reader/3"

        def apply(self, command):
            return f"{self.entry.format} {self.entry is self.entry}".encode()

        query = save = load = apply

    subject = Subject(Reader, Survives.NOTHING, Workload("reader", [b"read"], queries=[b""]))

    with closing(Trial(subject, "quick", tmp_path)) as trial, trial.case(trial.sample(1)) as case:
        (result,) = case.open().apply_all(case.chunks)

    assert result.value == b"reader/3 True"
    assert case.chunks[0].format == ""
