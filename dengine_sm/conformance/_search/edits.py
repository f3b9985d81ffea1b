"""Edits commands and queries at random for `GuidedSearch`, with constants from the author's code.

A *step* is a command or a query, and a *run* is the sequence of steps that a machine has got so
far. A value in a step may be a *reference* to a value in an earlier answer; see `Reference`.

A *verb* is a word of the author's code that selects the operation of an example, such as `deposit`.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, TypeVar

import attrs

from dengine_sm.conformance._commands.messages import (
    Field,
    Message,
    Reference,
    converted,
    values_of,
)
from dengine_sm.conformance._commands.mutations import ODD_VALUES
from dengine_sm.conformance._commands.times import DAY_MS, WAITS_MS
from dengine_sm.conformance._commands.variations import similar_to
from dengine_sm.conformance._search.runs import Run, Step

T = TypeVar("T")
Constants = Sequence[int | float | str]

_UNITS_MS = (1, 1000, 1000, 60_000, 3_600_000, DAY_MS)
_MOST_WAIT_MS = 800 * DAY_MS
_VERB_NAMES = {"op", "type", "kind", "cmd", "command", "action", "verb"}
_MOST_LENGTH = 70_000
_MOST_ITEMS = 1100
_MOST_WORD = 40
_MOST_REFUSALS = 5


class Editor:
    """Makes random edits of steps, with constants of the author's code and values of the run.

    Args:
        rng: the source of all choices.
        constants: the numbers and texts of the author's code.
        examples: the example steps, from which the editor learns which words are verbs.
        near: the constants near a branch that was not taken. If it has words or numbers, the editor
            draws from them instead of from all words or numbers in `constants`.
    """

    def __init__(
        self, rng: Random, constants: Constants, examples: Sequence[Step], near: Constants = ()
    ) -> None:
        self._rng = rng
        self._words = {word: position for position, word in enumerate(_words_in(constants))}
        self._verbs = {
            field.value
            for step in examples
            for position, field in enumerate(step.message.fields)
            if isinstance(field.value, str) and field.value in self._words
            if field.name in _VERB_NAMES or (position == 0 and field.path[-1] in (0, 1))
        }

        self._all_words = [*self._words]
        self._word_list = _words_in(near) or self._all_words or ["x"]
        self._numbers = _numbers_in(near) or [*dict.fromkeys([0, 1, 2, *_numbers_in(constants)])]
        self._is_aimed = bool(near)
        self.sizes = sorted({int(number) for number in self._numbers if number >= 2})
        """The constants that may be a length or a count."""

    def varied(self, step: Step, run: Run) -> Step:
        """Return the step with one random edit, or now and then unchanged.

        The edit changes a value, swaps two values, adds or removes a field, or lengthens a list.
        """
        message = step.message
        rng = self._rng
        if message.form == "raw" and rng.random() < 0.7:
            window = self._window(message)
            if isinstance(window.value, bytes):
                changed = window.message.holding(window.path, self._other(window.value, "raw", run))
                return attrs.evolve(step, message=changed)

        if rng.random() < (0.3 if self._is_aimed else 0.15) or not message.fields:
            return attrs.evolve(step, message=self._reshaped(message, run))

        field = self._field(message)
        path = field.path
        old = field.value
        if rng.random() < (0.5 if isinstance(old, Reference) else 0.1):
            alike = [
                candidate for candidate in message.fields[:12] if type(candidate.value) is type(old)
            ]
            other = rng.choice(alike or [field])
            if other is not field and not (self._is_verb(old) or self._is_verb(other.value)):
                swapped = message.holding(path, other.value).holding(other.path, old)
                return attrs.evolve(step, message=swapped)

        old = run.value_of(old) if isinstance(old, Reference) else old
        new = self._other(old, message.form, run)
        # Another verb would make the step another operation, but its answers would still be filed
        # under the `kind` of the original example.
        if self._is_verb(old) and self._is_verb(new):
            return step
        return attrs.evolve(step, message=message.holding(path, new))

    def related(self, step: Step, run: Run) -> Step:
        """Return the step with some values taken from earlier answers and commands of the run.

        The step is then likely to act on an item that already exists.
        """
        message = step.message
        rng = self._rng
        back = rng.choice((0, 0, 0, 1, -1, rng.randrange(8)))
        offers: list[tuple[object, Any, tuple[int, int] | None]] = [
            (name, value, (kind, position))
            for kind, answers in self._some([*run.answers.items()], 3)
            for position, (name, value) in enumerate(values_of(answers[-1 - back % len(answers)]))
        ]
        for earlier in run.accepted[-1:] + self._some(run.accepted, 1):
            offers += [(field.name, field.value, None) for field in earlier.message.fields[:12]]

        if not offers or not message.fields:
            return step

        places = [self._field(message)]
        share = rng.choice((0, 0.3, 0.6, 0.9))
        # Raw bytes show no boundaries of fields, so a random range of the bytes gets the new value.
        if message.form == "raw":
            offers = self._some(offers[: rng.choice((1, 99))], 1)
            size = len(offers[0][1]) if isinstance(offers[0][1], bytes) else 0
            window = self._window(message, size)
            message = window.message
            places = [window]
            share = 0

        for field in message.fields[:12]:
            old = field.value
            if isinstance(old, Reference):
                new_back = rng.choice((old.back, old.back + back, back, rng.randrange(4)))
                moved = run.reference(old.kind, old.position, new_back, old.example)
                message = message.holding(field.path, moved)
                if rng.random() < 0.1:
                    places.append(field)
            elif rng.random() < share * self._weight(field):
                places.append(field)

        sources: list[tuple[int, int]] = []
        for path, field in {place.path: place for place in places}.items():
            old = field.value
            if self._is_verb(old):
                continue

            old = old.example if isinstance(old, Reference) else old
            # Half of the time, only values from answers are candidates. Otherwise, values from
            # earlier commands that merely look alike could crowd them out.
            from_answers = [offer for offer in offers if offer[2]] if rng.random() < 0.5 else []
            weights = [
                _likeness(field.name, old, name, value) * (5 if source in run.ids else 1)
                for name, value, source in from_answers or offers
            ]
            ((_, new, source),) = rng.choices(from_answers or offers, weights)
            if source:
                # Two fields that take their ids from the same source usually name two different
                # items, as in a transfer. So each further field refers to an older answer.
                new = run.reference(*source, back + sources.count(source), old)
                sources.append(source)
            elif isinstance(new, Reference):
                new = attrs.evolve(new, example=old)
            else:
                new = converted(new, old, message.form)

            message = message.holding(path, new)

        return attrs.evolve(step, message=message)

    def scaled(self, steps: Sequence[Step], run: Run) -> list[Step]:
        """Return the steps with most of their integers replaced by one new number.

        Amounts must often change together: a large order needs a large stock.
        """
        numbers = [field.value for field in _fields_in(steps) if type(field.value) is int]
        new = int(self._number(1, run))
        olds = [number for number in dict.fromkeys(numbers) if self._rng.random() < 0.8]
        return [_with_values(step, olds, lambda _: new) for step in steps]

    def delayed(self, step: Step, run: Run) -> Step:
        """Return the step with a wait before it, such as a duration from the code or a command."""
        rng = self._rng
        number = rng.choice([self._used_number(run), rng.choice(self._numbers)])
        wait_ms = number * rng.choice(_UNITS_MS) + rng.choice((-1, 0, 0, 1, 1000))
        if rng.random() < 0.3 or not 0 < wait_ms < _MOST_WAIT_MS:
            wait_ms = rng.choice(WAITS_MS)
        return attrs.evolve(step, wait_ms=int(wait_ms))

    def renamed(self, steps: Sequence[Step], run: Run) -> list[Step]:
        """Return steps in which one value is replaced everywhere, as for a second customer."""
        message = self._rng.choice(steps).message
        if not message.fields or isinstance(old := self._field(message).value, Reference):
            return [*steps]
        new = old if self._is_verb(old) else self._other(old, message.form, run)
        return [_with_values(step, [old], lambda _: new) for step in steps]

    @staticmethod
    def with_latest_answers(step: Step) -> Step:
        """Return the step with its references shifted, so that the smallest `back` becomes 0.

        If the step is repeated after the commands that it needs, it then uses their new answers.
        """
        references = step.message.references
        least = min((reference.back for reference in references), default=0)
        return _with_values(
            step, references, lambda reference: attrs.evolve(reference, back=reference.back - least)
        )

    def _names_in(self, steps: Sequence[Step]) -> list[Any]:
        """Choose the values that differ in each repetition of some steps: none, some, or all."""
        rng = self._rng
        fields = (field for field in _fields_in(steps) if self._weight(field) == 1)
        names = [field.value for field in fields if type(field.value) in (str, bytes, int)]
        texts = [name for name in names if not isinstance(name, int)]
        sample = self._some(names, rng.choice((1, len(names) // 2 + 1)))
        # If references are varied too, each repetition of a single step acts on another of the
        # items that earlier answers have named.
        varies_references = len(steps) == 1 and rng.random() < 0.4
        references = steps[0].message.references if varies_references else []
        return [*rng.choice([[], sample, sample, texts, names, names]), *references]

    def repeated(self, steps: Sequence[Step], count: int, run: Run) -> Iterator[Step]:
        """Yield `count` repetitions of some steps, in which chosen values differ each time.

        A repetition whose last step is rejected does not count, and the values to vary are then
        chosen anew. The repetitions end early after `_MOST_REFUSALS` such rejections.
        """
        names = self._names_in(steps)
        rounds = 0
        refusals = 0
        while rounds < count and refusals < _MOST_REFUSALS:
            numbered = functools.partial(_numbered, number=1 + rounds + refusals)
            yield from (_with_values(step, names, numbered) for step in steps)
            if run.done[-1].is_accepted:
                rounds += 1
            else:
                names = self._names_in(steps)
                refusals += 1

    def count(self, most: int) -> int:
        """Return a random length or number of repetitions, mostly within 1 of a constant.

        Only constants up to `most` are used, but the result may exceed `most`.
        """
        rng = self._rng
        sizes = [size for size in self.sizes if size <= most]
        size = rng.choice(sizes if sizes and self._is_aimed else [*sizes, 3, 3, 10])
        return rng.choice((size - 1, size, size, size + 1, size + 1, 2 * size + 1))

    def _some(self, items: Sequence[T], count: int) -> list[T]:
        return self._rng.sample(items, min(len(items), count))

    def _weight(self, field: Field) -> float:
        """Return the weight, up to 1, with which a field is chosen for an edit.

        A field that is probably the verb gets a low weight, since changing the verb usually spoils
        the command.
        """
        message = field.message
        path = field.path
        value = field.value
        if not isinstance(value, str):
            return 0.1 if message.form == "raw" and path == (1, 0) and message.tree[1][1:] else 1
        if value in self._words:
            return 0.05 if value in self._verbs else 0.7
        is_first = field is message.fields[0] and len(message.fields) > 1
        return 0.3 if is_first and value.isalpha() else 1

    def _is_verb(self, value: object) -> bool:
        return isinstance(value, str) and value in self._verbs

    def _field(self, message: Message) -> Field:
        fields = self._some(message.fields, 12)
        return self._rng.choices(fields, [*map(self._weight, fields)])[0]

    def _other(self, old: Any, form: str, run: Run) -> Any:
        """Return a random value to replace `old` in a message of the given form."""
        rng = self._rng
        new: Any
        if rng.random() < 0.08:
            new = rng.choice(ODD_VALUES)
            return converted(new, old, form) if form == "raw" else new

        if isinstance(old, bool):
            return not old

        if isinstance(old, int | float) or old is None or (form == "raw" and rng.random() < 0.7):
            new = self._number(old if isinstance(old, int | float) else 0, run)
        else:
            new = self._text(old.decode(errors="replace") if type(old) is bytes else str(old), run)

        return converted(new, old, form)

    def _number(self, old: float, run: Run) -> float:
        rng = self._rng
        constant = rng.choice(self._numbers)
        used = self._used_number(run)
        near = rng.choice((constant, constant, constant, used, used, old, rng.randrange(10)))
        if rng.random() < 0.25:
            scale = rng.choice((1, 1000))
            now = [run.time_ms // scale + constant] if old > 10**9 else []
            near = rng.choice(
                [old + constant * scale, used + constant, old + used, old * 10, used // 2, *now]
            )

        near += rng.choice((-1, 0, 0, 1))
        return near if abs(near) < 1e30 else constant

    def _used_number(self, run: Run) -> float:
        """Return a number from an earlier command or answer, or else a constant."""
        rng = self._rng
        values = [field.value for field in _fields_in(self._some(run.accepted, 2))]
        for answers in self._some([*run.answers.values()], 1):
            values += (value for _, value in values_of(answers[-1]))
        numbers = [value for value in values if type(value) in (int, float) and abs(value) < 1e30]
        number: float = rng.choice(numbers or self._numbers)
        return number

    def _text(self, old: str, run: Run) -> str:
        rng = self._rng
        choice = self._rng.random()
        # The other words that this field accepts are probably near the old word in the code.
        if old in self._words and choice < 0.6:
            position = self._words[old] + rng.randint(-5, 5)
            return self._all_words[position % len(self._all_words)]

        if re.fullmatch(r"-?[0-9]{1,18}(\.[0-9]{1,9})?", old) and choice < 0.6:
            whole, point, fraction = old.partition(".")
            return f"{int(self._number(int(whole), run))}{point}{fraction}"

        choice = rng.random()
        word = rng.choice(self._word_list)
        if choice < 0.3:
            return word
        if choice < 0.45:
            return rng.choice((word + old, old + word, f"{old} {word}", old + word + old))

        if choice < (0.8 if self._is_aimed and self.sizes else 0.6):
            size = self.count(_MOST_LENGTH if rng.random() < 0.1 else _MOST_ITEMS)
            return old[:size].ljust(size, rng.choice((old[-1:] or "x", "x", "\u00e9")))

        return rng.choice(similar_to(old)[: rng.choice((3, 30))])

    def _reshaped(self, message: Message, run: Run) -> Message:
        """Return the message with a field added or removed, or with a longer list or dict.

        The new length is usually close to a constant of the author's code.
        """
        rng = self._rng
        place = rng.choice(
            [place for place in message.places if isinstance(place.value, dict | list)]
        )
        path = place.path
        old = place.value
        words = self._word_list
        number = self._number(1, run)
        position = rng.randrange(len(words))
        word = words[position]
        # The next constant in the code is often the value for this key: `get("tier") == "gold"`.
        following = words[(position + 1) % len(words)]
        extra = rng.choice([following, following, rng.choice(words), number, number, True])
        if message.form != "raw" and rng.random() < 0.2 and message.fields:
            extra = rng.choice(message.fields).value

        choice = rng.random()
        new = old.copy()
        if old and choice < 0.2:
            del new[rng.choice([*old]) if isinstance(old, dict) else rng.randrange(len(old))]
        elif isinstance(old, dict) and (choice < 0.8 or len(path) == 1 or not old):
            new[word] = extra
        elif path == (0,) and (choice < 0.6 or not old):
            new += rng.choice(
                [[[" ", word]], [[" ", number]], [[" ", word], [rng.choice(" ="), extra]]]
            )
        elif not old or choice < 0.35:
            new.append(extra)
        elif len(message.places) < _MOST_ITEMS // 10 and len(repr(old)) < _MOST_ITEMS:
            count = self.count(_MOST_ITEMS if rng.random() < 0.2 else 20) if choice < 0.85 else 2
            new = _lengthened(old, count, is_words=path == (0,), is_same=rng.random() < 0.3)

        return message.holding(path, new)

    def _window(self, message: Message, size: int = 0) -> Field:
        """Choose a random range of a raw message's bytes, and return the range as one field."""
        count = len(message.tree[1]) or 1
        rng = self._rng
        size = size or rng.choice((1, 2, 4, 4, 8, count))
        return message.window(rng.choice((1, -size, rng.randrange(count))) % count, size)


