"""The values that a sequence of calls has returned and stored, for the arguments of later calls.

The next call of a workflow tends to take its id, its key and its amount from the rows that one
recent call has changed. So the values are kept by step, each with the name of its field.

A *step* is one call or wait of the sequence. A *run* is one execution of the sequence, which is run
again while a failure is shrunk. A *measure* is a `Decimal`, a float, a date or a `datetime`.
"""

from __future__ import annotations

import copy
import functools
import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

from dengine_sm.application._types.records import is_record
from dengine_sm.conformance._application.arguments import Choose, fields_of, in_order

Origin: TypeAlias = tuple[int, str, type, int]
"""Identifies a value across runs of a sequence: the number of the step that first returned or
stored it, its name, its class, and its position among that step's new values of that name and
class.
"""

_IDS = str, bytes, int, UUID
_MEASURES = Decimal, float, date, datetime
_WITHOUT_FIELDS = frozenset([*_IDS, *_MEASURES, bool, dict, list, tuple, set])
_END = re.compile(r"(?i)\binf|nan\b|date(time)?\((1|9999),")
"""Matches the text of a measure that stands for "never" or "no limit", such as `date.max`."""
_MONEY = "total|price|cents|cost|balance|owed|fee|payment|paid"
_MOST_ITEMS = 50
"""Values are taken from at most this many items of a container."""
_MOST_CHARS = 200
_LARGEST_COUNT = 1000


class Known(NamedTuple):
    """A value that a call has returned or stored."""

    name: str
    """The innermost field that holds the value. The name of a key or a result ends in `_id`."""
    text: str
    value: Any


class Values:
    """The values that the calls of one sequence have returned and stored, oldest first."""

    def __init__(self) -> None:
        self.state: tuple[str, ...] = ()
        """The `repr` of each stored row after the latest step, by which changes are detected."""
        self.has_changed = False
        """Whether the latest step has changed the state."""
        self.latest: list[Known] = []
        """The values in the rows that the latest step has changed, and in its result."""
        self._by_origin: dict[Origin, Known] = {}
        self._texts: set[tuple[str, str]] = set()
        self._by_step: list[list[Known]] = []

    def copy(self) -> Values:
        """Return a copy, to which further steps can be added without changing these values."""
        other = Values()
        vars(other).update((name, copy.copy(attribute)) for name, attribute in vars(self).items())
        return other

    def add(self, number: int, machine: Any, result: Any) -> None:
        """Keep the values in the result of step `number`, and in the rows that it has changed."""
        rows = [*_rows_in(machine)]
        before = self.state
        self.state = (*map(_text, rows),)
        changed = [row for row, text in zip(rows, self.state, strict=True) if text not in before]
        new_values = [known for row in (*changed, ("_id", result)) for known in _values_in(*row)]
        self.has_changed = self.state != before
        self.latest = new_values

        counts: Counter[tuple[str, type]] = Counter()
        for known in new_values:
            if known[:2] not in self._texts:
                self._texts.add(known[:2])
                kind = (known.name, type(known.value))
                counts[kind] += 1
                self._by_origin[number, *kind, counts[kind]] = known

        if new_values and (changed or counts):
            self._by_step.append(new_values)

    def chooser(self, rng: Random, is_refused: bool) -> Choose:
        """Return a function that replaces some drawn values of one call by related known values.

        A *drawn* value is one that Hypothesis has generated. `is_refused` says that the command has
        refused several other arguments; see `suits`.
        """
        recent = rng.choice(self._by_step[-rng.choice([1, 1, 3, 100]) :] or [[]])
        share = rng.choice([0.6, 0.9, 1] if is_refused else [0.3, 0.7])
        following = None

        def choose(name: str, classes: Collection[Any], drawn: Any) -> Any:
            nonlocal following
            pools = [recent] if rng.random() < 0.7 else []
            pools.append([*self._by_origin.values()])
            if rng.random() >= share:
                return drawn

            for pool in pools:
                places = [
                    place
                    for place, known in enumerate(pool)
                    if type(known.value) in classes and suits(name, known, is_refused)
                ]
                if places:
                    # The value after the previously chosen one is favoured, because the parts of a
                    # tuple key tend to be passed as consecutive arguments.
                    odds = [
                        _affinity(name, pool[place].name) + (8 if place == following else 0)
                        for place in places
                    ]
                    following = rng.choices(places, odds)[0] + 1
                    return pool[following - 1].value

            return drawn

        return choose

    def neighbour(self, rng: Random) -> Choose:
        """Return a function that swaps stored values for the same fields of another recent row."""
        row = rng.choice(self._by_step[-rng.choice([1, 3, 100]) :] or [[]])

        def choose(name: str, _: object, value: Any) -> Any:
            text = _text(value)
            alike = [known for known in row if type(known.value) is type(value)]
            others = [
                known
                for known in alike
                if (known.name, text) in self._texts and suits(name, known, True)
            ]
            if not others:
                return value

            return rng.choices(others, [_affinity(name, known.name) ** 2 for known in others])[
                0
            ].value

        return choose

    def counterpart(self, earlier: Values, name: str, _: object, value: Any) -> Any:
        """Translate an argument of an earlier run to the value that plays its role in this run.

        `earlier` holds the values of that earlier run. The translation is needed because a random
        id differs in each run, and a row's number or a total changes during shrinking. A `value`
        without a counterpart is returned unchanged.
        """
        text = _text(value)
        known = earlier._by_origin
        origins = [
            candidate
            for candidate in known
            if known[candidate].text == text and candidate in self._by_origin
        ]
        if origins:
            origin = max(origins, key=lambda candidate: _affinity(name, known[candidate].name))
            if known[origin][:2] not in self._texts:
                return self._by_origin[origin].value
        return value


