"""The kit checks the labels of a machine's gauges."""

from __future__ import annotations

import pytest
from conformance.plugins.custom import Bank
from conformance.trials import ShortTrial

from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS

pytestmark = pytest.mark.slow


def bank_with(series_of):
    """Return a subject whose one gauge has the series `series_of(accounts)`."""

    class LabelledBank(Bank):
        def prometheus_metrics(self):
            accounts = [*self.now()[1].values()]
            return {"bank_accounts": series_of(accounts)}

    return Subject(LabelledBank, Bank.survives, Bank.workload)


def by_balance(accounts):
    empty = sum(balance == 0 for _, balance, _ in accounts)
    return [({"state": "empty"}, empty), ({"state": "funded"}, len(accounts) - empty)]


def not_added_up(accounts):
    return [({"state": "funded" if balance else "empty"}, 1) for _, balance, _ in accounts]


def with_a_reserved_label(accounts):
    return [({"instance": "bank"}, len(accounts))]


def for_each_account(accounts):
    return [({"number": str(number)}, 1) for number, _, _ in accounts]


def test_a_gauge_with_labels_passes(tmp_path):
    trial = Trial(bank_with(by_balance), "quick", tmp_path)

    CHECKS["READ-6"](None, trial)

    assert not trial.findings


@pytest.mark.parametrize(
    ("series_of", "finding"),
    [
        (not_added_up, "two series have the labels"),
        (with_a_reserved_label, "'instance' belongs to Prometheus"),
        (for_each_account, "at most 1000 series"),
    ],
)
def test_a_gauge_that_a_node_would_leave_out_fails(series_of, finding, tmp_path):
    trial = ShortTrial(bank_with(series_of), tmp_path, None, finding)

    with pytest.raises(pytest.fail.Exception, match=finding):
        CHECKS["READ-6"](None, trial)
