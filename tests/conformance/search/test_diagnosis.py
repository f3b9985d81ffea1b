"""Where two replicas differ, a failure names both, and says if only a clock explains it."""

from itertools import count

import pytest

from dengine_sm import Entry, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._harness.findings import CLAUSES, failure_text
from dengine_sm.conformance._search.diagnosis import Diagnosis
from dengine_sm.conformance._search.histories import History
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

TICKS = count()


class Forgetful(SimpleStateMachine):
    total = 0

    def apply(self, command):
        self.total += 1

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.touch()

    def load(self, path):
        pass


class HasAHiddenClock(Forgetful):
    def apply(self, command):
        return b"%d" % next(TICKS)


@pytest.mark.parametrize(
    ("machine", "first", "second", "cause"),
    [
        (HasAHiddenClock, "the first instance", "the second instance", ["cause only a clock"]),
        (
            Forgetful,
            "the replica that kept running",
            "a replica that installed a snapshot",
            [],
        ),
    ],
)
def test_both_sides_and_the_cause_are_named(tmp_path, machine, first, second, cause):
    workload = Workload("sum", [b"1"], queries=[b"total"])
    trial = Trial(Subject(machine, Survives.NOTHING, workload), "quick", tmp_path)
    diagnosis = Diagnosis(trial, History([Entry(1, 1, 1, 1, b"1"), None]), CLAUSES)

    _, finding = diagnosis.run([Diagnosis.plain_run, Diagnosis.repeated, Diagnosis.with_reloads])

    lines = [" ".join(line.split()) for line in failure_text("DET-1", [finding], "").splitlines()]
    assert lines[3:5] == [f"{first}: {finding.expected}", f"{second}: {finding.observed}"]
    assert cause == [line[:18] for line in lines if line.startswith("cause")]
    report = finding.as_json()
    assert (report["has_reference"], report["sides"]["second"]) == (False, second)


class CountsItsQueries(Forgetful):
    def query(self, query):
        self.total += 1
        return super().query(query)


class AlsoCountsItems(CountsItsQueries):
    def len(self):
        return 1


class HasAHelperNamedLen(CountsItsQueries):
    def len(self, queue):
        return 1


class PlainlyCountsItsQueries:
    snapshot_format = "count/1"
    apply, save, load = Forgetful.apply, Forgetful.save, Forgetful.load
    total = 0

    def query(self, query):
        self.total += 1
        return b"%d" % self.total


@pytest.mark.parametrize(
    ("machine", "reads", "names_len"),
    [
        (CountsItsQueries, {}, False),
        (PlainlyCountsItsQueries, {}, False),
        (HasAHelperNamedLen, {}, False),
        (AlsoCountsItems, {}, True),
        (CountsItsQueries, {"len()": lambda _: 0}, True),
    ],
)
def test_a_history_names_len_only_if_the_author_has_written_it(tmp_path, machine, reads, names_len):
    workload = Workload("sum", [b"1"], reads=reads, queries=[b"total"])
    trial = Trial(Subject(machine, Survives.NOTHING, workload), "quick", tmp_path)
    diagnosis = Diagnosis(trial, History([Entry(1, 1, 1, 1, b"1")]), CLAUSES)

    _, finding = diagnosis.run([Diagnosis.plain_run, Diagnosis.repeated, Diagnosis.with_reads])

    history = "\n".join(finding.history)
    assert "query(b'total')" in history
    assert ("len()" in history) == names_len
