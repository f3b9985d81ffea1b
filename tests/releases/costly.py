"""Leaves the cases that repeat others to a run with `DENGINE_SM_EFFORT=2`."""

import pytest
from support.effort import EFFORT

ON_REQUEST = pytest.mark.skipif(EFFORT == 1, reason="runs with DENGINE_SM_EFFORT=2")


def with_repeats(cases, repeats):
    """Return the cases as parameters of a test; those among `repeats` run only on request."""
    return [pytest.param(case, marks=ON_REQUEST) if case in repeats else case for case in cases]
