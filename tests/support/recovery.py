"""Gives the kit's nodes on a real log more time to recover while other tests share the cores."""

import pytest

from dengine_sm.conformance._log_store.trial import StoreTrial


@pytest.fixture(autouse=True)
def patient_beside_other_tests(pytestconfig, monkeypatch):
    """A run without workers keeps the kit's own limit.

    A connection that the kit has cut stays silent, so a store that keeps it fails at any limit.
    """
    if hasattr(pytestconfig, "workerinput"):
        monkeypatch.setattr(StoreTrial, "recovery_s", 30.0)
