"""The APPLY checks: results, chunks, and what other threads read while entries are applied."""

from __future__ import annotations

from hypothesis import strategies as st

from dengine_sm.conformance._checks import hostile_commands, size_checks, small_methods
from dengine_sm.conformance._engine import operations, past
from dengine_sm.conformance._engine.operations import run_on_engine
from dengine_sm.conformance._faults.full_disk import OWN_TEST, SIZES, FullDiskOutcome, fill_disk
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._harness.skips import not_injected
from dengine_sm.conformance._subject.observers import log_to_observe, matching_ends, observe
from dengine_sm.conformance._subject.trial import Case, Trial, check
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
                case.expect(
                    "indices of the results", expected, [result.index for result in results]
                )

        trial.explore(run)

    @check("APPLY-2")
    def test_apply_2_state_and_last_applied_change_together(self, trial: Trial) -> None:
        """Read from threads while entries are applied; compare each read with `last_applied()`.

        A read must show a state between the `last_applied()` just before it and that just after it.

        `is_empty` must agree with `len`, and `entry_term` with the log, though a term may be
        `None`. `update_last_applied` and `persist_last_applied` must accept the current id, and
        must never change `last_applied()`.
        """
        entries = trial.if_fast(trial.effort(60, 300, 3000))
        trial.attempt(small_methods.expect_bookkeeping, trial.sample(entries))
        with trial.case(log_to_observe(trial)) as case:
            for observation in observe(case):
                if observation.error:
                    continue  # READ-1 reports a read that raises

                for last in {observation.before, observation.after} - case.end_ids:
                    case.expect("last_applied() in another thread", "the end of a chunk", str(last))

                matching = matching_ends(case, observation)
                is_between = any(
                    observation.before.index <= end <= observation.after.index for end in matching
                )
                if matching and not is_between:
                    between = f"a value between {observation.before} and {observation.after}"
                    observed = f"{observation.value!r}, the value at index {matching[-1]}"
                    case.expect(f"{observation.name} between two last_applied()", between, observed)

    @check("APPLY-3", needs=Survives.KILL)
    def test_apply_3_a_failed_chunk_changes_nothing(self, trial: Trial) -> None:
        """Let writes fail while a chunk is applied, and read the state after.

        If the plugin buffers its writes, so that no chunk fails, the clause is not tested. The
        verdict can still be `passed`.
        """
        has_failed = False
        for size in SIZES:
            with trial.case(trial.sample(100)) as case:
                process = trial.spawn(fill_disk, trial.directory(), case.chunks, size)
                failure: FullDiskOutcome = next(process)
                if failure.call == "apply_chunk":
                    has_failed = True
                    case.history = [f"apply_chunk() with a full disk: {failure.error}"]
                    last, state = failure.before
                    last_after, state_after = failure.after
                    case.expect("last_applied()", last, last_after or last)
                    for name, value in state_after.items():
                        sides = Sides("before the failed chunk", "after it")
                        case.expect_agreement(name, state[name], value, sides)

        if not has_failed:
            not_injected("apply_chunk() does not fail when no file can grow", OWN_TEST)

    @check("APPLY-4")
    def test_apply_4_chunks_do_not_matter(self, trial: Trial) -> None:
        """Compare chunks with the same entries applied one at a time; vary an engine's writes.

        The check also builds a large state with the workload's `grow`, of which `len`, `get` and
        the pages of `scan_prefix` must miss no item. It prints the apply rate near the first and
        the last item. The rate never fails the check, but a steep drop suggests that each chunk
        copies or rewrites the state.

        In an engine, it finds a large write that readers see in part, a deleted or overwritten row
        that returns after flushes and restarts, a cache that goes stale when a file or a slot is
        used again, and a `get_many` that mishandles absent or repeated keys.
        """
        run_on_engine(trial, operations.many_writes, operations.large_writes)
        run_on_engine(trial, operations.large_values, *past.runs(trial), *past.steady_runs(trial))
        if trial.findings:
            return

        def run(case: Case) -> None:
            driver = case.open()
            for chunk in case.chunks:
                case.apply(driver, chunk)
                case.expect_state("the state", driver, chunk.last_id)

        trial.explore(run)
        if not trial.findings:  # a finding from a short history is easier to understand
            size_checks.cut_a_long_log(trial)

    @check("APPLY-5")
    def test_apply_5_malformed_commands_are_rejected(self, trial: Trial) -> None:
        """Apply damaged and hostile commands; then read, restart and install a snapshot.

        The check finds the fields of the workload's commands, in words, JSON, CBOR or raw bytes.
        The summary says if it has left fields out. It truncates the commands, and replaces each
        field by:

        - every other type, and objects and arrays with missing, extra or repeated items;
        - NaN, infinity, negative and huge numbers, and extreme or impossible dates;
        - empty, long and unusual texts, as with invalid UTF-8, NUL, quotes or line separators;
        - deeply nested values.

        A machine may accept or reject each of them, but must not raise. Afterwards all replicas
        must give the same results and state, which finds a cache or a counter that survives a
        rollback. A rejection must also keep the effects of earlier entries of its chunk.

        A subclass of the key-value machine gets only a sample of these commands, and a `Machine`
        gets no replaced fields.
        """
        commands = trial.strategy
        damaged = st.builds(_damage, commands, st.integers(0, 99), st.binary(max_size=2))

        def run(case: Case) -> None:
            driver = case.open()
            previous_times = (-1, -1)
            for entry in case.log:
                before = driver.state()
                times = (entry.time_ms, entry.elapsed_ms)
                is_still = previous_times == times and not driver.is_due(entry.elapsed_ms)
                (result,) = driver.apply([entry])
                if trial.workload.model:
                    case.expect_results([entry], [result])

                case.expect("last_applied()", entry.index, driver.last_applied().index)
                if is_still and (not entry.data or result.outcome is Outcome.REJECTED):
                    what = f"state after {'a rejected' if entry.data else 'an empty'} entry"
                    sides = Sides("before the entry", "after it")
                    case.expect_same(what, before, driver.state(), sides)

                previous_times = times

        trial.explore(run, commands | damaged | damaged | st.just(b""))
        # The rest is not needed for an engine, which parses no commands. READ-3 tests its keys.
        if trial.is_only_an_engine:
            return

        if trial.is_key_value or trial.logs_effects:
            hostile_commands.attack_at_once(trial)
        else:
            hostile_commands.attack_each_field(trial)
            hostile_commands.attack_within_chunks(trial)
            hostile_commands.look_for_traces(trial)


def _damage(command: bytes, at: int, replacement: bytes) -> bytes:
    return command[:at] + replacement + command[at + 1 :]
