"""The DET checks: replicas that apply the same log must have the same results and state."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

from dengine_sm._adapters.simple.adapter import alarm_of
from dengine_sm.conformance._checks import hash_seeds
from dengine_sm.conformance._checks.deadlines import check_deadlines
from dengine_sm.conformance._faults.nondeterminism import apply_watched
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._life.twin import live_beside_a_twin
from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.trial import Case, Trial, check
from dengine_sm.entries import EntryBlock
from dengine_sm.kv import CompareAndSwap, Put, encode_command


class DeterminismChecks:
    """The checks of DET-1 to DET-3."""

    @check("DET-1")
    def test_det_1_replicas_agree(self, trial: Trial) -> None:
        """Compare a real node with a reference replica, under another hash seed and time zone.

        The node runs in other processes, and the reference replica gets only its log entries. The
        node also meets reads, snapshots, purges, cancelled calls, kills, restores, large values,
        long gaps in time, and a directory whose name a URI, a glob or SQL must escape.

        The check fails if a result, a read or a reproducible snapshot differs, if a call raises, or
        if the node finds a state or a snapshot unusable. Other hash seeds find answers that follow
        the order of a set. For a `Machine`, the check only replays a log in another process.
        """
        if not trial.logs_effects:
            live_beside_a_twin(trial)
            if not (trial.findings or trial.is_only_an_engine):
                hash_seeds.vary_the_hash_seed(trial)
            return

        # A machine whose log holds the effects of commands, such as a `Machine`, gets only a replay
        # of its log. The library stores its state, and a real node would run the commands with
        # their timers.
        chunks = trial.sample(trial.effort(400, 2000, 20_000))
        trial.attempt(partial(hash_seeds.compare, 1), chunks)

    @check("DET-2")
    def test_det_2_applying_looks_at_the_log_alone(self, trial: Trial) -> None:
        """Apply a log, and detect any use of clocks, randomness, environment, files or network.

        Traffic on a socket that was open before gets a warning, because the machine may keep its
        state on a server. Imports, logging, time zones and installed packages' data are allowed.
        SQLite's clock and random functions count too, also in a `DEFAULT`, a trigger or a view.
        """
        with trial.case(trial.sample(trial.effort(200, 1000, 10_000))) as case:
            for place in sorted(expect_log_alone(case, case.chunks)):
                trial.warn(
                    f"{place} uses a socket while applying, as every replica and replay will",
                    "move this call out of apply, unless it only reaches the machine's own storage",
                )

    @check("DET-3")
    def test_det_3_expiry_follows_the_log(self, trial: Trial) -> None:
        """Let keys and sessions expire, one by one and many at once, while wall clocks jump.

        Replicas must also agree on the optional `next_deadline` after a restart and an install.
        With `on_deadline`, it must change nothing and not follow the wall clock, and no deadline
        may stay due.
        """
        if alarm_of(trial.unstarted) is not None:
            check_deadlines(trial)
            return

        if not trial.is_key_value:
            if trial.logs_effects or not hasattr(trial.unstarted, "next_deadline"):
                not_bound("the machine is not key-value, and has no deadlines of its own")
            trial.explore(_keep_deadlines)
            if not trial.workload.model:
                trial.partly_tested("what expires when", "give Workload.model")
            return

        def run(case: Case) -> None:
            driver = case.open()
            model = KeyValueModel()
            for chunk in case.chunks:
                case.apply(driver, chunk)
                case.expect_state("the state", driver, chunk.last_id)
                for entry in chunk:
                    model.apply(entry)
                due = model.next_deadline()
                if driver.has_deadlines and due is not None:
                    observed = driver.machine.next_deadline()
                    if observed is None or observed > due:
                        case.expect("next_deadline()", f"at most {due}", observed)

        trial.explore(run)

        keys = [b"%d" % number for number in range(300)]
        together = [(encode_command(Put(key, b"1", 10)), 0) for key in keys]
        again = [(encode_command(CompareAndSwap(key, None, b"2")), 0) for key in reversed(keys)]
        trial.attempt(run, [together, [(b"", 10)], again[:100], again[100:]])


def expect_log_alone(case: Case, chunks: Sequence[EntryBlock]) -> set[str]:
    """Apply chunks in another process, and note a finding for each source of nondeterminism.

    Return the source lines that have sent or received on a socket that was open before.
    """
    [(sources, traffic)] = case.trial.spawn(apply_watched, case.trial.directory(), chunks)
    case.note_log(chunks)
    for what, place in sources.items():
        expected = "only the command, the state, and the entry with its time_ms"
        case.add(f"{what} while applying", expected, place)
    return cast("set[str]", traffic)


def _keep_deadlines(case: Case) -> None:
    """Expect replicas to agree on `next_deadline()`, also after a restart or a snapshot install."""
    replicas = Replicas(case, {"next_deadline()": lambda machine: machine.next_deadline()})
    for chunk in case.chunks:
        case.expect_results(chunk, replicas.apply(chunk))
        case.expect_state("the state", replicas.steady)
        replicas.renew()
