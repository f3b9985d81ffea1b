"""The kit on states that a snapshot, another hash seed or an upgrade changes."""

from __future__ import annotations

import json
import re

import pytest
from conformance.command_lines import install, run, run_here
from conformance.plugins import lives, orders, versions
from conformance.trials import after, with_few_histories
from support.variants import usually, with_repeats

from dengine_sm import connect
from dengine_sm.conformance._checks.counterparts import lost_answers
from dengine_sm.conformance._checks.hash_seeds import vary_the_hash_seed
from dengine_sm.conformance._checks.reloads import _AllAges, reload_and_probe
from dengine_sm.conformance._checks.upgrades import check_readable_formats
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject.subject import Subject

UPGRADES = {one.__name__: one for one in versions.UPGRADES}
REPEATS = """
    Limited SecondBank LosesAll KeepsTheUnit SwapsTwoFields GuessesTheNextNumber DropsEmptyAccounts
""".split()  # noqa: SIM905 - many names
"""Each takes seconds, and another machine reaches the same comparison."""
PLUGIN = """
from conformance.plugins.versions import ConvertsToTuples as Accounts
from dengine_sm import Backend, hookimpl

@hookimpl
def dengine_sm_backends():
    return [Backend("accounts", Accounts, contract_version=2, workload=Accounts.workload)]
"""
OWN_TESTS = """
import pytest
from conformance.plugins.versions import ConvertsToTuples, First
from dengine_sm.conformance import StateMachineTests

class TestMine(StateMachineTests):
    workload, earlier_versions = First.workload, [First]

    @pytest.fixture
    def open_state_machine(self):
        return ConvertsToTuples
"""


def upgrade(cls, root, *earlier, check=check_readable_formats):
    subject = Subject(cls, cls.survives, cls.workload, earlier_versions=earlier)
    return after(check, subject, root / "kit")


def commands_in(finding):
    return re.findall(r"apply\(b'(\w+)", "\n".join(finding.history))


@pytest.mark.slow
def test_an_order_that_a_snapshot_loses_is_found_with_its_command(tmp_path):
    (finding,), _ = after(reload_and_probe, lives.subject_of("RoutesInOrderOfArrival"), tmp_path)

    assert commands_in(finding) == [*["link"] * 4, "route"]
    assert finding.observed.startswith("b'route ")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_lost_order_that_no_answer_shows_passes(tmp_path):
    assert after(reload_and_probe, lives.subject_of("Steps"), tmp_path) == ([], [])


def probe_all_ages(trial):
    _AllAges(trial, has_changed=False).probe()


def explained_after(part, cls, root):
    """Run a part of a check on a class, and return its findings with their causes."""
    findings = []

    def run(trial):
        trial.shrinking_steps = 0
        part(trial)
        findings.extend(with_lost_attributes(trial, found) for found in trial.findings.values())

    after(run, Subject(cls, cls.survives, cls.workload), root)
    return findings


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", with_repeats(orders.BROKEN, ["ExpiresInSortedOrder", "EvictsInReverse", "AddsUpAgain"])
)
def test_a_lost_order_or_another_sum_is_found_with_its_attribute_and_a_remedy(name, tmp_path):
    cls = orders.BROKEN[name]

    (finding,) = explained_after(probe_all_ages, cls, tmp_path)

    assert finding.cause.startswith(f"self.{cls.lost} differs")
    assert ("save the sum" if cls.lost == "total" else "in their order") in finding.advice


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_reloads_try_fractions_where_the_examples_have_whole_amounts(tmp_path):
    (finding,) = explained_after(reload_and_probe, orders.AddsUpJsonAgain, tmp_path)

    assert finding.cause.startswith("self.total differs")


@pytest.mark.slow
@pytest.mark.parametrize("name", usually(orders.CORRECT, "ExpiresByAHeap"))
def test_another_order_or_sum_that_no_answer_shows_passes(name, tmp_path):
    cls = orders.CORRECT[name]

    assert after(probe_all_ages, Subject(cls, cls.survives, cls.workload), tmp_path) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "call"),
    [("LoadsNoJoin", "load"), ("LoadsTuples", "apply")],
)
def test_an_exception_is_shrunk_and_names_its_call(name, call, tmp_path):
    (finding,), _ = after(reload_and_probe, lives.subject_of(name), tmp_path)

    assert finding.what == f"another machine: {call} fails"
    assert len(commands_in(finding)) <= 3


