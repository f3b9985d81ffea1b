"""The process that holds views may be awaited by more than one check."""

import pytest
from conformance.plugins.segments import SegmentEngine, subject_with
from conformance.trials import after

from dengine_sm.conformance._engine import long_views, operations


@pytest.mark.slow
def test_a_second_wait_for_the_held_views_is_no_finding(tmp_path, fork_server):
    def wait_twice(trial):
        long_views._started[trial] = trial.spawn(
            long_views._hold_elsewhere, trial.directory(), 0, 0
        )
        operations.run_on_engine(trial, long_views.held_views, long_views.held_views)

    findings, _ = after(wait_twice, subject_with(SegmentEngine, ""), tmp_path, server=fork_server)

    assert not findings
