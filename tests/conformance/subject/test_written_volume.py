"""The pass of an engine says how many MiB the engine was given."""

from __future__ import annotations

from contextlib import closing

from conformance.plugins.engines import DictEngine, subject_of

from dengine_sm.conformance._search import reach
from dengine_sm.conformance._subject.trial import Trial


def test_a_pass_names_the_most_mib_that_one_engine_was_given(tmp_path):
    with closing(Trial(subject_of(DictEngine), "quick", tmp_path)) as trial, trial.case() as case:
        for writes in 3, 2:
            engine = case.open_engine()
            for _ in range(writes):
                engine.write({b"overwritten": bytes(1 << 20), b"deleted": None})
                engine.reopen()

    reached, missed, _ = reach.lines(trial.reach, "quick", is_command=True)
    assert trial.findings == {}
    assert trial.reach["written_mib"] == 3
    assert "3 MiB written to one engine" in reached
    assert "a rollover or compaction that needs more bytes" in missed
