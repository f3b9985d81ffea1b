"""A method that returns the wrong type gets its clause and advice, whichever check meets it."""

import re

import attrs
import pytest
from conformance.plugins import engines
from conformance.plugins.broken_tallies import subject_of
from conformance.trials import after
from support.tallies import Tally

from dengine_sm import ApplyResult, Outcome, ScanResult
from dengine_sm.conformance._checks import optional_methods, small_methods
from dengine_sm.conformance._engine.operations import run_scenarios
from dengine_sm.conformance._harness.findings import shown_apart


class Offering(Tally):
    def scan_prefix(self, prefix, **more):
        return ScanResult(((b"a", b"1"),), self.last_applied())

    def handle_query(self, query):
        return b"answer"

    def next_deadline(self):
        return None


def changing(method, change, is_async):
    """Return a machine whose method returns `change(right result)`."""
    right = getattr(Offering, method)

    def blocking(self, *arguments, **named):
        result = right(self, *arguments, **named)
        if hasattr(result, "close"):
            result.close()
        return change(result)

    async def coroutine(self, *arguments):
        result = right(self, *arguments)
        return change(await result if hasattr(result, "close") else result)

    coroutine.__name__ = method
    return type("Wrong", (Offering,), {method: coroutine if is_async else blocking})


def call_every_method(trial):
    with trial.case([[(b"a", 0), (b"b", 0)], [(b"a", 0)]]) as case:
        driver = case.open()
        driver.state()
        driver.is_due(0)
        small_methods.expect_reset(case)
        driver.flush("flush_async")
    if not trial.findings:
        optional_methods.expect_bytes(trial, "get")
        optional_methods.expect_bytes(trial, "handle_query")
        optional_methods.several_keys(trial)


def each(change):
    return lambda results: [*map(change, results)]


def nothing(_):
    return None


RESULT = "one result for each entry"


@pytest.mark.parametrize(
    ("method", "is_async", "change", "clause", "advice"),
    [
        ("apply_chunk", True, nothing, "APPLY-1", f"{RESULT}.*None"),
        ("apply_chunk", True, lambda results: results[1:], "APPLY-1", "1 results for a chunk of 2"),
        ("apply_chunk", True, lambda results: results * 2, "APPLY-1", "4 results for a chunk of 2"),
        ("apply_chunk", True, lambda results: results[0], "APPLY-1", RESULT),
        ("apply_chunk", True, iter, "APPLY-1", RESULT),
        ("apply_chunk", True, each(nothing), "APPLY-1", "a list with None"),
        ("apply_chunk", True, each(attrs.astuple), "APPLY-1", RESULT),
        ("apply_chunk", True, each(lambda one: ApplyResult(one.index, True)), "APPLY-1", "=True"),
        ("apply_chunk", True, each(lambda _: ApplyResult(1, Outcome.APPLIED, "")), "APPLY-1", "''"),
        ("apply_chunk", False, nothing, "APPLY-1", "use async def"),
        ("last_applied", False, lambda last: last.index, "APPLY-2", "a LogId"),
        ("len", False, nothing, "APPLY-2", "an int"),
        ("len", True, int, "APPLY-2", "use def"),
        ("next_deadline", False, str, "DET-3", "elapsed_ms"),
        ("get", False, lambda value: value and value.decode(), "READ-3", "bytes, or None"),
        ("get", True, nothing, "READ-3", "use def"),
        ("get_many", False, iter, "READ-2", "a list"),
        ("get_many", False, dict.fromkeys, "READ-2", "a list"),
        ("scan_prefix", False, lambda found: found.entries, "READ-2", "ScanResult"),
        ("scan_prefix", False, lambda found: ScanResult((), 0), "READ-2", "a LogId"),
        ("handle_query", False, bytes.decode, "READ-5", "bytes"),
        ("generate_snapshot_data", True, nothing, "SNAP-1", "checksum_of"),
        ("generate_snapshot_data", True, bytes.hex, "SNAP-1", "checksum_of"),
        ("generate_snapshot_data", False, nothing, "SNAP-1", "use async def"),
        ("apply_snapshot_from_file", False, nothing, "SNAP-2", "use async def"),
        ("reset", False, nothing, "SNAP-2", "use async def"),
        ("flush_async", False, nothing, "APPLY-2", "use async def"),
    ],
)
def test_a_machine_gets_advice(method, is_async, change, clause, advice, tmp_path):
    subject = subject_of(changing(method, change, is_async))
    workload = attrs.evolve(subject.workload, commands=[b"a", b"b"], queries=[b"all"])
    subject = attrs.evolve(subject, workload=workload)

    (finding, *_), _ = after(call_every_method, subject, tmp_path)

    assert (finding.what, finding.clause) == (f"what {method}() returns", clause)
    assert re.search(advice, f"{finding.expected} {finding.observed}")
    assert f"({__file__}:" in finding.observed


def test_results_may_be_a_tuple(tmp_path):
    subject = subject_of(changing("apply_chunk", tuple, is_async=True))

    assert after(call_every_method, subject, tmp_path)[0] == []


class ScansNothing(engines.DictEngine):
    class View(engines.DictView):
        def scan(self, start, stop):
            super().scan(start, stop)


class YieldsManyValues(engines.DictEngine):
    def get_many(self, keys):
        return map(self.get, keys)


@pytest.mark.parametrize(
    ("engine", "call", "advice"),
    [(ScansNothing, "View.scan", "an iterator of"), (YieldsManyValues, ".get_many", "a list with")],
)
def test_an_engine_gets_advice(engine, call, advice, tmp_path):
    (finding,), _ = after(run_scenarios, engines.subject_of(engine), tmp_path)

    assert finding.what.endswith(f"{call}() returns")
    assert finding.expected.startswith(advice)
    assert f"({__file__}:" in finding.observed


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("ends", [("a", "b"), ("", "b")])
def test_long_values_are_shown_from_before_their_first_difference(ends):
    shown = shown_apart(*("=" * 200 + end for end in ends))

    assert shown == tuple(f"(167 equal characters) ...{'=' * 33}{end}" for end in ends)