def _fields_in(steps: Sequence[Step]) -> list[Field]:
    return [field for step in steps for field in step.message.fields]


def _words_in(constants: Constants) -> list[str]:
    texts = [constant for constant in constants if isinstance(constant, str)]
    words = (word for text in texts for word in (text, *re.findall(r"\w+", text), *text.split()))
    return [word for word in dict.fromkeys(words) if 0 < len(word) <= _MOST_WORD]


def _numbers_in(constants: Constants) -> list[float]:
    """Return the numbers, also those within a text such as a regular expression or SQL."""
    numbers = [
        constant for constant in constants if not isinstance(constant, str) and abs(constant) < 1e30
    ]
    for text in (constant for constant in constants if isinstance(constant, str)):
        numbers += map(int, re.findall(r"\b[0-9]{1,18}\b", text))
    return [*dict.fromkeys(numbers)]


def _lengthened(old: Any, count: int, *, is_words: bool, is_same: bool) -> Any:
    """Return a list or a dict extended to `count` items, by adding variants of its last item.

    With `is_same`, a list gets plain copies instead. With `is_words`, `old` has the words of a text
    command as [separator, word] pairs, and its last word is extended to a series of `count` words.
    """
    if isinstance(old, dict):
        key = [*old][-1]
        return old | {_numbered(key, number): old[key] for number in range(1, count - len(old) + 1)}
    if not is_words:
        numbers = range(1, count - len(old) + 1)
        return old + [_numbered(old[-1], 0 if is_same else number) for number in numbers]
    # It is not known how many of the words precede the command's list, so `len(old)` is ignored.
    gap, *word = old[-1]
    return old + [
        [gap or " ", *_numbered(word, 0 if is_same else number)] for number in range(1, count)
    ]


