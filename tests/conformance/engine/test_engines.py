"""The kit fails broken storage engines, and passes sound ones with unusual habits."""

from __future__ import annotations

import re
import time
from contextlib import closing
from pathlib import Path

import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import run as run_command
from conformance.plugins import broken_engines, engines, layered
from conformance.plugins.broken_engines import BROKEN_ENGINES, PARTS, NeverOpensAfterAPowerFailure
from conformance.plugins.engines import subject_of
from conformance.trials import ShortTrial

from dengine_sm import Backend
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks import isolation
from dengine_sm.conformance._harness.fork_server import ForkServer
from dengine_sm.conformance._subject import subject
from dengine_sm.conformance._subject.key_value_workload import key_value_workload
from dengine_sm.conformance._subject.observers import NEEDS_THREADS
from dengine_sm.conformance._subject.probes import Probes
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS

ONE_OF_EACH_PART = {part: engine for engine, part in reversed(BROKEN_ENGINES.items())}


HELD = """
import pytest
from conformance.plugins.broken_engines import RenewsViewsAfterFiveSeconds
from conformance.plugins.engines import subject_of
from dengine_sm.conformance import StateMachineTests

class TestHeld(StateMachineTests):
    @pytest.fixture
    def subject(self):
        return subject_of(RenewsViewsAfterFiveSeconds)
"""


@pytest.fixture
def trial_of(tmp_path, fork_server):
    def create(engine):
        trial = Trial(subject_of(engine), "quick", tmp_path, server=fork_server)
        trial.shrinking_steps = 0
        return trial

    return create


@pytest.mark.slow
@pytest.mark.parametrize("engine", BROKEN_ENGINES)
def test_a_broken_engine_is_found(engine, trial_of, tmp_path, fork_server):
    trial, part = trial_of(engine), BROKEN_ENGINES[engine]
    clause, run = PARTS[part]
    trial.probes = Probes(())  # no part needs the source of all broken engines to find a mistake

    run(trial)

    assert trial.findings
    if clause and engine is ONE_OF_EACH_PART[part]:  # the whole check takes longer
        found = set(trial.findings)
        trial.close()
        trial = ShortTrial(trial.subject, tmp_path, fork_server, "|".join(map(re.escape, found)))
        with pytest.raises(pytest.fail.Exception, match=f"^{clause} is broken"):
            CHECKS[clause](None, trial)
        assert found & set(trial.findings)


def test_a_finding_shows_the_write_before_many_reads_and_the_read_that_fails(trial_of):
    trial, keys = trial_of(engines.DictEngine), [b"%d" % number for number in range(100)]

    with trial.case() as case:
        engine = case.open_engine()
        engine.write({b"70": b"stored"})
        engine.rows[b"70"] = b"modelled"
        engine.get(keys)

    (finding,) = trial.findings.values()
    place = f"{engines.__file__}:{engines.DictEngine.get.__code__.co_firstlineno}"
    assert (finding.expected, finding.observed) == ("b'modelled'", f"b'stored' ({place})")
    assert finding.history == (
        "DictEngine.open()",
        "DictEngine.write({b'70': b'stored'})",
        "DictEngine.get(b'70')",
    )


@pytest.mark.slow
def test_the_base_of_the_broken_engines_is_sound(trial_of):
    trial = trial_of(engines.DictEngine)

    for clause, run in PARTS.values():
        if clause not in ("CRASH-1", "CRASH-4", "READ-4", "SHARE-1"):  # it has no files
            run(trial)

    assert trial.findings == {}


def test_space_that_is_freed_late_by_chance_is_not_blamed_on_a_reader(trial_of):
    delays = iter([False, True] * 4)  # Every second state is the one with a reader.

    class SometimesCompactsLate(engines.DictEngine):
        is_late = None

        def __init__(self, directory):
            super().__init__(directory)
            self.garbage = directory / "garbage"

        def write(self, rows):
            if self.is_late is None and b"a" in rows:
                self.is_late = next(delays, False)
                self.garbage.write_bytes(b"x" * (2 << 20) if self.is_late else b"")
            super().write(rows)

    trial = trial_of(SometimesCompactsLate)

    PARTS["idle_readers"][1](trial)

    assert trial.findings == {}
    assert list(delays) == []


@pytest.mark.slow
def test_the_base_of_the_layered_engines_is_sound(trial_of):
    trial = trial_of(layered.Layers)

    for part in "old_state", "each_write", "paused_reads", "paused_writes":
        PARTS[part][1](trial)

    assert trial.findings == {}


