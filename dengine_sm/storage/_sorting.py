"""Sorts many keys without holding the interpreter lock for long."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import islice

RUN = 8192
"""How many keys are sorted in one batch. `sorted` holds the GIL for about 2 ms for that many."""
_SAMPLED = 32
"""How many keys `sorted_parts` samples from each sorted batch. The samples divide all keys into
ranges of about equal size.
"""


def sorted_parts(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Sort many keys, and yield them in order, in lists of about `RUN` keys.

    One large call of `sorted` would block all other threads. So this sorts batches of `RUN` keys,
    and then merges the batches one key range at a time (a sample sort).
    """
    rest = iter(keys)
    runs = [*iter(lambda: sorted(islice(rest, RUN)), [])]

    step = RUN // _SAMPLED
    # Each sorted batch is sampled from a different offset. Otherwise, the samples of random keys
    # would cluster at the same quantiles.
    samples = sorted(
        key for number, run in enumerate(runs) for key in run[number * 97 % step :: step]
    )
    for bound in [*samples[_SAMPLED::_SAMPLED], None]:
        part: list[bytes] = []
        for run in runs:
            end = len(run) if bound is None else bisect_left(run, bound)
            part += run[:end]
            del run[:end]
        yield sorted(part)
