"""Parameters of which a usual run takes some, and a run with `DENGINE_SM_EFFORT` takes all."""

from itertools import product

import pytest

_EXHAUSTIVE = pytest.mark.exhaustive


def spread(*axes):
    """Return all combinations. A usual run takes just enough for each value to appear."""
    axes = [[*axis] for axis in axes]
    usual = [tuple(axis[at % len(axis)] for axis in axes) for at in range(max(map(len, axes)))]
    return [pytest.param(*one, marks=() if one in usual else _EXHAUSTIVE) for one in product(*axes)]


def usually(values, *usual):
    """Return all values of one parameter. A usual run takes only those that are named."""
    return [pytest.param(one, marks=() if one in usual else _EXHAUSTIVE) for one in values]
