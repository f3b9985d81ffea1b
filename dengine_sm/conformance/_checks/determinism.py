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
from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock
from dengine_sm.kv import CompareAndSwap, Put, encode_command

NO_DEADLINES = "the machine is not key-value, and has no deadlines of its own"


def replay_elsewhere(trial: Trial) -> None:
    """Apply one log here, and in a process with another hash seed."""
    chunks = trial.sample(trial.effort(400, 2000, 20_000))
    trial.attempt(partial(hash_seeds.compare, 1), chunks)


def watch_while_applying(trial: Trial) -> None:
    """Detect each use of a clock, randomness, the environment, files or the network."""
    with trial.case(trial.sample(trial.effort(200, 1000, 10_000))) as case:
        for place in sorted(expect_log_alone(case, case.chunks)):
            trial.warn(
                f"{place} uses a socket while applying, as every replica and replay will",
                "move this call out of apply, unless it only reaches the machine's own storage",
            )


def wake_on_deadline(trial: Trial) -> None:
    """Let the deadlines of a class with `on_deadline` come."""
    if alarm_of(trial.unstarted) is not None:
        check_deadlines(trial)


def keep_deadlines(trial: Trial) -> None:
    """Compare the `next_deadline` of a custom machine that has no `on_deadline`."""
    if alarm_of(trial.unstarted) is not None:
        return

    if not hasattr(trial.unstarted, "next_deadline"):
        not_bound(NO_DEADLINES)
    trial.explore(_compare_deadlines)
    if not trial.workload.model:
        trial.partly_tested("what expires when", "give Workload.model")


def expire_keys(trial: Trial) -> None:
    """Let the keys of a key-value machine expire, one by one and many at once."""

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


def _compare_deadlines(case: Case) -> None:
    """Expect replicas to agree on `next_deadline()`, also after a restart or a snapshot install."""
    replicas = Replicas(case, {"next_deadline()": lambda machine: machine.next_deadline()})
    for chunk in case.chunks:
        case.expect_results(chunk, replicas.apply(chunk))
        case.expect_state("the state", replicas.steady)
        replicas.renew()
