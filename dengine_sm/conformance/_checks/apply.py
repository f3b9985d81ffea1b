"""The APPLY checks: results, chunks, and what other threads read while entries are applied."""

from __future__ import annotations

from hypothesis import strategies as st

from dengine_sm.conformance._checks import small_methods
from dengine_sm.conformance._faults.full_disk import OWN_TEST, SIZES, FullDiskOutcome, fill_disk
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._harness.skips import not_injected
from dengine_sm.conformance._subject.observers import log_to_observe, matching_ends, observe
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Outcome


def compare_indices(case: Case) -> None:
    """Expect a result for each entry, with that entry's index."""
    driver = case.open()
    for chunk in case.chunks:
        results = driver.apply(chunk)
        expected = [entry.index for entry in chunk]
        case.expect("indices of the results", expected, [result.index for result in results])


def keep_the_books(trial: Trial) -> None:
    """Test the bookkeeping methods, such as `entry_term`."""
    entries = trial.if_fast(trial.effort(60, 300, 3000))
    trial.attempt(small_methods.expect_bookkeeping, trial.sample(entries))


def read_between_two_ids(trial: Trial) -> None:
    """Expect a read in another thread to show a state between two `last_applied()`."""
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


def fail_a_chunk(trial: Trial) -> None:
    """Expect a chunk that fails on a full disk to change nothing."""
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


def compare_chunks(case: Case) -> None:
    """Compare the results and the state after each chunk with the expected ones."""
    driver = case.open()
    for chunk in case.chunks:
        case.apply(driver, chunk)
        case.expect_state("the state", driver, chunk.last_id)


def damage_commands(trial: Trial) -> None:
    """Apply damaged and empty commands; a rejected one must leave the state unchanged."""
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


def _damage(command: bytes, at: int, replacement: bytes) -> bytes:
    return command[:at] + replacement + command[at + 1 :]
