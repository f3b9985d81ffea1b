"""The writes that are shared by the checks of an engine's size, views, restarts and kills."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations_with_replacement
from random import Random

from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.storage._model import Changes

FEW_KEYS = [b"key %d" % number for number in range(40)]


def random_changes(rng: Random, keys: Sequence[bytes], count: int) -> Changes:
    """Return a write that deletes or overwrites `count` of the keys."""
    sizes = (None, None, 0, 1, 8, 8, 8, 100, 3000)
    chosen = zip(rng.sample(keys, count), rng.choices(sizes, k=count), strict=True)
    return {key: None if size is None else rng.randbytes(size) for key, size in chosen}


def longest_value(trial: Trial) -> int:
    """Return the size of the longest value that is written to the engine."""
    return min(trial.limits.max_value_bytes if trial.is_key_value else 1 << 20, 1 << 20)


def small_writes(trial: Trial) -> Iterator[Changes]:
    """Yield thousands of writes that each change one or a few of `FEW_KEYS`."""
    for _ in range(trial.if_fast(trial.effort(1200, 6000, 100_000))):
        yield random_changes(trial.rng, FEW_KEYS, trial.rng.choice([1, 1, 2, 5]))


def writes_of_every_size(trial: Trial) -> Iterator[Changes]:
    """Yield writes in which one key's value changes between every two sizes, or is deleted.

    Some writes also copy that value to a second key, or change hundreds of other rows. Together
    the writes have over 8 MiB in `quick`.
    """
    rng = trial.rng
    keys = [b"row %d" % number for number in range(1000)]
    sizes = (None, 8, 5000, 70_000, longest_value(trial))
    for _ in range(trial.if_fast(trial.effort(1, 3, 20))):
        for first, second in combinations_with_replacement(sizes, 2):
            for size in first, second, first:
                value = None if size is None else rng.randbytes(min(size, sizes[-1]))
                others = random_changes(rng, keys, rng.choice((0, 0, 0, 30, 600)))
                yield {**dict.fromkeys(FEW_KEYS[: rng.choice((1, 1, 1, 2))], value), **others}
