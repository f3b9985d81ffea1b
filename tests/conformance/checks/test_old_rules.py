"""The kit on new code that serves beside a version in `same_commands_as`."""

from __future__ import annotations

import json
import re

import attrs
import pytest
from conformance.command_lines import run
from conformance.plugins import switches
from conformance.plugins.switches import SECOND_VERSIONS, subject_of
from conformance.trials import after
from support.variants import usually, with_repeats

from dengine_sm import connect
from dengine_sm.conformance._checks.upgrades import check_readable_formats

BROKEN = [name for name, cls in SECOND_VERSIONS.items() if cls.finding]
CORRECT = [name for name in SECOND_VERSIONS if name not in BROKEN]
UNTESTED = "whether the code keeps the rules of 'club/1', as same_commands_as says"


@pytest.fixture
def check(tmp_path, fork_server):
    """Return a function that tests an upgrade, and returns its findings and its other remarks."""

    def check(subject, *, shrinks=False):
        def part(trial):
            trial.shrinking_steps *= shrinks
            trial._is_slow = True  # the examples and a few random histories suffice
            check_readable_formats(trial)

        return after(part, subject, tmp_path / "kit", server=fork_server)

    return check


@pytest.mark.slow
@pytest.mark.parametrize("name", BROKEN)
def test_a_failure_begins_with_its_cause_and_names_the_edit(name, check):
    (finding,), _ = check(subject_of(name))

    assert re.match(SECOND_VERSIONS[name].finding, finding.what)


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(BROKEN, {*BROKEN} - {"LimitsAtOnce", "DrawsCards"}))
def test_twenty_methods_fail_alike(name, check):
    (finding,), _ = check(subject_of(name, methods=20))

    what = finding.what.replace("apply_snapshot_from_file", "load")
    assert re.match(SECOND_VERSIONS[name].finding, what)


@pytest.mark.slow
def test_a_start_that_does_not_convert_the_state_on_disk_fails(check):
    (finding,), _ = check(subject_of("ConvertsOnlySnapshots", methods=20))

    assert "If only the representation is new, let start convert" in finding.what


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(CORRECT, {*CORRECT} - {"InCents", "TimesEachLoad"}))
def test_a_correct_twin_passes(name, check):
    findings, warnings = check(subject_of(name))

    changed = "handle_query(b'all') answers otherwise than in 'club/1', even before the switch"
    assert findings == []
    assert warnings == ([changed] if name == "InCents" else [])


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(CORRECT, {*CORRECT} - {"RecordsAfterTheSwitch"}))
def test_a_correct_twin_with_twenty_methods_passes(name, check):
    findings, _ = check(subject_of(name, methods=20))

    assert findings == []


@pytest.mark.slow
@pytest.mark.parametrize("methods", with_repeats([4, 20], [20]))
@pytest.mark.parametrize(
    "name", usually(["DrawsCards", "ReadsTheClock", "FollowsASet"], "DrawsCards")
)
def test_code_without_the_old_rules_may_convert_in_any_way(name, methods, check):
    findings, _ = check(subject_of(name, methods, is_listed=False))

    assert findings == []


@pytest.mark.slow
def test_a_failure_has_a_short_history_and_points_to_apply(check):
    (finding,), _ = check(subject_of("LimitsAtOnce"), shrinks=True)

    old_commands = [line for line in finding.history if line.endswith("format 'club/1'")]
    assert len(old_commands) == 2
    assert finding.observed.endswith("is rejected")
    assert "def apply" in finding.source


def test_old_rules_without_the_earlier_class_are_not_tested(check):
    subject = attrs.evolve(subject_of("LimitsAtOnce"), earlier_versions=[])

    assert check(subject) == ([], [UNTESTED])


@pytest.mark.slow
def test_a_stored_snapshot_tests_the_load_but_not_the_old_rules(check, tmp_path):
    with connect(switches.First, tmp_path / "data").serve() as first:
        first.execute(b"join ann")
    subject = attrs.evolve(subject_of("DrawsCards"), earlier_versions=[tmp_path / "data"])

    (finding,), remarks = check(subject)

    assert re.match(switches.DrawsCards.finding, finding.what)
    assert UNTESTED in remarks


@pytest.mark.slow
def test_a_new_command_at_which_the_old_code_raises_is_left_out_with_a_warning(check):
    class Raises(switches.First):
        def apply(self, command):
            if command.startswith(b"card"):
                raise KeyError(command)
            return super().apply(command)

    subject = attrs.evolve(subject_of("LimitsAtOnce"), earlier_versions=[Raises])

    (finding,), (warning,) = check(subject)

    assert re.match(switches.LimitsAtOnce.finding, finding.what)
    assert warning.startswith("'club/1' raises at b'card ")


@pytest.mark.slow
def test_what_the_old_snapshot_loses_is_no_fault_of_the_new_code(check):
    class Forgets(switches.First):
        def save(self, path):
            path.write_text(json.dumps(dict.fromkeys(self.paid, 0)))

    subject = attrs.evolve(subject_of("Second"), earlier_versions=[Forgets], load=None)

    findings, remarks = check(subject)

    assert findings == []
    assert "whether load converts 'club/1' alike on all hosts" in remarks


@pytest.mark.slow
@pytest.mark.exhaustive
def test_each_report_has_the_warning_of_a_changed_query(tmp_path):
    plugin = "conformance.plugins.switches:InCents --earlier=conformance.plugins.switches:First"
    examples = "--command 'join ann' --command 'pay ann 5' --query all"
    options = "--profile quick --json out.json --report out.html -- -k snap_2"

    finished = run(f"dengine-sm conformance {plugin} {examples} {options}", tmp_path)

    (clause,) = json.loads((tmp_path / "out.json").read_text())["clauses"]
    (warning,) = clause["warnings"]
    assert clause["outcome"] == "passed"
    assert f"SNAP-2: warning: {warning['what']}" in finished.stdout
    assert warning["remedy"] in (tmp_path / "out.html").read_text()