def _numbered(value: Any, number: int) -> Any:
    """Return the `number`th variant of a value, such as "job-14" for "job-12" and 2.

    Variant 0 is the value itself. Some types, such as `bool`, have no other variants.
    """
    if not number or isinstance(value, bool):
        return value
    if isinstance(value, Reference):
        return attrs.evolve(value, back=value.back + number)
    if isinstance(value, int):
        return value + number
    if isinstance(value, bytes):  # a field of raw bytes has a fixed size
        return ((int.from_bytes(value) + number) % 256 ** len(value)).to_bytes(len(value))

    if isinstance(value, str):
        if digits := re.search(r"[0-9]{1,9}(?=[^0-9]*$)", value[:200]):
            numeral = f"{int(digits[0]) + number:0{len(digits[0])}}"
            return value[: digits.start()] + numeral + value[digits.end() :]
        letters = "".join(chr(ord("a") + int(digit)) for digit in str(number))
        return value + (letters.upper() if value.isupper() else letters)

    if isinstance(value, list) and value:
        return [_numbered(value[0], number), *value[1:]]
    if isinstance(value, dict) and value:
        return value | {key: _numbered(value[key], number) for key in [*value][:1]}
    return value


def _with_values(step: Step, olds: Sequence[Any], new_for: Any) -> Step:
    """Return the step with each value that is in `olds` replaced by `new_for(value)`.

    Only the step's first 24 fields are considered.
    """
    message = step.message
    for field in message.fields[:24] if olds else ():
        if field.value in olds:
            message = message.holding(field.path, new_for(field.value))
    return step if message is step.message else attrs.evolve(step, message=message)


