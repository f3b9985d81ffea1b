"""The few values that the arguments of one small world take; see `small_worlds.py`.

A *small world* is a search that tries many orders of a few calls on a few rows. A *pool* holds the
few values that the world uses for one name of an argument or field. A call is *accepted* if it
changes the state, and otherwise *refused*.
"""

from __future__ import annotations

import string
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import MAXYEAR, MINYEAR, date, datetime, timedelta
from decimal import Decimal
from functools import cache
from random import Random
from typing import Any
from uuid import UUID

from dengine_sm.conformance._application.arguments import Choose
from dengine_sm.conformance._application.reuse import Known, Values, suits
from dengine_sm.conformance._commands.awkward_values import AMOUNTS, DAYS, NAME_SUFFIXES
from dengine_sm.conformance._commands.variations import separators_in

Constants = Sequence[int | float | str]
Chosen = list[tuple[str, Any]]
"""The values in a call, each with the name of its argument or field. A result has no name."""
_Use = tuple[str, str, str]
"""A command's name, the name of one of its arguments or fields, and the source from which that got
its value: `call`, `pool` or `new` (see `Pools`).
"""

_SCALARS = str, bytes, int, float, Decimal, UUID, date, datetime, timedelta
_SIZES = 2, 3, 3, 4, 6
"""The possible sizes of a pool. A small pool makes many commands act on the same row."""
_KINDS_OF_LIKENESS = {"part": 6, "case": 5, "joined": 5, "space": 2, "digits": 1, "symbol": 1}
"""The odds of each way in which two texts resemble each other; see `resembling`."""
_LONGEST_TEXT = 24

_LEAST_ODDS = 0.005
"""The weight that a source keeps even if all of its values were refused."""
_ODDS_OF_CALLS = 0.3, 1, 3
"""The possible weights of the source `call`. A world draws one weight for each argument's name."""
_ODDS_OF_NEW_IN_FULL_POOL = 0.15
_CHANCE_OF_NEARBY_DAY = 0.4

# `Pools._related` draws one number between 0 and 1, and compares it with these bounds in order.
_USED_BELOW = 0.2
_DRAWN_ABOVE = 0.8
_RESEMBLING_TEXT_BELOW = 0.6
_NEARBY_NUMBER_BELOW = 0.45
_AWKWARD_DAY_BELOW = 0.65
_AWKWARD_AMOUNT_BELOW = 0.5


def resembling(text: str, other: str, kind: str, separator: str) -> list[str]:
    """Return texts that careless code may confuse with `text`, or with `text` joined to `other`.

    `kind` is a key of `_KINDS_OF_LIKENESS`, and says in which way the texts resemble `text`.
    """
    # A doubled text also makes two pairs equal when they are joined: "a" + "aa" == "aa" + "a".
    joined = f"{text}{separator}{text}"
    return {
        "part": [text * 2, text * 2, text + text[-1:], text + other, other + text],
        "case": [text.swapcase(), text.swapcase(), text.capitalize()],
        "joined": [joined, joined, text + separator + other, text + separator, separator + text],
        "space": [f"{text} ", f" {text}"],
        "digits": ["1", "01", "2", "10", f"{text}1", f"{text}10"],
        "symbol": [text + suffix for suffix in NAME_SUFFIXES],
    }[kind]


def _is_scalar(value: Any, classes: Collection[Any]) -> bool:
    return type(value) in _SCALARS and type(value) in classes


def _suits(name: str, value: Any, is_stuck: bool) -> bool:
    """Tell whether a value is harmless as the argument or field `name`; see `reuse.suits`.

    A stored sum may not be, because it grows without limit if it is passed back as an argument.
    """
    return suits(name, Known("", "" if type(value) is int else repr(value), value), is_stuck)


def _values_for(name: str, cls: type, call: Chosen, is_stuck: bool) -> list[Any]:
    """Return the values of an earlier `call` that can be reused for the argument or field `name`.

    These are its values of class `cls` with the same name or, if there are none, all its values of
    that class that are harmless as `name`.
    """
    alike = [(other, value) for other, value in call if type(value) is cls]
    same = [value for other, value in alike if other == name]
    return same or [value for _, value in alike if _suits(name, value, is_stuck)]


