"""Checks that queries change nothing, and that a query or a key may be any bytes."""

from __future__ import annotations

from collections.abc import Sequence

from dengine_sm.conformance._commands.messages import fields_of
from dengine_sm.conformance._commands.mutations import (
    FIXED,
    ODD_KEYS,
    mutants_of,
    truncations,
    with_odd_texts,
)
from dengine_sm.conformance._faults.nondeterminism import apply_watched
from dengine_sm.conformance._harness.findings import Sides, describe_error, shown
from dengine_sm.conformance._subject.large_states import keys_in
from dengine_sm.conformance._subject.subject import key_reads, query_reads
from dengine_sm.conformance._subject.trial import Case, Trial


def change_nothing(case: Case) -> None:
    """Compare a machine that gets queries before each chunk with one that gets them at the end."""
    asked = case.open()
    quiet = case.open(name="a machine that gets no queries")
    sides = Sides("a machine that gets no queries", "a machine that gets them")
    for chunk in case.chunks:
        case.history.append("handle_query(each query)")
        asked.state()
        case.expect_agreement(
            "results after queries", quiet.apply(chunk), asked.apply(chunk), sides
        )
    case.history.append("handle_query(each query)")
    case.expect_same("the state after queries", quiet.state(), asked.state(), sides)


def warn_of_clocks(trial: Trial) -> None:
    """Warn of each query that uses a clock, randomness or anything else besides the state.

    This is no failure, because the query may only be measuring its own duration.
    """
    if trial.subject.load:
        with trial.case(trial.sample(60)) as case:
            [(sources, _)] = trial.spawn(apply_watched, trial.directory(), case.chunks, True)
            for what, place in sources.items():
                trial.warn(
                    f"{place} uses {what}, so replicas may give different answers",
                    "pass the value in the query, or store it in apply",
                )


def _hostile(trial: Trial, originals: Sequence[bytes]) -> list[bytes]:
    fields = [field for original in originals for field in fields_of(original)]
    mutants = [
        mutant for field in fields for mutant in (*mutants_of(field), *with_odd_texts(field))
    ]
    mutants += [cut for original in originals for cut in truncations(original)]
    count = min(trial.if_fast(trial.effort(1000, 10_000, 100_000)), len(mutants))
    drawn = trial.rng.sample(mutants, count)
    return [*originals, b"", *FIXED, *ODD_KEYS, *trial.commands[-50:], *drawn]


def attack(trial: Trial, kind: str) -> None:
    """Make hostile reads, which must get an answer or `QueryError`, and must change nothing.

    `kind` is "query" for `handle_query`, or "key" for `get`. The rest of the log is applied
    afterwards, to reveal hidden changes.
    """
    originals = trial.workload.queries if kind == "query" else keys_in(trial.commands[-20:])[:20]
    hostile = (query_reads if kind == "query" else key_reads)(_hostile(trial, originals))

    def run(case: Case) -> None:
        driver = case.open(applied=case.chunks[: case.half])
        half = case.half
        before = driver.state()
        for name, read in hostile.items():
            case.history = [f"entries 1 to {case.ends[half]} are applied", shown(name)]
            try:
                answer = read(driver.machine)
            except Exception as exc:
                answer = describe_error(exc)

            if not (isinstance(answer, bytes | type) or (kind == "key" and answer is None)):
                case.expect(f"a hostile {kind}", "an answer, or QueryError", answer)

            sides = Sides(f"before the {kind}", "after it")
            case.expect_same(f"the state after a hostile {kind}", before, driver.state(), sides)
            if case.findings:
                return

        case.history = [f"{len(hostile)} hostile reads are made"]
        case.apply(driver, *case.chunks[half:])
        case.expect_state("the state after hostile reads", driver, case.last_id)

    trial.attempt(run, trial.sample(60))
