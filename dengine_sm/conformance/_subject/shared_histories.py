"""The histories that the checks of size, snapshots, restarts and kills all draw from.

Many mistakes need two circumstances, such as a large state and a kill, or related items and a
reload. A check that adds its own fault to these histories combines them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import compress, islice
from random import Random

from dengine_sm.conformance._commands.variations import (
    alike,
    holding_text,
    renamed,
    separators_in,
    shape_of,
    values_in,
    with_separators,
    with_texts,
)
from dengine_sm.conformance._subject.case import Case
from dengine_sm.conformance._subject.driver import Reads
from dengine_sm.conformance._subject.example_commands import Example, at_once
from dengine_sm.conformance._subject.large_states import name_fields, noise
from dengine_sm.conformance._subject.subject import key_reads
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.kv import Delete, encode_command

TEXT_SIZES = (300, 5000, 70_000, 140_000, 1_100_000)
_MOST_EXAMPLES = 32
_MOST_NAMES = 5


def are_accepted(trial: Trial, commands: Sequence[bytes]) -> list[bool]:
    """Tell which commands a new machine accepts. If any command raises, all count as accepted."""
    with Case(trial, trial.with_settings(at_once(commands))) as case:
        return [result.succeeded for result in case.open().apply_all(case.chunks)[-len(commands) :]]
    return [True] * len(commands)  # the caller's check meets the exception too, and reports it


def joined_names(trial: Trial, examples: Sequence[bytes]) -> Iterator[tuple[int, bytes, str]]:
    """Yield a few variants of the examples from `with_separators` that the machine accepts.

    The separators are taken from the constants in the author's code.
    """
    separators = [
        separator for separator in separators_in(trial.probes.code.constants()) if separator != " "
    ]
    most = trial.if_fast(trial.effort(10, 50, 500))

    variants = islice(with_separators(examples, separators), 4 * most)
    accepted = (
        variant
        for variant in variants
        if are_accepted(trial, [*examples[: variant[0]], variant[1]])[-1]
    )
    return islice(accepted, most)


def item_reads(trial: Trial, items: int, step: int = 1) -> Reads:
    """Return a `get` for each `step`th item of a large state, beyond the workload's reads."""
    # The scans of a key-value machine show all items anyway.
    if trial.growth is None or trial.growth.key is None or trial.is_key_value:
        return {}
    return key_reads(map(trial.growth.key, range(0, items, step if trial.if_fast(5) == 5 else 37)))


def changes(trial: Trial, rng: Random, items: int, count: int) -> list[bytes]:
    """Return the workload's commands, mixed with commands that repeat, change or delete items.

    The items are those that `trial.growth` has added, and `items` is their number.
    """
    commands = rng.choices(trial.commands, k=count)
    fields = name_fields(trial)
    for position in range(count):
        if (growth := trial.growth) is None or (choice := rng.random()) < 0.3:
            continue
        number = rng.randrange(items)
        if choice > 0.5 and trial.is_key_value and growth.key:
            commands[position] = encode_command(Delete(growth.key(number)))
        elif choice > 0.5 and fields and (names := growth.names(number)):
            commands[position] = holding_text(rng.choice(fields).field, rng.choice(names))
        else:
            commands[position] = growth.command(number, rng.choice(("", "new")))

    return commands


def long_fields(trial: Trial, sizes: Sequence[int] = TEXT_SIZES) -> Iterator[tuple[Example, int]]:
    """Yield a few fields that accept long texts, each with the largest of `sizes` that it takes."""

    def longest(example: Example) -> int:
        length = 0
        for size in sizes:
            if not are_accepted(trial, [*example.earlier, example.field.holding("a" * size)])[-1]:
                break
            length = size
        return length

    examples = () if trial.is_key_value or trial.logs_effects else trial.examples[:_MOST_EXAMPLES]
    texts = (example for example in examples if example.is_accepted and example.field.takes_text)
    return islice(
        ((example, size) for example in texts if (size := longest(example))), trial.effort(2, 6, 32)
    )


def long_texts(trial: Trial) -> Iterator[tuple[Sequence[bytes], list[bytes]]]:
    """Yield set-up commands, with commands that store, replace, shorten and delete long texts."""
    for example, size in long_fields(trial, TEXT_SIZES[:-1]):
        first, second = (example.field.holding(noise(size, trial.rng.randbytes)) for _ in "12")
        kinds = trial.given_examples or [kind[0] for kind in trial.kinds]
        later = [command for kind in kinds[:12] for command in (first, kind)]
        yield example.earlier, [first, second, example.command, *later]


class NamePool:
    """Draws commands that take all names from a pool of four or five, so that they share items.

    A value of the examples is a name if it has a digit, or if the machine accepts the same examples
    with another value in its place. Names of one shape, such as lower-case words, share a pool.
    """

    def __init__(self, trial: Trial) -> None:
        self._rng = Random(trial.seed)  # noqa: S311 - no secret
        examples = (trial.given_examples or [*dict.fromkeys(trial.commands)])[:_MOST_EXAMPLES]
        accepted = are_accepted(trial, examples)
        by_shape = defaultdict(list)
        self._examples = [*compress(examples, accepted)] * 2 + examples
        for value in values_in(compress(examples, accepted))[: 2 * _MOST_EXAMPLES]:
            for other in alike(value)[:1]:
                others = (renamed(example, value, other) for example in examples)
                if any(map(str.isdigit, value)) or are_accepted(trial, [*others]) == accepted:
                    by_shape[shape_of(value)].append(value)

        self._pools = {
            value: [*dict.fromkeys(same + alike(same[0]))][:_MOST_NAMES]
            for same in by_shape.values()
            for value in same
        }
        self.queries = [*dict.fromkeys(self._renamed([*trial.workload.queries][:6] * 4))]
        """The workload's queries, with names from the pool."""

    def commands(self, count: int) -> list[bytes]:
        """Return a history that begins in the order of the examples, which sets up their items."""
        rng, examples = self._rng, [*dict.fromkeys(self._examples)]
        first = [example for example in examples for _ in range(rng.choice((0, 3, 6, 9)))][
            : count // 2
        ]
        weights = [rng.expovariate(1) ** 2 for _ in self._examples]
        return self._renamed(first + rng.choices(self._examples, weights, k=count - len(first)))

    def _renamed(self, commands: Sequence[bytes]) -> list[bytes]:
        size = self._rng.choice((_MOST_NAMES - 1, _MOST_NAMES))

        def other(text: str) -> str | None:
            return self._rng.choice(self._pools[text][:size]) if text in self._pools else None

        return [with_texts(command, other) for command in commands]