def _likeness(name: object, value: Any, other_name: object, other: Any) -> float:
    """Score how well the value `other`, such as an id in an answer, would fit in place of `value`.

    The score is higher if the values look alike, and if their fields have similar names.
    """
    other = other.example if isinstance(other, Reference) else other
    pattern, length = _outline(value)
    other_pattern, other_length = _outline(other)
    likeness = (4 if pattern == other_pattern else 1) * (2 if length == other_length else 1)
    if isinstance(name, str) and isinstance(other_name, str):
        likeness *= 3 if name in other_name or other_name in name else 1
    return likeness * (3 if name == other_name else 1)


def _outline(value: Any) -> tuple[str, int]:
    return _outline_of_text(value[:200] if isinstance(value, str | bytes) else str(value))


@functools.lru_cache(maxsize=4096)
def _outline_of_text(text: str | bytes) -> tuple[str, int]:
    """Return a text's pattern and its length, which are usually equal for ids of one kind.

    In the pattern, "a" stands for letters or a long hexadecimal number, and "9" for digits. So
    "job-12" gives ("a-9", 6).
    """
    if isinstance(text, bytes):
        return "bytes", len(text)
    return re.sub(r"\d+", "9", re.sub(r"[0-9a-fA-F]{8,}|[^\W\d]+", "a", text)), len(text)
