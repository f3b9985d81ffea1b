"""Kills, views and reloads meet large states, large values and related items."""

import json
import re

import pytest
from conformance.plugins import compacting, lives
from conformance.plugins.engines import DictEngine, DictView, subject_of
from conformance.plugins.lists import Lists, commands_in
from conformance.trials import after
from support.effort import EFFORT

from dengine_sm import Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks import crash, each_command, reloads, size_checks
from dengine_sm.conformance._engine import faults, operations, past
from dengine_sm.conformance._harness.shrinking import shortened
from dengine_sm.conformance._life.twin import live_beside_a_twin
from dengine_sm.conformance._subject.shared_histories import NamePool
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (compacting.JournalTally, []),
        (compacting.CompactsInPlace, ["CRASH-2"]),
        (compacting.DeletesBeforeItRenames, ["CRASH-2"]),
        (compacting.TripsOverItsSpareFile, ["FileExistsError"]),
    ],
)
def test_a_machine_is_killed_within_its_compaction(
    machine, expected, tmp_path, fork_server, monkeypatch
):
    if expected:  # A busy host must not use up the budget before the kill that shows the mistake.
        monkeypatch.setattr("dengine_sm.conformance._faults.aimed_kills.work_s", lambda: 0.0)

    def kill(trial):
        crash._kill_in(trial, *crash._long_history(trial))

    findings, _ = after(kill, compacting.tally_subject(machine), tmp_path, server=fork_server)

    assert [one.clause or one.error for one in findings] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (compacting.SyncedTally, []),
        (compacting.RenamesAnUnsyncedFile, ["last_applied() went back after the crash"]),
    ],
)
def test_the_power_fails_within_a_compaction(machine, expected, tmp_path, fork_server):
    def fail(trial):
        with trial.case(*crash._long_history(trial)) as case:
            crash._expect_power_failures(case, crash._rare_flushes(case), 30)

    findings, _ = after(fail, compacting.tally_subject(machine), tmp_path, server=fork_server)

    assert [one.what for one in findings] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "clauses"),
    [(compacting.CheckpointEngine, []), (compacting.EmptiesItsJournalFirst, ["CRASH-2"])],
)
def test_an_engine_is_killed_within_its_compaction(engine, clauses, tmp_path, fork_server):
    subject = subject_of(engine)

    findings, _ = after(faults.kill_in_a_long_history, subject, tmp_path, server=fork_server)

    assert [one.clause for one in findings] == clauses


@pytest.mark.parametrize("size", [4096, 65_536, 500_000])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_large_value_changes_under_a_view(size, is_deleted, tmp_path):
    class PinsOnlySmallValues(DictEngine):
        class View(DictView):
            def get(self, key):
                old, new = self.rows.get(key), self.engine.rows.get(key)
                is_lost = new is None if is_deleted else len(new or b"") > size
                return new if is_lost and len(old or b"") > size else old

    def run(trial):
        operations.run_on_engine(trial, past.each_write_beside_a_view)

    (finding,), _ = after(run, subject_of(PinsOnlySmallValues), tmp_path)

    assert finding.what == "a value of View.get()"


def lists_subject(machine):
    workload = Workload("lists", [b"new a", b"add a x"], {"all": lambda one: one.get(b"all")})
    return Subject(machine, Survives.NOTHING, workload)


class SharesListsAmongMany(Lists):
    def own(self, lists, name, verb):
        return lists[name] if len(lists) > 1000 else super().own(lists, name, verb)


class SharesListsOfLongTexts(Lists):
    def own(self, lists, name, verb):
        return lists[name] if len(repr(lists[name])) > 65_536 else super().own(lists, name, verb)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [SharesListsAmongMany, SharesListsOfLongTexts])
def test_a_command_overtakes_the_snapshot_of_a_large_state(machine, tmp_path):
    def run(trial):
        trial.shrinking_steps = 0
        each_command.snapshot_before_each_command(trial)

    (finding,), _ = after(run, lists_subject(machine), tmp_path)

    assert (finding.what, finding.clause) == ("a snapshot that a later chunk has overtaken", "")


def test_a_snapshot_that_is_wrong_without_any_overlap_breaks_snap_2(tmp_path):
    class LoadsNoItems(Lists):
        async def apply_snapshot_from_file(self, metadata, snapshot_path):
            await super().apply_snapshot_from_file(metadata, snapshot_path)
            self.state = self.state[0], {name: [] for name in self.state[1]}

    subject = lists_subject(LoadsNoItems)

    (finding,), _ = after(each_command.snapshot_before_each_command, subject, tmp_path)

    assert finding.clause == "SNAP-2"


@pytest.mark.slow
def test_a_difference_on_a_restored_node_breaks_snap_2(tmp_path, fork_server):
    def run(trial):
        trial.shrinking_steps = 1500
        live_beside_a_twin(trial)

    (finding,), _ = after(run, lives.subject_of("LoadsNoJam"), tmp_path, server=fork_server)

    applied = [line for line in finding.history if line.startswith("apply(")]
    assert (finding.clause, applied) == ("SNAP-2", ["apply(b'put a jam')"])


@pytest.mark.slow
def test_a_finding_among_thousands_of_entries_is_shrunk(tmp_path):
    class ConfusesTwoNamesInAChunk(Lists):
        async def apply_chunk(self, chunk):
            results = await super().apply_chunk(chunk)
            if {b"new k1010", b"new k1050"} <= {entry.data for entry in chunk}:
                del self.state[1]["k1010"]
            return results

    subject = lists_subject(ConfusesTwoNamesInAChunk)

    (finding, *_), _ = after(size_checks.cut_a_long_log, subject, tmp_path)

    assert commands_in(finding) == ["new", "new"]


def test_four_scattered_steps_of_thousands_are_found():
    needed = [100, 900, 1700, 2500]

    assert shortened(range(2600), {*needed}.issubset) == needed


class Routes(SimpleStateMachine):
    """Answers with the first stop between two places that it finds, but saves the stops sorted."""

    def __init__(self):
        self.roads = {}

    def apply(self, command):
        match re.findall("[a-z]+", command.decode("latin-1")):
            case ["road", start, "to", end] if start != end:
                self.roads.setdefault(start, {})[end] = True
                return b"built"
            case ["go", start, "to", end] if start != end:
                stops = [one for one in self.roads.get(start, ()) if end in self.roads.get(one, ())]
                return repr(stops[:1]).encode()
        raise Rejected("expected a verb and two places")

    def query(self, query):
        return json.dumps(self.roads, sort_keys=True).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.roads = json.loads(path.read_text())


ROUTES = Workload("routes", [b"road ulm to hof", b"go ulm to hof"], queries=[b"from ulm"])


def test_a_pool_replaces_the_names_and_keeps_the_keywords(tmp_path):
    pool = NamePool(Trial(Subject(Routes, Survives.NOTHING, ROUTES), "quick", tmp_path))

    verbs, starts, keywords, ends = map(
        set, zip(*map(bytes.split, pool.commands(200)), strict=True)
    )

    assert (verbs, keywords, starts) == ({b"road", b"go"}, {b"to"}, ends)
    assert len(starts) in (4, 5) and len(pool.queries) > 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
def test_a_reload_meets_a_graph_with_two_equal_paths(seed, tmp_path):
    subject = Subject(Routes, Survives.NOTHING, ROUTES)

    (finding,), _ = after(reloads.reload_and_probe, subject, tmp_path, seed=seed)

    assert finding.clause == "SNAP-2"
    assert sum(line.startswith("apply(") for line in finding.history) == 5
