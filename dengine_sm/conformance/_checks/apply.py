"""APPLY: results, chunks, and what observers see."""

from __future__ import annotations

from hypothesis import strategies as st

from dengine_sm.conformance._checks import small_methods
from dengine_sm.conformance._engine import operations
from dengine_sm.conformance._engine.operations import run_on_engine
from dengine_sm.conformance._faults.full_disk import SIZES, FullDiskOutcome, fill_disk
from dengine_sm.conformance._fuzz import hostile_commands
from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.observers import matching_ends, observe
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._harness.trial import Trial, check
from dengine_sm.conformance._scale import size_checks
from dengine_sm.contract import Outcome, Survives


class ApplyChecks:
    """The checks of APPLY-1 to APPLY-5."""

    @check("APPLY-1")
    def test_apply_1_each_entry_has_its_result(self, trial: Trial) -> None:
        """Compare the indices of entries and results."""

        def run(case: Case) -> None:
            driver = case.open()
            for chunk in case.chunks:
                results = driver.apply(chunk)
                expected = [entry.index for entry in chunk]
                case.expect("indices of the results", expected, [one.index for one in results])

        trial.explore(run)

    @check("APPLY-2")
    def test_apply_2_state_and_last_applied_change_together(self, trial: Trial) -> None:
        """Read from threads while entries are applied; compare with `last_applied()` around it."""
        with trial.case(trial.sample(trial.if_fast(trial.effort(60, 300, 3000)))) as case:
            small_methods.expect_bookkeeping(case)
        with trial.case(trial.sample(trial.effort(300, 2000, 20_000))) as case:
            for seen in observe(case):
                if seen.error:
                    continue  # READ-1
                for last in {seen.before, seen.after} - case.end_ids:
                    case.expect("last_applied() in another thread", "the end of a chunk", str(last))
                matching = matching_ends(case, seen)
                if matching and not any(
                    seen.before.index <= end <= seen.after.index for end in matching
                ):
                    between = f"a value between {seen.before} and {seen.after}"
                    observed = f"{seen.value!r}, the value at index {matching[-1]}"
                    case.expect(f"{seen.name} between two last_applied()", between, observed)

    @check("APPLY-3", needs=Survives.KILL)
    def test_apply_3_a_failed_chunk_changes_nothing(self, trial: Trial) -> None:
        """Let writes fail while a chunk is applied, and read the state after."""
        has_failed = False
        for size in SIZES:
            with trial.case(trial.sample(100)) as case:
                process = trial.spawn(fill_disk, trial.directory(), case.chunks, size)
                failure: FullDiskOutcome = next(process)
                if failure.call == "apply_chunk":
                    has_failed = True
                    case.history = [f"apply_chunk() with a full disk: {failure.error}"]
                    (last, state), (last_after, state_after) = failure.before, failure.after
                    case.expect("last_applied()", last, last_after or last)
                    for name, value in state_after.items():
                        case.expect_agreement(name, state[name], value)
        if not has_failed:
            not_bound("apply_chunk() does not fail when no file can grow")

    @check("APPLY-4")
    def test_apply_4_chunks_do_not_matter(self, trial: Trial) -> None:
        """Compare results and states with those of single entries; vary an engine's writes."""
        run_on_engine(trial, operations.many_writes)
        run_on_engine(trial, operations.large_writes)
        run_on_engine(trial, operations.large_values)

        def run(case: Case) -> None:
            driver = case.open()
            for chunk in case.chunks:
                case.apply(driver, chunk)
                case.expect_state("the state", driver, chunk.last_id)

        trial.explore(run)
        if not trial.findings:  # a short history says more
            size_checks.cut_a_long_log(trial)

    @check("APPLY-5")
    def test_apply_5_malformed_commands_are_rejected(self, trial: Trial) -> None:
        """Apply damaged and hostile commands; then read, restart and install a snapshot."""
        commands = trial.workload.commands
        damaged = st.builds(_damage, commands, st.integers(0, 99), st.binary(max_size=2))

        def run(case: Case) -> None:
            driver = case.open()
            now = (-1, -1)
            for entry in case.log:
                before, times = driver.state(), (entry.time_ms, entry.elapsed_ms)
                is_still = now == times and not driver.is_due(entry.elapsed_ms)
                (result,) = driver.apply([entry])
                if trial.workload.model:
                    case.expect_results([entry], [result])
                case.expect("last_applied()", entry.index, driver.last_applied().index)
                if is_still and (not entry.data or result.outcome is Outcome.REJECTED):
                    what = f"state after {'a rejected' if entry.data else 'an empty'} entry"
                    case.expect_same(what, before, driver.state())
                now = times

        trial.explore(run, commands | damaged | damaged | st.just(b""))
        if trial.is_only_an_engine:  # it parses nothing, and READ-3 gives it hostile keys
            return
        if trial.is_key_value or trial.logs_effects:
            hostile_commands.attack_at_once(trial)
        else:
            hostile_commands.attack_each_field(trial)
            hostile_commands.attack_within_chunks(trial)
            hostile_commands.look_for_traces(trial)


def _damage(command: bytes, at: int, replacement: bytes) -> bytes:
    return command[:at] + replacement + command[at + 1 :]
