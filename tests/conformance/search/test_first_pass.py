"""One cause gives one finding, under its clause and with the author's line."""

from __future__ import annotations

import json
import re
from contextlib import closing
from pathlib import Path

import pytest
from conformance.brief_runs import briefly, only_stages
from conformance.command_lines import run, run_here
from conformance.plugins import ordinary
from support.effort import EFFORT
from support.variants import with_repeats

from dengine_sm.conformance import Workload
from dengine_sm.conformance._commands.messages import fields_of
from dengine_sm.conformance._commands.variations import other_spellings, renamed, varied
from dengine_sm.conformance._harness.findings import CLAUSES, shown_apart, shown_command
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject.trial import Trial

REPEATS = ["ListsASet", "RollsDiceForLargeOrders", "SavesByValue", "LosesACapacity"]
REPEATS += ["LoadsNoLeadingZero"]
SUITE = """
import pytest
from conformance.plugins import custom, ordinary
from dengine_sm.conformance import StateMachineTests

pytestmark = [pytest.mark.skipif(False, reason="elsewhere"), pytest.mark.skipif("1 == 2")]

class TestClock(StateMachineTests):
    workload = ordinary.subject_of("Shelf").workload

    @pytest.fixture
    def open_state_machine(self):
        return ordinary.ReadsTheClock

class TestKnown(TestClock):
    pass

class TestSkips(TestClock):
    @pytest.fixture(autouse=True)
    def skip(self, request):
        if "det_2" in request.node.name:
            pytest.skip()

class TestExcused(TestClock):
    pass

class TestAnotherMistake(TestSkips):
    workload = ordinary.subject_of("AlsoTimesItself").workload

    @pytest.fixture
    def open_state_machine(self):
        return ordinary.AlsoTimesItself

class TestDurable(StateMachineTests):
    workload = custom.Bank.workload

    @pytest.fixture
    def open_state_machine(self):
        return custom.DurableBank

    def test_declared(self, subject):
        assert subject.survives.value == "kill"
"""
LEAP_DAY = """
import datetime, time
from dengine_sm import SimpleStateMachine
from dengine_sm.conformance import Workload

class Renews(SimpleStateMachine):
    def apply(self, command):
        time.time()
        today = datetime.datetime.fromtimestamp(self.entry.time_ms / 1000, datetime.UTC)
        today.replace(year=today.year + 1)
    def query(self, query): return b""
    def save(self, path): path.write_text("")
    def load(self, path): pass

class TestLeapDay(TestSkips):
    workload = Workload("renewals", commands=[b"renew"], queries=[b""])

    @pytest.fixture
    def open_state_machine(self):
        return Renews
"""
KNOWN_FAILURE = """
import pytest

def pytest_itemcollected(item):
    if "TestKnown::test_det_2" in item.nodeid:
        item.add_marker(pytest.mark.xfail(strict=True))

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and "TestExcused::test_det_2" in item.nodeid:
        report.outcome, report.wasxfail = "skipped", "known"
    return report
"""

RARELY_DISCARDED = """
class Total:
    snapshot_format = "total/1"

    def __init__(self):
        self.total = 0
        self.is_large = False

    def apply(self, command):
        self.total += 1
        self.is_large = self.total > 100

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())
"""


@pytest.fixture
def first_pass(tmp_path, fork_server):
    def search(name, seed=0, clauses=CLAUSES):
        with closing(
            Trial(ordinary.subject_of(name), "quick", tmp_path, seed, fork_server)
        ) as trial:
            with trial.judging(""):
                if finding := (first := FirstPass(trial, clauses)).run():
                    trial.keep([with_lost_attributes(trial, finding)])
                    trial.clause = finding.clause
            return first

    return search


