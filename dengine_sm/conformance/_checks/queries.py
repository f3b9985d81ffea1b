"""The parts of READ-5: queries change nothing, see whole chunks, and survive any bytes."""

from __future__ import annotations

from dengine_sm.conformance._fuzz.mutations import FIXED, fields_of, truncations
from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.findings import describe_error, shown
from dengine_sm.conformance._harness.observers import expect_whole_chunks
from dengine_sm.conformance._harness.replicas import Replicas
from dengine_sm.conformance._harness.subject import query_reads
from dengine_sm.conformance._harness.trial import Trial


def change_nothing(case: Case) -> None:
    """Compare a machine that is asked after each chunk with one that is asked only at the end."""
    queries = query_reads(case.trial.workload.queries)
    asked, quiet = case.open(), case.open(name="a machine that gets no queries")
    for chunk in case.chunks:
        case.history.append("handle_query(each query, twice)")
        first = asked.state()
        again = {name: read(asked.machine) for name, read in reversed(asked.reads.items())}
        case.expect_same("the state when it is read again", first, again)
        case.expect_agreement("results after queries", quiet.apply(chunk), asked.apply(chunk))
    case.history.append("handle_query(each query)")
    state = asked.state()
    case.expect_same("the state after queries", quiet.state(), state)
    for name in queries:
        if not isinstance(state[name], bytes | type):
            case.expect("the answer to a query", "bytes", f"{name} = {state[name]!r}")


def beside_applying(trial: Trial) -> None:
    """Ask from threads while chunks are applied."""
    with trial.case(trial.sample(trial.effort(300, 2000, 20_000))) as case:
        expect_whole_chunks(case, query_reads(trial.workload.queries))


def hostile_queries(trial: Trial) -> None:
    """Ask damaged queries, and commands as queries; then go on with the log."""
    queries = trial.workload.queries
    mutants = [one for query in queries for field in fields_of(query) for one in field.mutants()]
    trial.rng.shuffle(mutants)
    hostile = [b"", *FIXED, *trial.commands[:50], *(x for one in queries for x in truncations(one))]
    hostile += mutants[: trial.if_fast(trial.effort(1000, 10_000, 100_000))]
    with trial.case(trial.sample(60)) as case:
        replicas, half = Replicas(case), (len(case.chunks) + 1) // 2
        for chunk in case.chunks[:half]:
            replicas.apply(chunk)
        before, machine = replicas.state(), replicas.steady.machine
        for name, read in query_reads(hostile).items():
            case.history = [f"entries 1 to {case.ends[half]} are applied", shown(name)]
            try:
                answer = read(machine)
            except Exception as exc:
                answer = describe_error(exc)
            if not isinstance(answer, bytes | type):
                case.expect("a hostile query", "bytes, or QueryError", answer)
            case.expect_same("the state after a hostile query", before, replicas.state())
            if case.findings:
                return
        case.history = [f"handle_query({len(hostile)} hostile queries)"]
        for chunk in case.chunks[half:]:
            replicas.apply(chunk)
        replicas.renew()
        case.expect_state("the state after hostile queries", replicas.steady, case.last_id)
