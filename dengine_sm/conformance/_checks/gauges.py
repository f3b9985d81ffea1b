"""Checks that `prometheus_metrics` changes nothing, and returns valid gauges."""

from __future__ import annotations

from typing import Any

from dengine_sm._adapters.capabilities import Capabilities, is_reproducible
from dengine_sm._adapters.gauges import MOST_GAUGES, MOST_SERIES, gauges_in
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.large_states import large_sample
from dengine_sm.conformance._subject.observers import log_to_observe, observe
from dengine_sm.conformance._subject.trial import Case, Trial

_CALL = "prometheus_metrics()"
_QUIET = "a machine that is never asked"
_SIDES = Sides(_QUIET, "a machine that is asked for its metrics")


def check_gauges(trial: Trial) -> None:
    """Run the parts of READ-6 until one has a finding; the shortest histories come first."""
    if Capabilities.of(trial.unstarted, "").prometheus_metrics is None:
        not_bound("the machine has no prometheus_metrics that fits SupportsMetrics")

    trial.explore(_change_nothing)
    if not trial.findings:
        trial.attempt(_change_nothing, log_to_observe(trial))
    if not trial.findings:
        _from_another_thread(trial)
    if not trial.findings:
        items = max(MOST_GAUGES, MOST_SERIES) + 100
        with trial.case(large_sample(trial, items)) as case:
            _expect_valid(case, case.open(is_noted=False, applied=case.chunks))


def _expect_valid(case: Case, driver: Driver) -> None:
    driver.note(_CALL)
    machine: Any = driver.machine
    if problems := gauges_in(machine.prometheus_metrics()).problems:
        case.add(f"what {_CALL} returns", "gauges that a node serves", problems[0])


def _change_nothing(case: Case) -> None:
    """Compare a machine that is asked before and after each chunk with one that never is."""
    asked = case.open()
    quiet = case.open(name=_QUIET)
    _expect_valid(case, asked)
    for chunk in case.chunks:
        if case.findings:
            return
        case.expect_agreement(
            f"results after {_CALL}", quiet.apply(chunk), asked.apply(chunk), _SIDES
        )
        _expect_valid(case, asked)
        case.expect_same(f"the state after {_CALL}", quiet.state(), asked.state(), _SIDES)

    # A change that no answer shows would still make the hosts' snapshots differ.
    if is_reproducible(asked.machine) and not case.findings:
        expected, observed = (case.snapshot(driver)[0].checksum.hex() for driver in (quiet, asked))
        case.expect_agreement(f"checksum of a snapshot after {_CALL}", expected, observed, _SIDES)


def _from_another_thread(trial: Trial) -> None:
    def problems_of(machine: Any) -> list[str]:
        return gauges_in(machine.prometheus_metrics()).problems

    with trial.case(log_to_observe(trial)) as case:
        for observation in observe(case, {_CALL: problems_of}):
            if failure := observation.error or observation.value:
                case.expect(f"{_CALL} in another thread", "gauges that a node serves", failure)
                return