def kit(arguments, directory, tests, options=""):
    command = f"dengine-sm conformance {arguments} --profile quick --json result.json"
    finished = run(f"TMPDIR={directory} {command} -- -k '{tests}' {options}", directory)
    return finished, json.loads((directory / "result.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(ordinary.names_with("expected"), REPEATS))
def test_an_ordinary_mistake_is_found_under_its_clause(name, first_pass):
    clause, pattern = getattr(ordinary, name).expected

    with pytest.raises(
        pytest.fail.Exception, match=f"(?s)^{clause} is broken: .*{pattern}"
    ) as failure:
        first_pass(name)

    assert {*re.findall(r"\w+\.py", str(failure.value))} == {"ordinary.py"}
    assert str(failure.value).count("\n") < 30


@pytest.mark.slow
def test_a_clause_that_is_left_out_hides_no_other_mistake(first_pass):
    with pytest.raises(pytest.fail.Exception, match=r"(?s)^APPLY-5 .*2028-02-29"):
        first_pass("AlsoTimesItself", clauses={*CLAUSES} - {"DET-2"})


@pytest.mark.slow
def test_a_snapshot_that_a_node_discards_in_a_rare_state_fails_snap_2(tmp_path):
    (tmp_path / "rare.py").write_text(RARELY_DISCARDED)
    options = briefly("FIRST/examples", "FIRST/many_items", shrinks=False)

    finished, _ = kit("rare:Total --command 1 --query total", tmp_path, "snap_2", options)

    assert finished.returncode == 1
    assert "a node discards the snapshot" in finished.stdout
    assert "self.is_large has changed" in finished.stdout


@pytest.mark.slow
def test_what_breaks_no_clause_gets_a_warning(first_pass):
    with only_stages("FIRST/examples"):
        first = first_pass("Careless")

    warnings = {clause: what for clause, (what, _) in first.warnings.items()}
    assert warnings["APPLY-5"].endswith("has another result if earlier commands were rejected")
    assert re.search(r"b'all' raises ZeroDivisionError: .*ordinary.py:\d+", warnings["READ-5"])


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(["Till", "Shelf"], ["Shelf"]))
def test_a_correct_machine_passes_and_its_rejected_example_is_named(name, first_pass):
    for seed in range(EFFORT):
        first = first_pass(name, seed)

        counts = first.summary()
        assert min(counts[key] for key in ("accepted", "rejected", "states", "snapshots")) > 20
        assert counts["never_accepted"][-1]["example"] == repr(getattr(ordinary, name).commands[-1])
        assert [*first.warnings] == ["DET-1"] * (name == "Till")  # it returns no answers


@pytest.mark.slow
def test_a_late_finding_is_listed_under_its_cause_with_its_whole_history(tmp_path):
    arguments = "conformance.plugins.ordinary:SavesOnePage --command 'put tea 5' --query all"
    options = briefly("FIRST/examples", "SNAP-1/apply_beside_a_large_state", shrinks=False)

    finished, result = kit(arguments, tmp_path, "snap_1 or snap_2 or det_1", options)

    assert [one["outcome"] for one in result["clauses"]] == ["skipped", "failed", "skipped"]
    assert re.findall(r"^(\S+) is broken", finished.stdout, re.M) == ["SNAP-2"]
    assert "def save" in result["clauses"][1]["findings"][0]["source"]
    history = Path(re.search("the whole history: (.*)", finished.stdout)[1]).read_text()
    assert history.count("apply(b'put ") > 100 > finished.stdout.count("\n")


@pytest.mark.slow
def test_nothing_counts_as_tested_if_no_command_is_accepted(tmp_path):
    arguments = "conformance.plugins.ordinary:ReadsTheClock --command 'putt tea 5' --query al"

    finished, result = kit(f"{arguments} --report page.html", tmp_path, "det_2 or read_5")

    reasons = [one["not_tested"][0]["what"] for one in result["clauses"]]
    assert reasons == ["no query was answered", "no command was accepted"]
    assert (finished.returncode, result["exercised"]["accepted"]) == (0, 0)
    assert "never accepted: b'putt tea 5': 'expected put or take'" in finished.stdout
    assert "expected put or take" in (tmp_path / "page.html").read_text()


def outcomes_of_suite(options, directory):
    (directory / "test_mine.py").write_text(SUITE)
    (directory / "conftest.py").write_text(KNOWN_FAILURE)
    stages = briefly("FIRST/examples", "START-3", "DET-2", shrinks=False)
    output = run(f"pytest -v {options} {stages}", directory).stdout
    return " ".join(re.findall(r"^(?:test_mine\S+|\[gw.*%\]) (\w+)", output, re.M))


@pytest.mark.slow
def test_in_a_suite_a_known_failure_hides_no_test_and_a_class_declares_for_itself(tmp_path):
    tests = "declared or (start_3 or det_2) and (Clock or Known or Skips) or apply_2 and Clock"

    observed = outcomes_of_suite(f"-k '{tests}'", tmp_path)

    assert observed == "PASSED FAILED SKIPPED PASSED XFAIL PASSED SKIPPED PASSED"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("-k 'Excused and (start_3 or apply_2 or det_2)'", "PASSED XFAIL PASSED"),
        pytest.param(
            "-k 'AnotherMistake and (start_3 or apply_5 or det_2)'",
            "PASSED SKIPPED FAILED",
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(
            "-n 1 -k '(Clock or Skips) and (start_3 or det_2)'",
            "PASSED FAILED PASSED SKIPPED",
            marks=pytest.mark.exhaustive,
        ),
    ],
)
def test_only_a_test_that_has_failed_hides_others(options, expected, tmp_path):
    assert expected == outcomes_of_suite(options, tmp_path)