@pytest.mark.slow
def test_the_order_of_a_set_is_found(tmp_path, fork_server):
    subject = lives.subject_of("OrdersItsNames")

    (finding,), _ = after(vary_the_hash_seed, subject, tmp_path, server=fork_server)

    assert finding.what == "result of an entry in a process with another hash seed"
    assert commands_in(finding)[-1] == "route"


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(UPGRADES, REPEATS))
def test_only_a_faulty_upgrade_fails(name, tmp_path):
    cls = UPGRADES[name]
    expected = getattr(cls, "finding", None)
    check = with_few_histories(check_readable_formats) if expected else check_readable_formats

    findings, _ = upgrade(cls, tmp_path, cls.earlier, check=check)

    assert expected in str(findings) if expected else findings == []


@pytest.mark.parametrize(
    ("answer", "converted", "is_lost"),
    [
        (b'{"cents": %d00, "count": %d}', lambda euros: (euros, 0), False),
        (b'{"cents": %d00, "count": %d}', lambda euros: (0, euros), True),
        (b"%d EUR in %d payments", lambda euros: (euros, min(euros, 1)), False),
        (b"%d EUR in %d payments", lambda euros: (euros % 3, 0), True),
    ],
)
def test_only_what_the_earlier_version_has_shown_must_be_kept(answer, converted, is_lost):
    states = [(euros, count) for euros in range(1, 6) for count in range(1, 4)]
    old = [{"total": b"%d" % euros} for euros, _ in states]
    replayed = [{"total": answer % state} for state in states]
    upgraded = [{"total": answer % converted(euros)} for euros, _ in states]

    assert any(lost_answers(old, replayed, upgraded)) == is_lost


def test_a_format_without_an_earlier_version_is_not_tested(tmp_path):
    assert upgrade(versions.Limited, tmp_path) == ([], ["the upgrade from 'accounts/1'"])


@pytest.mark.slow
def test_an_earlier_class_that_always_raises_tests_nothing(tmp_path):
    class Broken(versions.First):
        def apply(self, command):
            raise KeyError

    assert upgrade(versions.Limited, tmp_path, Broken) == ([], ["the upgrade from 'accounts/1'"])


@pytest.mark.parametrize("pattern", ["data", "data/snapshots/*"])
def test_a_stored_snapshot_must_not_load_as_the_empty_state(pattern, tmp_path):
    with connect(versions.First, tmp_path / "data").serve() as first:
        first.execute(b"open ann")
    path = max(tmp_path.glob(pattern))

    sound, faulty = (upgrade(cls, tmp_path, path) for cls in (versions.InCents, versions.LosesAll))

    assert sound == ([], ["whether a snapshot of 'accounts/1' is converted without a loss"])
    assert [one.observed for one in faulty[0]] == ["it is empty"]


def test_a_directory_without_a_snapshot_fails(tmp_path):
    (finding,), _ = upgrade(versions.Limited, tmp_path, tmp_path)

    assert "expected a data directory with a snapshot" in finding.observed


@pytest.mark.slow
@pytest.mark.parametrize("check", with_repeats(["start_1", "snap_2"], ["snap_2"]))
def test_the_command_takes_an_earlier_class(check, tmp_path):
    install(tmp_path, "accounts", PLUGIN)
    earlier = "--earlier=conformance.plugins.versions:First"
    options = f"--profile quick --json out.json -- -k {check}"

    run(f"dengine-sm conformance accounts {earlier} {options}", tmp_path)

    (clause,) = json.loads((tmp_path / "out.json").read_text())["clauses"]
    assert ("'tuple' object" in str(clause["findings"])) == (check == "snap_2")
    assert earlier in clause["reproduce"]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_test_class_takes_an_earlier_class(tmp_path):
    (tmp_path / "test_mine.py").write_text(OWN_TESTS)

    assert "'tuple' object" in run("pytest test_mine.py -k snap_2", tmp_path).stdout


@pytest.mark.slow
def test_the_command_refuses_an_earlier_version_that_does_not_exist(tmp_path):
    finished = run_here("dengine-sm conformance file --earlier no/such/directory", tmp_path)

    assert finished.exit_code == 3
    assert "--earlier no/such/directory: expected MODULE:CLASS" in finished.stderr
