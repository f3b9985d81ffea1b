"""Repeats the example commands with new names and amounts, which arrive in no sorted order."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from random import Random
from string import ascii_lowercase, ascii_uppercase, digits

from dengine_sm.conformance._commands.variations import texts_in, with_any_texts
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.objects import objects_of
from dengine_sm.conformance._subject.shared_histories import are_accepted
from dengine_sm.conformance._subject.trial import Case, Trial

Round = dict[str, str]
"""The values for one repetition of the examples, by the values that they replace."""

_MOST_EXAMPLES = 24
_MOST_VALUES = 48
_AMOUNTS = [(2, 100), (3, 100), (7, 1), (2, 10**15), (5, 100), (2, 10**12), (4, 100), (10, 1)]
"""The decimal places and the bound of the amounts, for one history after the other. A rounded
answer hides the last bits of a sum, unless the sum is huge or ends in a 5 that is rounded away.
"""


class Rounds:
    """Finds out which values of the examples may vary, and draws a `Round` of them."""

    def __init__(self, trial: Trial, rng: Random) -> None:
        self._trial = trial
        self._rng = rng
        self._places, self._bound = _AMOUNTS[0]
        self.examples = [*dict.fromkeys(trial.given_examples or trial.commands)][:_MOST_EXAMPLES]
        self._makers: dict[str, Callable[[str], str]] = {}
        """For each value that may vary, the function that makes up another one."""

        accepted = [*compress(self.examples, are_accepted(trial, self.examples))]
        for value in texts_in(accepted)[:_MOST_VALUES]:
            others = {make: {make(value), make(value)} for make in (self._numbered, self._spelled)}
            if re.fullmatch(r"-?[0-9]{1,15}(\.[0-9]+)?", value):
                others = {self._amount: {f"{float(value) + 0.01:.2f}"}, **others}
            for make, texts in others.items():
                if self._may_vary(accepted, value, texts):
                    self._makers[value] = make
                    break

    def _may_vary(self, examples: Sequence[bytes], old: str, texts: set[str]) -> bool:
        """Tell whether the first example with the value `old` works with other texts for it."""
        place = next(place for place, example in enumerate(examples) if old in texts_in([example]))

        def objects_with(new: str) -> dict[str, str] | None:
            commands = [*examples[:place], with_any_texts(examples[place], {old: new}.get)]
            with Case(self._trial, self._trial.with_settings(at_once(commands))) as case:
                driver = case.open()
                if driver.apply_all(case.chunks)[-1].succeeded:
                    return objects_of(driver.machine)
            return None

        states = [*map(objects_with, texts)]
        if None in states:
            return False
        # If two texts change the outcome alike, the value is a keyword, such as an optional key.
        return states[:1] != states[1:] or states[0] == objects_with(old)

    def of_history(self, number: int) -> Iterator[Round]:
        """Yield the rounds of a history, without end.

        Some names never vary in a history, so that items share a queue. The others recur now and
        then, so that a balance is summed in another order than the total.
        """
        rng = self._rng
        self._places, self._bound = _AMOUNTS[number % len(_AMOUNTS)]
        names = [value for value, make in self._makers.items() if make != self._amount]
        fixed = rng.sample(names, rng.randrange(len(names))) if names and number % 2 else []
        drawn: dict[str, list[str]] = {value: [] for value in self._makers if value not in fixed}

        while True:
            for value, earlier in drawn.items():
                recurs = earlier and rng.random() < 0.2
                earlier.append(rng.choice(earlier) if recurs else self._makers[value](value))
            yield {value: earlier[-1] for value, earlier in drawn.items()}

    def _amount(self, text: str) -> str:
        amount = self._rng.randrange(5, self._bound * 10**self._places, 5) / 10**self._places
        return f"{-amount if text.startswith('-') else amount:.{self._places}f}"

    def _numbered(self, text: str) -> str:
        return f"{text.rstrip(digits)}{self._rng.randrange(1, 1000)}"

    def _spelled(self, text: str) -> str:
        """Change the last characters of a text, but neither its length nor its pattern."""
        letters = "abcdef" if re.fullmatch("[0-9a-f-]{8,}", text) else ascii_lowercase
        alike = {char: chars for chars in (digits, letters, ascii_uppercase) for char in chars}
        return text[:-2] + "".join(self._rng.choice(alike.get(char, char)) for char in text[-2:])