@pytest.mark.slow
def test_a_worker_reports_a_mistake_that_an_excused_one_would_hide(tmp_path):
    (tmp_path / "test_mine.py").write_text(SUITE + LEAP_DAY)
    tests = "LeapDay and (apply_5 or det_2 or crash_1 or crash_2)"
    options = briefly("FIRST/examples", "DET-2", shrinks=False)

    output = run(f"pytest -n 1 -k '{tests}' {options}", tmp_path).stdout

    assert "APPLY-5 is broken: " in output
    assert "DET-2 is broken too" in output
    assert re.search(r"is broken too.* do not apply =+\n\w+: CRASH-1 CRASH-2\n", output, re.S)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("conformance.plugins.ordinary:Shelf", "as in --command 'add 5' --query total"),
        ("conformance.plugins.ordinary:Shelf --query all", "has no commands to test"),
        ("conformance.plugins.ordinary:Shelf --command ''", "an empty command"),
        ("conformance.plugins.ordinary:Shelve --command 5", "has no attribute 'Shelve'"),
        ("conformance.plugins.ordinary:json --command 5", "a custom state machine or an engine"),
        ("conformance.plugins.ordinary:DeletesEmptyValues", "history, which breaks READ-3"),
        ("--log nats --command 5", "only for a custom state machine"),
    ],
)
def test_the_command_says_what_it_needs(arguments, advice, tmp_path):
    finished = run_here(f"dengine-sm conformance {arguments}", tmp_path)

    assert finished.exit_code in (2, 3)
    assert advice in finished.stderr


@pytest.mark.parametrize("commands", [[], b"5", ["5"], {b"5"}])
def test_examples_are_a_list_of_bytes(commands):
    with pytest.raises(TypeError, match="expected commands as a list of bytes"):
        Workload("wallet", commands, queries=[b"total"])


def test_queries_in_the_place_of_reads_are_refused():
    with pytest.raises(TypeError, match=r"or else queries=\["):
        Workload("wallet", [b"5"], [b"total"])


@pytest.mark.parametrize(
    ("example", "variant"),
    [
        (b"5", b"10"),
        (b"put tea 5", "put Zoë 5".encode()),
        (b'{"day":"2024-05-01"}', b'{"day":"2028-02-29"}'),
        (b"sell SKU-07 1.50", b"sell SKU-10 1.50"),
        (b"\x82\x63add\x05", b"\x82\x63add\x0a"),
        (b"\x01\x05", b"\x01\x0a"),
    ],
)
def test_an_example_is_varied_in_its_own_format(example, variant):
    assert variant in varied([example])


@pytest.mark.slow
def test_an_exception_for_another_spelling_is_a_warning(tmp_path, fork_server):
    subject = ordinary.subject_of("RaisesForAnotherCase")

    with closing(Trial(subject, "quick", tmp_path, 0, fork_server)) as trial, trial.judging(""):
        first = FirstPass(trial)
        with only_stages("FIRST/examples", "FIRST/spellings"):
            assert first.short_histories() is None

    what, _ = first.warnings["APPLY-5"]
    assert what.startswith("another spelling of a name raises KeyError: 'b-12'")


@pytest.mark.parametrize(
    ("example", "spellings"),
    [
        (b"sell SKU-07", [b"sell sku-07", b"sell SKU-7", b"sell SKU-007", b"sell SKU07"]),
        ("greet zo\u00eb".encode(), ["greet Zo\u00eb".encode(), "greet zoe\u0308".encode()]),
        (b'{"who": "ann"}', [b'{"who":"ANN"}', b'{"who":" ann"}', b'{"who":"ann "}']),
        (b'{"id": 7}', [b'{"id":"7"}', b'{"id":"07"}', b'{"id":7.0}']),
        (b'{"items": {"tea": "2"}}', [b'{"items":{"TEA":"2"}}', b'{"items":{"tea":2}}']),
        (b"\x82\x63add\x41a", [b"\x82\x63add\x41A"]),
    ],
)
def test_a_value_is_spelled_in_other_ways(example, spellings):
    observed = {one for field in fields_of(example) for one in other_spellings(field)}

    assert set(spellings) <= observed


def test_a_number_in_json_is_renamed_like_a_word():
    assert [renamed(one, "7", "8") for one in (b"get 7", b'{"id":7}')] == [b"get 8", b'{"id":8}']


def test_long_values_are_shown_where_they_differ():
    one, other = shown_apart(*(b"a" * 9000 + word + b"z" * 9000 for word in (b"tea", b"jam")))

    assert ("ateaz" in one, "ajamz" in other, len(one) < 120) == (True, True, True)
    assert shown_command(b"add " + b"9" * 5000) == "b'add ' + b'9' * 5000"
