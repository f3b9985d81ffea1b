"""Parameters of which a usual run takes some, and a run with `DENGINE_SM_EFFORT` takes all."""

from itertools import product

import pytest

from support.effort import EFFORT

_EXHAUSTIVE = pytest.mark.exhaustive


def spread(*axes):
    """Return all combinations. A usual run takes just enough for each value to appear."""
    axes = [[*axis] for axis in axes]
    usual = [tuple(axis[at % len(axis)] for axis in axes) for at in range(max(map(len, axes)))]
    return combinations(*axes, usual=usual)


def combinations(*axes, usual):
    """Return all combinations. A usual run takes only the tuples in `usual`."""
    return [
        pytest.param(*values, marks=() if values in usual else _EXHAUSTIVE)
        for values in product(*axes)
    ]


def usually(values, *usual):
    """Return all values of one parameter. A usual run takes only those that are named."""
    return [pytest.param(one, marks=() if one in usual else _EXHAUSTIVE) for one in values]


def with_repeats(values, repeats):
    """Return all values of one parameter. A usual run leaves out the repeats."""
    return usually(values, *(one for one in values if one not in repeats))


def checks(*needed):
    """Return pytest's arguments for a repeated run of the kit: usually, only some checks."""
    names = " or ".join(one.lower().replace("-", "_") for one in needed)
    return ["-k", names] if EFFORT == 1 else []


def short_checks():
    """Return such arguments for all checks but the kit's long searches for faults."""
    names = "apply_4 apply_5 crash_ det_1 read_4 snap_4 snap_5 nodes its_twin".replace(" ", " or ")
    return ["-k", f"not ({names})"] if EFFORT == 1 else []
