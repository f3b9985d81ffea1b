"""DET-1 runs a machine through the life of a real node."""

from __future__ import annotations

import pytest
from conformance.plugins import lives
from support.variants import with_repeats

from dengine_sm.conformance import Workload
from dengine_sm.conformance._harness.findings import require
from dengine_sm.conformance._harness.history import Step, shortest_failure
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS


@pytest.fixture
def trial_of(tmp_path, fork_server):
    return lambda name: Trial(lives.subject_of(name), "quick", tmp_path, server=fork_server)


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(lives.HARMFUL, ["NamesItsFileAfterTheDirectory"]))
def test_a_mistake_shows_on_the_node(name, trial_of):
    trial = trial_of(name)
    trial.shrinking_steps = 0

    with pytest.raises(pytest.fail.Exception, match=lives.HARMFUL[name].finding):
        CHECKS["DET-1"](None, trial)


@pytest.mark.slow
def test_a_machine_that_answers_with_its_entry_passes_and_leaves_no_file(trial_of, tmp_path):
    CHECKS["DET-1"](None, trial_of("Notes"))

    assert [*tmp_path.iterdir()] == []


@pytest.mark.slow
def test_a_clock_is_noticed_in_a_thread_that_start_has_begun(trial_of):
    with pytest.raises(pytest.fail.Exception, match=r"time.time\(\) while applying"):
        CHECKS["DET-2"](None, trial_of("ReadsTheClock"))


@pytest.mark.slow
def test_traffic_gets_a_warning(trial_of):
    CHECKS["DET-2"](None, trial := trial_of("SendsItsNames"))

    assert "in SendsItsNames.key uses a socket" in dict(trial.properties)["warning"]["what"]


def test_a_history_shrinks_to_the_steps_that_cause_the_same_failure():
    def live(history, note):
        names = {step.name for step in history}
        for step in history:
            note(step.name)
        require("the first fault", not {"c", "q"} <= names, "", "")
        require("another fault", "z" in names, "", "")

    (finding,) = shortest_failure(live, [*map(Step, "abcdefghijklmnopqrstuvwxyz")], 600)

    assert (finding.what, finding.history) == ("the first fault", ("c", "q"))


def test_a_workload_needs_reads_or_queries():
    with pytest.raises(TypeError, match="expected reads or queries"):
        Workload("blind", lives.Notes.workload.commands)
