"""A failure leads to its cause, and the summary of a pass has no noise."""

import json
import re

import attrs
import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import run
from conformance.trials import after

from dengine_sm import SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.optional_methods import reproducible_snapshots
from dengine_sm.conformance._commands.times import DAY_MS, shown_duration
from dengine_sm.conformance._harness.findings import describe_error, shown
from dengine_sm.conformance._harness.history import Step
from dengine_sm.conformance._life import twin
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject.source import source_of
from dengine_sm.conformance._subject.subject import Subject

LAMP = """
from dengine_sm import Rejected, SimpleStateMachine

class Base(SimpleStateMachine):
    count = 0

    def query(self, query):
        return b"overridden"

    def save(self, path):
        if self.count < 0:
            raise ValueError("extended")
        path.write_text(str(self.count))

    def load(self, path):
        self.count = int(path.read_text())

class Lamp(Base):
    def apply(self, command):
        if command not in (b"switch on", b"repair now"):
            raise Rejected("unknown")
        self.count += 1
        return b"%d" % self.count

    def query(self, query):
        return b"%d" % self.count

    def save(self, path):
        super().save(path)
"""


@pytest.mark.slow
def test_a_summary_leaves_out_what_the_json_keeps(tmp_path):
    (tmp_path / "lamp.py").write_text(LAMP)
    examples = "switch on", "switch up", "nonsense", "repair later"
    options = " ".join(f"--command '{one}'" for one in examples)
    options += " --query count --profile quick --json report.json -- -k apply_4 "
    options += briefly("FIRST/examples", "APPLY-4/cut_a_long_log")

    output = run(f"dengine-sm conformance lamp:Lamp {options}", tmp_path).stdout

    assert {*re.findall("never accepted: b'(.*?)'", output)} == {*examples[1:]}
    assert re.findall(r"lamp.py:\d+: (.*)", output) == ['raise ValueError("extended")']
    assert re.search(r"early in a long log, [\d,]+ entries/s; at its end, [\d,]+ entries/s", output)

    report = json.loads((tmp_path / "report.json").read_text())
    assert (len(report["exercised"]["never_accepted"]), len(report["never_ran"])) == (3, 2)


class LoadsNoStep(SimpleStateMachine):
    has_reproducible_snapshots = True

    def __init__(self):
        self.count = self._step = 0

    def apply(self, command):
        self._step += 1
        self.count += self._step

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(f"count {self.count}")

    def load(self, path):
        self.count = int(path.read_text().split()[1])


def forgetful_subject():
    workload = Workload("counts", [b"add"], queries=[b"any"])
    return Subject(LoadsNoStep, Survives.NOTHING, workload, forgetful_subject)


@pytest.mark.slow
@pytest.mark.parametrize("check", [reproducible_snapshots, twin.live_beside_a_twin])
def test_unequal_snapshots_show_what_differs(check, tmp_path, fork_server, monkeypatch):
    monkeypatch.setattr(
        twin, "histories", lambda _: [[*map(Step, ["commands", "restore", "commands"])]]
    )
    sources = []
    causes = []

    def unshrunk(trial):
        trial.shrinking_steps = 0
        check(trial)
        for one in trial.findings.values():
            causes.append(with_lost_attributes(trial, attrs.evolve(one, clause="SNAP-3")).cause)
        sources.extend(source_of(one, "DET-1", trial.unstarted) for one in trial.findings.values())

    (finding,), _ = after(unshrunk, forgetful_subject(), tmp_path, server=fork_server)

    assert "the other's has b'count " in finding.history[-1]
    assert causes[0].startswith("self._step differs after")
    assert re.findall(r"def (\w+)", sources[0]) == ["save", "load"]


@pytest.mark.parametrize("length", [370, 5000])
def test_a_long_assertion_keeps_its_line(length):
    with pytest.raises(AssertionError) as raised:
        raise AssertionError("x" * length)

    text = describe_error(raised.value)

    assert shown(text) == text
    assert text.endswith(f"({__file__}:{raised.tb.tb_lineno})")


def test_a_wait_is_shown_in_words():
    observed = [*map(shown_duration, [0, 61_010, 366 * DAY_MS])]

    assert observed == ["0 ms", "1 minute 1 second 10 ms", "366 days"]