@pytest.mark.parametrize(
    ("engine", "part", "needs_threads"),
    [
        (broken_engines.FillsItsCacheAfterTheLock, "paused_reads", True),
        (broken_engines.WritesNotBesideAView, "large_values", True),
        (broken_engines.LimitsTheBytesOfAWrite, "large_values", False),
        (broken_engines.CachesAbsentKeys, "paused_reads", False),
        (broken_engines.PinsNothing, "paused_reads", False),
        (broken_engines.WritesNotAfterAView, "concurrent_writes", False),
    ],
)
def test_a_finding_says_whether_it_needs_two_threads(engine, part, needs_threads, trial_of):
    PARTS[part][1](trial := trial_of(engine))

    (finding,) = trial.findings.values()
    assert any("thread" in line for line in finding.history) == needs_threads
    assert (finding.history[-1] == NEEDS_THREADS) == needs_threads
    assert finding.clause == "READ-1" * needs_threads


def test_a_row_that_returns_is_shown_with_its_writes(trial_of):
    PARTS["old_state"][1](trial := trial_of(layered.DropsDeletionsAboveOldRows))

    (finding,) = trial.findings.values()
    assert finding.expected == "None"
    assert re.fullmatch("  its writes since the old state: .*deleted", finding.history[-1])


@pytest.mark.slow
def test_a_test_class_holds_views_beside_its_other_checks(tmp_path):
    tests = Path(__file__).parents[2]
    (tmp_path / "test_held.py").write_text(f"import sys; sys.path.append({str(tests)!r}){HELD}")
    options = f"-k 'start_3 or read_2' {briefly('START-3', 'READ-2/held_views')}"

    finished = run_command(f"python -m pytest --dengine-sm-profile quick {options}", tmp_path)

    assert "1 failed, 1 passed" in finished.stdout
    assert "View.scan(continued after 6 s and " in finished.stdout


@pytest.mark.parametrize(
    ("engine", "findings"),
    [
        (broken_engines.OnOneServer, []),
        (broken_engines.NamesItsTableByTheLastPartOfThePath, ["a new state beside another"]),
        (broken_engines.DestroysByPrefix, ["reading a state after another was reset fails"]),
    ],
)
def test_a_machine_must_leave_its_neighbours_alone(engine, findings, trial_of):
    trial = trial_of(engine)
    broken_engines.OnOneServer.server.clear()

    isolation.machines(trial)
    isolation.engines(trial)

    assert findings == [*trial.findings][:1]


def test_an_engine_with_views_of_its_own_inherits_no_shared_reader(trial_of):
    with pytest.raises(pytest.skip.Exception, match=r"^not bound: .* open_shared_reader"):
        CHECKS["SHARE-1"](None, trial_of(engines.Paged))


@pytest.mark.slow
def test_scans_may_be_paged(trial_of):
    CHECKS["SNAP-4"](None, trial_of(engines.Paged))


@pytest.mark.slow
def test_a_power_failure_may_break_the_very_first_open(trial_of):
    CHECKS["CRASH-3"](None, trial_of(engines.CreatedInSteps))


@pytest.mark.slow
def test_a_power_failure_may_not_break_a_flushed_store(trial_of):
    with pytest.raises(pytest.fail.Exception, match="CURRENT is empty"):
        CHECKS["CRASH-3"](None, trial_of(NeverOpensAfterAPowerFailure))


@pytest.mark.slow
def test_a_slow_engine_gets_fewer_calls(trial_of):
    class Slow(engines.DictEngine):
        def get(self, key):
            time.sleep(0.01)
            return super().get(key)

    assert trial_of(Slow).if_fast(1000) == 200


@pytest.mark.slow
def test_no_state_is_left_on_a_server(tmp_path, monkeypatch):
    server, root = tmp_path / "server", tmp_path / "root"
    server.mkdir()
    root.mkdir()
    monkeypatch.setenv("TEST_SERVER", str(server))
    on_server = subject_of(engines.OnAServer)

    with closing(ForkServer(on_server.load, "dengine_sm.conformance._suite")) as forks:
        for clause in ("START-2", "APPLY-1", "CRASH-2", "READ-4", "DET-1"):
            CHECKS[clause](None, Trial(on_server, "quick", root, server=lambda _: forks))

            assert list(server.iterdir()) == [], clause


@pytest.mark.parametrize("workload", [key_value_workload, key_value_workload()])
def test_a_backend_gives_its_workload_or_a_function(workload, monkeypatch):
    backend = Backend("mine", subject_of(engines.DictEngine).create, workload=workload)
    monkeypatch.setattr(subject, "find", lambda kind, name: backend)

    assert isinstance(subject.installed_subject("mine", {}).workload, Workload)
