"""Pauses an engine's read at each of its steps during a write, and the reverse (READ-1)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from functools import partial

from dengine_sm._base.source_lines import defined_at
from dengine_sm.conformance._harness.observers import MEANWHILE, has_other_threads, read_beside
from dengine_sm.conformance._harness.overlap import overlap
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.storage._model import MismatchError, ModelledEngine
from dengine_sm.storage.engine import Engine

_Values = Sequence[bytes | None]
_Read = Callable[[Engine, Sequence[bytes], Sequence[_Values]], None]

_OVERWRITE, _DELETE, _INSERT = (b"old", b"new"), (b"old", None), (None, b"new")


def _get(engine: Engine, keys: Sequence[bytes], allowed: Sequence[_Values]) -> None:
    if (value := engine.get(keys[0])) not in (values := [one[0] for one in allowed]):
        observed = repr(value) + defined_at(engine, "get")
        raise MismatchError("Engine.get() during a write", f"one of {values}", observed)


def _view(engine: Engine, keys: Sequence[bytes], allowed: Sequence[_Values]) -> None:
    with closing(engine.view()) as view:
        values = [*map(view.get, keys)]
        scanned = dict(view.scan(keys[0], keys[-1] + b"\0"))
    if values not in allowed or values != [*map(scanned.get, keys)]:
        observed = f"{values} from get, and {scanned} from scan{defined_at(engine, 'view')}"
        raise MismatchError("a view during a write", "all of the write, or none of it", observed)


_RACES: Sequence[tuple[_Read, bool, tuple[bytes | None, bytes | None]]] = [
    *((_get, False, change) for change in (_OVERWRITE, _DELETE, _INSERT)),
    (_get, True, _OVERWRITE),
    (_view, True, _OVERWRITE),
    (_view, False, _OVERWRITE),
    *((read, True, change) for read in (_get, _view) for change in (_DELETE, _INSERT)),
    *((_view, False, change) for change in (_DELETE, _INSERT)),
]
"""Each race has its read, whether the write is paused instead of the read, and the values of its
rows before and after the write. `quick` runs the first half.
"""


def paused_calls(trial: Trial, engine: ModelledEngine) -> None:
    """Let a write overtake a read at each step of the read, and the reverse; then read again.

    Each attempt has rows of its own, which no read has put into a cache yet.
    """
    most = trial.if_fast(trial.effort(30, 120, 600))
    races = _RACES[: trial.effort(len(_RACES) // 2, len(_RACES), len(_RACES))]
    pairs = [
        [[b"%02d %03d %d" % (race, attempt, row) for row in (1, 2)] for attempt in range(most + 2)]
        for race in range(len(races))
    ]
    for (*_, (old, _)), of_race in zip(races, pairs, strict=True):
        engine.write({key: old for keys in of_race for key in keys if old})
    if trial.subject.is_durable:
        engine.reopen()  # a write may fill a cache too
    with ThreadPoolExecutor(1) as thread:
        for (read, pauses_write, (_, new)), of_race in zip(races, pairs, strict=True):
            attempt = partial(_race, engine, thread, read, pauses_write, new)
            attempt(of_race.pop(), 0)  # the first call of a thread may take more steps
            steps = attempt(of_race.pop(), 0) or most
            # Begin at the end, where a read fills its cache.
            for step in range(steps, 0, -steps // most):
                attempt(of_race.pop(), step)


def _race(
    engine: ModelledEngine,
    thread: Executor,
    read: _Read,
    pauses_write: bool,
    new: bytes | None,
    keys: Sequence[bytes],
    step: int,
) -> int:
    """Overlap a read and a write of some keys; return the number of steps of the paused call.

    Without other threads, the write follows the read, and the result is 0.
    """
    rows, steps = dict.fromkeys(keys, new), 0
    allowed = [[*map(of.get, keys)] for of in (engine.rows, rows)]
    name = f"Engine.get({keys[0]!r})" if read is _get else "Engine.view() with its reads"
    reading = partial(read_beside, name, read, engine.engine, keys, allowed)
    if not has_other_threads():
        reading()
    elif pauses_write:
        engine.note(f"{MEANWHILE}{name} runs in the middle of the next write")
    else:
        engine.note(f"{MEANWHILE}{name} begins before the next write, and ends after it")
    # The model's own `write` is avoided, because its steps would count too.
    writing = partial(engine.method(engine.engine, "write", repr(rows)), dict(rows))
    if has_other_threads():
        paused, meanwhile = (writing, reading) if pauses_write else (reading, writing)
        steps = overlap(thread, paused, step, meanwhile)[1]
    else:
        writing()
    for key in keys:
        engine.rows.pop(key, None)
    engine.rows |= dict.fromkeys(keys, new) if new else {}
    engine.get(keys)
    return steps
