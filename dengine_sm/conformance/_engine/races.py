"""Pauses an engine's read, write or flush at its steps, while a second call runs (READ-1).

A *step* is a call or a return within the paused call; see `overlap`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import product
from typing import Any

from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.conformance._engine.writes import longest_value
from dengine_sm.conformance._harness.overlap import overlap
from dengine_sm.conformance._subject.observers import Meanwhile, has_other_threads, read_beside
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.storage._model import Changes, MismatchError, ModelledEngine
from dengine_sm.storage.engine import Engine

_Values = Sequence[bytes | None]
_Read = Callable[[Engine, Sequence[bytes], Sequence[_Values]], None]

_CHANGES = (b"old", b"new"), (b"old", None), (None, b"new")
"""The values of a row before and after an overwrite, a deletion and an insertion."""


def _get(engine: Engine, keys: Sequence[bytes], allowed: Sequence[_Values]) -> None:
    value = engine.get(keys[0])
    values = [state[0] for state in allowed]
    if value not in values:
        observed = repr(value) + defined_at(engine, "get")
        raise MismatchError("Engine.get() during a write", f"one of {values}", observed)


def _view(engine: Engine, keys: Sequence[bytes], allowed: Sequence[_Values]) -> None:
    with closing(engine.view()) as view:
        values = [*map(view.get, keys)]
        scanned = dict(view.scan(keys[0], keys[-1] + b"\0"))
    if values not in allowed or values != [*map(scanned.get, keys)]:
        observed = f"{values} from get, and {scanned} from scan{defined_at(engine, 'view')}"
        raise MismatchError("a view during a write", "all of the write, or none of it", observed)


def _get_and_view(engine: Engine, keys: Sequence[bytes], allowed: Sequence[_Values]) -> None:
    _get(engine, keys, allowed)
    _view(engine, keys, allowed)


def paused_reads(trial: Trial, engine: ModelledEngine) -> None:
    """Pause a read at each of its steps while its rows are overwritten, deleted or inserted.

    The rows are then read again, which reveals an old value that the paused read has put into a
    cache. Each attempt has rows of its own, which no earlier read has cached.
    """
    most = trial.if_fast(trial.effort(30, 120, 600))
    races = [*product((_get, _view), _CHANGES)][: trial.effort(4, 6, 6)]
    pairs: list[list[list[bytes]]] = []
    for race in range(len(races)):
        stems = [b"%d %03d" % (race, attempt) for attempt in range(most + 2)]
        pairs.append([[stem + b" 1", stem + b" 2"] for stem in stems])

    for (_, (old, _)), race_keys in zip(races, pairs, strict=True):
        engine.write({key: old for keys in race_keys for key in keys if old})

    if trial.subject.is_durable:
        engine.reopen()  # this empties any cache that the writes have filled

    with ThreadPoolExecutor(1) as thread:
        for (read, (_, new)), race_keys in zip(races, pairs, strict=True):
            attempt = partial(_race, engine, thread, read)
            # The first call in a thread may take more steps than later calls.
            steps = [attempt(dict.fromkeys(race_keys.pop(), new), 0) for _ in range(2)][-1] or most
            # Begin at the end, where a read fills its cache.
            for step in range(steps, 0, -steps // most):
                attempt(dict.fromkeys(race_keys.pop(), new), step)


def paused_writes(trial: Trial, engine: ModelledEngine) -> None:
    """Pause each kind of write at each of its steps to read its rows; read them afterwards too.

    The later writes are large enough to make an engine move its buffer into a file, or merge files.
    """
    keys = [b"a 1", b"a 2"]
    rng = trial.rng
    large = [trial.if_fast(count) for count in (300, 1200, 5000) for _ in range(6)]
    counts = [0, 0, 0, *large[: trial.effort(1, len(large), len(large))]]
    with ThreadPoolExecutor(1) as thread:
        for number, count in enumerate(counts):
            rows = dict.fromkeys(keys, None if number == 1 else b"%d" % number)
            rows |= {b"b %d" % row: rng.randbytes(1000) for row in range(count)}
            _race(engine, thread, _get_and_view, rows, None)


def paused_flushes(trial: Trial, engine: ModelledEngine) -> None:
    """Overlap flushes with reads, and with writes that are large enough to begin a new file."""
    if getattr(engine.engine.flush, "__func__", None) is Engine.flush:
        return

    keys = [b"a 1", b"a 2"]
    flush = engine.flush
    value = trial.rng.randbytes(longest_value(trial))
    writes = map(engine.write, [{b"large": value}] * trial.if_fast(12))
    read = partial(engine.compare, keys)
    write = partial(next, writes, None)
    races: list[Any] = [(read, step, flush) for step in range(2, trial.effort(8, 60, 300))]
    with ThreadPoolExecutor(1) as thread:
        for paused, step, meanwhile in [*races, (flush, None, read), (flush, None, write)]:
            engine.write(dict.fromkeys(keys, trial.rng.randbytes(8)))
            if has_other_threads():
                engine.note(Meanwhile("the next flush(), during the calls next to it"))
            overlap(thread, paused, step if has_other_threads() else 0, meanwhile)
            read()


def _race(
    engine: ModelledEngine, thread: Executor, read: _Read, rows: Changes, step: int | None
) -> int:
    """Overlap a write of `rows` with a read of the first two; return the paused call's step count.

    The read is paused at `step` while the write runs. If `step` is None, the write is instead
    paused at every step while the read runs.

    Within `without_threads`, nothing is paused, and the result is 0. The write is then made between
    two reads, while a view is open.
    """
    keys = [*rows][:2]
    allowed = [[*map(source.get, keys)] for source in (engine.rows, rows)]
    reading = partial(read_beside, "a read", read, engine.engine, keys, allowed)
    names: dict[_Read, str] = {
        _get: "Engine.get",
        _view: "a view",
        _get_and_view: "Engine.get and a view",
    }

    steps = 0
    if not has_other_threads():
        engine.note(f"a read of {keys[0]!r} with {names[read]}")
        reading()
        with engine.view() as view:
            engine.write(rows)
            view.get(keys)
            view.scan(keys[0], keys[-1] + b"\0")
        reading()
    elif step is None:
        engine.note(Meanwhile(f"{keys[0]!r} is read with {names[read]} during the next write"))
        steps = overlap(thread, partial(engine.write, rows), step, reading)
    else:
        engine.note(Meanwhile(f"the next write overtakes a read of {keys[0]!r} with {names[read]}"))
        steps = overlap(thread, reading, step, partial(engine.write, rows))

    engine.get(keys)
    return steps