def suits(name: str, known: Known, is_refused: bool) -> bool:
    """Tell whether a known value is harmless as the argument or field `name`.

    A sum that is fed back as an argument grows without limit, until it loses digits, overflows, or
    stalls a loop that counts up to it. So two kinds of values are restricted, unless the command
    has refused other values (`is_refused`):

    - A `Decimal`, float or date suits only if `is_refused`, and never if it is infinite, NaN, or in
      the year 1 or 9999.
    - An integer beyond 1,000 or -1,000 always suits the names `id` and `*_id`. If `is_refused`, it
      also suits the name of an amount of money, unless it is an id or has over eight digits. And a
      key of `orders`, or a value of `order_id`, then suits a name such as `order`.
    """
    if type(known.value) is not int or abs(known.value) <= _LARGEST_COUNT:
        return type(known.value) not in _MEASURES or (is_refused and not _END.search(known.text))

    noun = _canonical(name).rpartition("_")[2]
    field = _words(known.name)
    is_money = noun == "amount" and "id" not in field and abs(known.value) < 10**8
    return f"_{name}".endswith("_id") or (is_refused and (is_money or {noun, "id"} <= field))


@functools.cache
def _affinity(argument: str, field: str) -> int:
    """Return a weight for passing a field's value as an argument, from the words in their names.

    The more words the two names share, the larger is the weight.
    """
    return int(4 ** len(_words(argument) & _words(field)))


@functools.cache
def _words(name: str) -> set[str]:
    return {word.removesuffix("s") for word in _canonical(name).split("_")}


@functools.cache
def _canonical(name: str) -> str:
    return re.sub("number|key", "id", re.sub(_MONEY, "amount", name))


def _text(value: Any) -> str:
    try:
        return repr(value)
    except ValueError:  # an integer may be too long to print
        return ""


def _rows_in(machine: Any) -> Iterator[tuple[str, Any]]:
    for name, field in machine.fields.items():
        held = getattr(machine, name)
        rows = ({key: item} for key, item in held.items()) if field.has_keys else held
        for row in [held] if field.container is None else itertools.islice(rows, _MOST_ITEMS):
            yield name, row


def _values_in(name: str, value: Any) -> Iterator[Known]:
    """Yield the immutable values within a value, which a later call cannot have changed."""
    cls = type(value)
    parts = [] if cls in _WITHOUT_FIELDS else [*fields_of(value).items()]
    is_whole = cls in (*_IDS, *_MEASURES, bool) or isinstance(value, Enum) or is_record(cls)
    if is_whole:
        text = _text(value)
        if 0 < len(text) <= _MOST_CHARS:
            yield Known(name, text, value)

    if cls is dict:
        parts = [pair for key in value for pair in ((f"{name}_id", key), (name, value[key]))]
    elif cls in (list, tuple, set, frozenset):
        parts = [(name, item) for item in in_order(value)]
    for part in parts[: 2 * _MOST_ITEMS]:
        yield from _values_in(*part)
