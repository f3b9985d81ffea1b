"""Changes rows that have many versions, lie in a large and old state, or are pinned by a view.

A log-structured engine keeps old and new versions of a row in different files, and merges some of
these files after further writes. A mistake in that merge shows only in rows with such a past.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import cycle, islice, product
from random import Random

from dengine_sm.conformance._engine.operations import run_on_engine
from dengine_sm.conformance._engine.writes import FEW_KEYS, longest_value, writes_of_every_size
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.storage._model import MOST_KEYS, Changes, MismatchError, ModelledEngine, brief

_ROW_BYTES = 1000
_ROUNDS = 16
"""The number of rounds that change old rows, and then write other, newer rows.

`above_an_old_state` follows them with a few rounds that only change old rows.
"""
_SELDOM_READ = b"seldom read"
_SELDOM_WRITTEN = b"seldom written"
_LIVES = [
    (deletes, gap)
    for length in (1, 2, 3)
    for deletes in product((True, False), repeat=length)
    for gap in (1, 3)[:length]
]
"""The sequences of changes that old rows undergo, as pairs (changes, rounds between two changes).

They cover every order of up to three changes, where True is a deletion and False an overwrite.
"""


def change_old_rows(trial: Trial) -> None:
    """Run variants of the test `above_an_old_state`, as many as the trial's profile allows.

    They differ in their numbers of rows and writes, and in their restarts. An engine may merge its
    files after a number of bytes, of rows or of writes, and a restart may reset that count.
    """
    sizes = [(4000, 2, False), (4000, 2, True), (1600, 150, False), (12_000, 4, True)]
    sizes += [(32_000, 8, False), (300_000, 100, True)]
    runs = [
        partial(
            above_an_old_state,
            rows=max(trial.if_fast(rows), 1600),
            writes=trial.if_fast(writes),
            restarts=restarts,
        )
        for rows, writes, restarts in sizes[: trial.effort(1, 5, 6)]
    ]
    run_on_engine(trial, *runs)


def above_an_old_state(
    trial: Trial, engine: ModelledEngine, *, rows: int, writes: int, restarts: bool
) -> None:
    """Change rows of a large, old state; read them again after later writes, flushes and restarts.

    The later writes have as many bytes as the old state, but overwrite each other's rows. So the
    files into which an engine merges them stay smaller than the old state.

    Args:
        trial: the run of the check.
        engine: an empty engine.
        rows: the number of rows in the old state.
        writes: the number of later writes in each round.
        restarts: whether every round ends with a restart, instead of only the last rounds.
    """
    keys = [b"%06d" % number for number in range(rows)]
    old = {key: trial.rng.randbytes(_ROW_BYTES) for key in keys}
    engine.write(old)
    _settle(trial, engine)
    plan = _plan(old)
    changed_rows = _Changed(engine)
    others = cycle([key + b"+" for first in range(0, 24, 3) for key in keys[first::24]])
    count = max(rows // _ROUNDS // writes, 1)
    for number in range(_ROUNDS):
        changed_rows.write(plan[number])
        for _ in range(writes):
            engine.write({key: trial.rng.randbytes(_ROW_BYTES) for key in islice(others, count)})

        if restarts:
            _settle(trial, engine)
        elif number == 5:  # an open view may prevent a merge, so only some rounds have one
            view = engine.view()
        elif number == 10:
            view.get([*changed_rows.watched])
            view.scan()
            view.close()

        if restarts or number in (7, _ROUNDS - 1):
            changed_rows.compare()

    # Each flush or restart may make another small file, however large the engine's buffer is.
    for number in range(_ROUNDS, len(plan)):
        changed_rows.write(plan[number])
        if trial.profile == "quick" and number not in (_ROUNDS, len(plan) - 1):
            engine.flush()
        else:
            _settle(trial, engine)
            changed_rows.compare()


def overwrite_few_rows(trial: Trial) -> None:
    """Run variants of the test `steady_state`, for short, medium and long values."""
    scale = trial.effort(1, 4, 40)
    shapes = [([8], 2100), ([100] * 4, 600), ([3000] * 3, 600), ([4, 60, 1000, 70_000], 130)]
    runs = [
        partial(steady_state, sizes=sizes, rounds=trial.if_fast(scale * rounds))
        for sizes, rounds in shapes
    ]
    run_on_engine(trial, *runs)


def steady_state(
    trial: Trial, engine: ModelledEngine, *, sizes: Sequence[int], rounds: int
) -> None:
    """Overwrite and read a few rows many times, without a restart.

    Each row keeps the size of its value. So an engine that compacts or reuses its space puts a new
    value at the very place of an old one, which a cache may still have. In the second half, rows
    are also deleted, written one by one, and flushed.

    Args:
        trial: the run of the check.
        engine: an empty engine.
        sizes: the size of the value of each row that every round overwrites and reads.
        rounds: the number of times that these rows are overwritten.
    """
    rng = Random(trial.seed)  # noqa: S311 - no secret
    longest = longest_value(trial)
    busy = {b"busy %d" % number: min(size, longest) for number, size in enumerate(sizes)}
    keys = [*busy, _SELDOM_WRITTEN]

    for number in range(1, rounds + 1):
        # One row is written, and another is read, only in rounds 1, 2, 4, 8 and so on. An engine's
        # counter of versions or of reads may wrap around within such a growing gap.
        ends_a_gap = number.bit_count() == 1

        rows: dict[bytes, bytes | None] = {key: rng.randbytes(size) for key, size in busy.items()}
        rows[_SELDOM_READ] = rng.randbytes(8)
        if ends_a_gap:
            rows[_SELDOM_WRITTEN] = rng.randbytes(8)

        writes = [rows]
        if number > rounds // 2 and rng.random() < 0.2:
            rows[rng.choice([*busy])] = None
            writes = [{key: rows[key]} for key in rng.sample([*rows], len(rows))]

        for changes in writes:
            engine.write(changes)
            engine.get(keys)

        if number > rounds // 2 and rng.random() < 0.02:
            engine.flush()
        if ends_a_gap or number == rounds:
            engine.compare([*keys, _SELDOM_READ])
        elif number % 5 == 0:
            engine.get_many(keys)
            with engine.view() as view:
                view.get(keys)


def _settle(trial: Trial, engine: ModelledEngine) -> None:
    engine.flush()
    if trial.subject.is_durable:
        engine.reopen()


def _plan(old: dict[bytes, bytes]) -> dict[int, list[dict[bytes, bytes | None]]]:
    """Plan the changes to the `old` rows, as three writes for each round, by the round's number.

    The first write changes a single row, the second deletes adjacent rows, and the third changes
    scattered rows. Each of the first `_ROUNDS` rounds begins to change its own part of the old
    rows. Some rows change again in later rounds, so the plan has more than `_ROUNDS` rounds.
    """
    plan: dict[int, list[dict[bytes, bytes | None]]] = defaultdict(lambda: [{}, {}, {}])
    keys = [*old]
    size = len(old) // _ROUNDS
    lengths = cycle([0, 8, _ROW_BYTES, 3 * _ROW_BYTES, None])  # None restores the old value
    for number in range(_ROUNDS):
        part = keys[number * size : (number + 1) * size]
        single, adjacent, scattered = plan[number]
        single[keys[-1 - number]] = None if number % 2 == 0 else b"single"
        adjacent |= dict.fromkeys(part[size * 6 // 10 : size * 8 // 10])
        plan[number + 2][2][part[size * 7 // 10]] = b"among deleted rows"
        scattered[part[0] + b" absent"] = None
        for key, (deletes, gap) in zip(part[::2], _LIVES, strict=False):
            for step, is_deleted in enumerate(deletes):
                length = next(lengths)
                value = old[key] if length is None else (b"%d" % step).ljust(length, b".")[:length]
                plan[number + step * gap][2][key] = None if is_deleted else value

    return plan


class _Changed:
    """Writes changes of old rows, and remembers them in order to read these rows again."""

    def __init__(self, engine: ModelledEngine) -> None:
        self._engine = engine
        self._lives: dict[bytes, list[bytes | None]] = defaultdict(list)
        """The values that each changed row was given, with None for a deletion."""
        self.watched: dict[bytes, None] = {}
        """The keys that are read again one by one."""

    def write(self, writes: Sequence[Changes]) -> None:
        """Make the writes that are not empty; read some of their rows before and after each."""
        for rows in filter(None, writes):
            keys = [*rows]
            self._get(keys[::8])  # a cache must forget these answers
            self._engine.write(rows)
            for key, value in rows.items():
                self._lives[key].append(value)
            # Of adjacent deleted rows, only the first and the last are read again with `get`, since
            # scans cover the rows between them.
            is_a_range = len(keys) > 2 and all(value is None for value in rows.values())
            self.watched |= dict.fromkeys([keys[0], keys[-1]] if is_a_range else keys)
            self._get(keys[::8])

    def _get(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            try:
                self._engine.get([key])
            except MismatchError:
                life = ["deleted" if value is None else brief(value) for value in self._lives[key]]
                self._engine.note(f"  its writes since the old state: {', '.join(life) or 'none'}")
                raise

    def compare(self) -> None:
        """Read the changed rows in every way, and scan all rows."""
        engine = self._engine
        keys = [*self.watched]
        self._get(keys)
        engine.get_many(keys[:MOST_KEYS])
        with engine.view() as view:
            view.get(keys)
            view.scan()
            for position in range(0, len(keys), len(keys) // 3):
                view.scan(keys[position], keys[position] + b"\xff")


def each_write_beside_a_view(trial: Trial, engine: ModelledEngine) -> None:
    """Check that a view, as a snapshot opens one, does not show writes made after it was opened.

    One or two puts or deletes are tried on every kind of row: absent, stored, overwritten or
    deleted, either just now or before a restart. During these writes, the view is either still
    unread or in the middle of a scan. Then values of every size replace values of every size.
    """
    pasts = [(), (b"1",), (b"0", b"1"), (b"1", None)]
    changes = [change for length in (1, 2) for change in product((b"2", None), repeat=length)]
    cases = {
        b"row %02d" % number: case
        for number, case in enumerate(product((False, True), pasts, changes, (False, True)))
    }
    engine.write({b"first": b"1"})
    old = {key: past for key, (is_old, past, *_) in cases.items() if is_old}
    for step in range(2):
        engine.write({key: past[step] for key, past in old.items() if past[step:]})

    _settle(trial, engine)
    for key, (is_old, past, change, is_scanning) in cases.items():
        for value in () if is_old else past:
            engine.write({key: value})

        with engine.view() as view:
            compare_next = view.begin_scan() if is_scanning else None
            if compare_next:
                compare_next(1)
            for step, value in enumerate(change, 1):
                engine.write({key: value and value * step})
            if compare_next:
                engine.note("View.scan(continued after later writes)")
                compare_next(None)
            view.get([key])
            view.scan(key, key + b"\0")

        engine.get([key])

    for number, rows in enumerate(writes_of_every_size(trial), 1):
        with engine.view() as view:
            engine.write(rows)
            if number % 4 == 0:
                engine.flush()
            view.get([*rows][:10])
            view.scan(b"", b"row 2")
        if number % 14 == 0:
            _settle(trial, engine)
        engine.get([*FEW_KEYS[:2], *rows][:10])