class Yields:
    """Counts how often calls were accepted, for each argument and each source of its value.

    All worlds share these counts, so that each argument comes to prefer the sources that work.
    """

    def __init__(self) -> None:
        self._tried: Counter[_Use] = Counter()
        self._accepted: Counter[_Use] = Counter()

    def note(self, uses: Iterable[_Use], *, is_accepted: bool) -> None:
        """Count one call, and whether it was accepted, for the source of each of its values."""
        for use in uses:
            self._tried[use] += 1
            if is_accepted:
                self._accepted[use] += 1

    def odds(self, use: _Use) -> float:
        """Return a source's weight, which rises with its share of accepted calls and is never 0."""
        return _LEAST_ODDS + ((1 + self._accepted[use]) / (2 + self._tried[use])) ** 2


class Pools:
    """Chooses the values of arguments and fields, each from one of three sources.

    - `call`: an earlier call that has led to the present state, so that both act on one row.
    - `pool`: the few values that accepted calls have had under that name.
    - `new`: a value that was used under any name, a text that resembles a used text, a number next
      to a stored number or to a constant, an edge of the calendar, or a stored or drawn value.
    """

    def __init__(self, rng: Random, constants: Constants, yields: Yields) -> None:
        self._rng = rng
        self._yields = yields
        self._numbers = [constant for constant in constants if type(constant) is int]
        self._separators = separators_in(constants)
        self._pools: dict[tuple[str, type], deque[Any]] = defaultdict(
            lambda: deque(maxlen=rng.choice(_SIZES))
        )
        self._used: dict[type, list[Any]] = defaultdict(list)
        """The distinct arguments and results of the accepted calls, by their classes."""
        self._uses: list[_Use] = []
        self.chosen: Chosen = []
        """The names and values of the latest call."""

        self._odds_of_calls: dict[str, float] = defaultdict(lambda: rng.choice(_ODDS_OF_CALLS))
        self._focus = rng.choice((1, 4, 12))
        """The factor by which a call's first value favours the source `call`. The first argument
        tends to name the row, so a large factor keeps the calls on one row.
        """
        odds = _KINDS_OF_LIKENESS | {"joined": 8 if self._separators else 1}
        self._likenesses = rng.choices([*odds], [*odds.values()], k=rng.choice((0, 1, 1, 2, 3)))

    def chooser(
        self, command: str, earlier: Chosen, stored: Callable[[], Values], *, is_stuck: bool
    ) -> Choose:
        """Return a function that chooses the values of one call.

        Args:
            command: the name of the command.
            earlier: the values of an earlier call, with its result.
            stored: returns the values in the present state.
            is_stuck: whether the command has refused its latest calls, and so needs new values.
        """
        rng = self._rng
        self.chosen = []
        self._uses = []
        from_state = cache(lambda: stored().chooser(rng, is_stuck))

        def choose(name: str, classes: Collection[Any], drawn: Any) -> Any:
            if not _is_scalar(drawn, classes):
                return drawn

            pool = self._pools[name, type(drawn)]
            of_call = _values_for(name, type(drawn), earlier, is_stuck)
            odds_of_call = self._odds_of_calls[name]  # a name's first lookup draws a random value
            odds_of_new = 1 if len(pool) != pool.maxlen or is_stuck else _ODDS_OF_NEW_IN_FULL_POOL
            odds = {
                "call": odds_of_call if of_call else 0.0,
                "pool": 1.0 if pool else 0.0,
                "new": odds_of_new,
            }
            odds["call"] *= 1 if self.chosen else self._focus
            weights = [
                odds[candidate] * self._yields.odds((command, name, candidate))
                for candidate in odds
            ]
            (source,) = rng.choices([*odds], weights)

            if source != "new":
                value = rng.choice(of_call if source == "call" else pool)
            elif (value := self._related(name, drawn, stored, is_stuck)) is None:
                value = from_state()(name, classes, drawn)

            self._uses.append((command, name, source))
            self.chosen.append((name, value))
            return value

        return choose

    def note_outcome(self, *, is_accepted: bool) -> None:
        """Record whether the latest call was accepted, which changes the odds of its sources."""
        self._yields.note(self._uses, is_accepted=is_accepted)

    def _related(self, name: str, drawn: Any, stored: Callable[[], Values], is_stuck: bool) -> Any:
        """Return a value for the source `new`, or None to let the caller look in the state.

        At random, the value is one that was used before, one that resembles a used or stored value,
        an awkward date or amount, or `drawn` itself.
        """
        rng = self._rng
        used = self._used[type(drawn)]
        choice = rng.random()

        if choice < _USED_BELOW and used:
            value = rng.choice(used[-rng.choice((2, 8)) :])
        elif choice > _DRAWN_ABOVE:
            return drawn
        elif choice < _RESEMBLING_TEXT_BELOW and type(drawn) is str:
            return self._resembling(rng.choice(used or [drawn]), drawn, is_stuck)
        elif choice < _NEARBY_NUMBER_BELOW and type(drawn) is int:
            in_state = [known.value for known in stored().latest if type(known.value) is int]
            numbers = rng.choice((in_state, in_state, self._numbers, used)) or [drawn]
            value = rng.choice(numbers) + rng.choice((-1, 0, 0, 1))
        elif choice < _AWKWARD_DAY_BELOW and type(drawn) in (date, datetime):
            return self._awkward_day(rng.choice(used or [drawn]))
        elif choice < _AWKWARD_AMOUNT_BELOW and type(drawn) is Decimal:
            return rng.choice(AMOUNTS)
        else:
            return None
        return value if _suits(name, value, is_stuck) else None

    def _awkward_day(self, used: date) -> date:
        """Move the date `used` to a nearby day or an edge of the calendar; keep its time of day."""
        rng = self._rng
        if rng.random() < _CHANCE_OF_NEARBY_DAY and MINYEAR < used.year < MAXYEAR:
            return used + timedelta(days=rng.choice((-1, 1, 1, 2, 7)))

        day = rng.choice(DAYS)
        return used.replace(day.year, day.month, day.day)

    def _resembling(self, text: str, other: str, is_stuck: bool) -> str | None:
        rng = self._rng
        kinds = [*self._likenesses]
        # A command that refuses plain names may want an address or a path.
        if is_stuck and self._separators:
            kinds.append("joined")
        if not kinds:
            return None

        separator = rng.choice(self._separators or ["/"])
        lookalike = rng.choice(resembling(text or "a", other or "b", rng.choice(kinds), separator))
        return lookalike if len(lookalike) <= _LONGEST_TEXT else None

    def keep(self, result: Any, *, replaces: bool) -> None:
        """Add the values of the latest call, which was accepted, to their pools.

        A full pool takes a new value only if `replaces` is true, and then drops its oldest value.
        The values and the call's `result` also become candidates for the source `new`.
        """
        for name, value in self.chosen:
            pool = self._pools[name, type(value)]
            if value not in pool and (replaces or len(pool) != pool.maxlen):
                pool.append(value)

        for value in (*(value for _, value in self.chosen), result):
            if type(value) in _SCALARS and value not in self._used[type(value)]:
                self._used[type(value)].append(value)

    def series(self) -> Callable[[int, Any], Choose]:
        """Choose at random how to vary a call that is repeated many times.

        The returned function gets the number of a repetition and the previous call's result, and
        returns the `Choose` function for that repetition.

        Each text or integer in the call either keeps its value, counts up, or links to the previous
        call. A link takes that call's result, or one of that call's values that count up.
        """
        roles: dict[str, str] = defaultdict(lambda: self._rng.choice(("same", "counts", "links")))

        def chooser(count: int, result: Any) -> Choose:
            counted = [value for name, value in self.chosen if roles[name] == "counts"]
            self.chosen = []

            def choose(name: str, classes: Collection[Any], value: Any) -> Any:
                if type(value) not in (str, int) or type(value) not in classes:
                    return value

                if roles[name] == "links":
                    alike = (
                        candidate
                        for candidate in (result, *counted)
                        if type(candidate) is type(value)
                    )
                    linked = next(alike, value)
                    value = linked if _suits(name, linked, False) else value
                elif roles[name] == "counts" and isinstance(value, str):
                    value = f"{value.rstrip(string.digits)}{count}"
                elif roles[name] == "counts":
                    value += 1

                self.chosen.append((name, value))
                return value

            return choose

        return chooser
