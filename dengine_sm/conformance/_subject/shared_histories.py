"""The histories of commands that the checks of size, snapshots, restarts and kills all draw from.

Many mistakes need two circumstances, such as a large state and a kill, or related items and a
reload. A check combines the two by adding its own fault to these histories.

A command is *accepted* if the machine does not reject it. The *examples* are sample commands, which
the author has given or the kit has drawn from the workload.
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
from dengine_sm.conformance._subject.driver import Reads
from dengine_sm.conformance._subject.example_commands import Example, at_once
from dengine_sm.conformance._subject.large_states import growth_of, name_fields, noise
from dengine_sm.conformance._subject.subject import key_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.kv import Delete, encode_command

TEXT_SIZES = (300, 5000, 70_000, 140_000, 1_100_000)
_MOST_EXAMPLES = 32
_MOST_NAMES = 5


def are_accepted(trial: Trial, commands: Sequence[bytes]) -> list[bool]:
    """Apply commands in order to a new machine, and tell for each whether it was accepted.

    If anything raises, all commands count as accepted. The calling check then uses them, gets the
    same exception, and reports it.
    """
    with Case(trial, trial.with_settings(at_once(commands))) as case:
        return [result.succeeded for result in case.open().apply_all(case.chunks)[-len(commands) :]]
    return [True] * len(commands)  # `Case` has suppressed an exception.


def joined_names(trial: Trial, examples: Sequence[bytes]) -> Iterator[tuple[int, bytes, str]]:
    """Yield a few accepted variants of the examples, in which a name contains a separator.

    Code that joins names into one key may split such a key in the wrong place. The separators are
    taken from the constants in the author's code. Each result is a tuple of the example's position,
    the variant, and the original name.
    """
    separators = [
        separator for separator in separators_in(trial.probes.code.constants()) if separator != " "
    ]
    most = trial.if_fast(trial.effort(10, 50, 500))

    variants = islice(with_separators(examples, separators), 4 * most)
    accepted_variants = (
        variant
        for variant in variants
        if are_accepted(trial, [*examples[: variant[0]], variant[1]])[-1]
    )
    return islice(accepted_variants, most)


def item_reads(trial: Trial, items: int, step: int = 1) -> Reads:
    """Return reads that `get` each `step`th item of a large state, which has `items` items.

    For a slow machine, each 37th item is read instead. There are no reads if the kit does not know
    the items' keys, or for a key-value machine.
    """
    growth = growth_of(trial)
    # The scans of a key-value machine show all items anyway.
    if growth is None or growth.key is None or trial.is_key_value:
        return {}
    return key_reads(map(growth.key, range(0, items, step if trial.if_fast(5) == 5 else 37)))


def changes(trial: Trial, rng: Random, items: int, count: int) -> list[bytes]:
    """Return `count` commands: the workload's, mixed with some that repeat, change or delete items.

    The items are those that `growth_of(trial)` has added, and `items` is their number.
    """
    commands = rng.choices(trial.commands, k=count)
    fields = name_fields(trial)
    for position in range(count):
        growth = growth_of(trial)
        if growth is None or (choice := rng.random()) < 0.3:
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
    """Yield a few command fields that accept long texts, each with its largest accepted size.

    The `sizes` are tried in order, up to the first one that the machine rejects. Nothing is yielded
    for a key-value machine or a `Machine`.
    """

    def longest(example: Example) -> int:
        length = 0
        for size in sizes:
            if not are_accepted(trial, [*example.earlier, example.field.holding("a" * size)])[-1]:
                break
            length = size
        return length

    examples = () if trial.is_key_value or trial.logs_effects else trial.examples[:_MOST_EXAMPLES]
    texts = (example for example in examples if example.is_accepted and example.field.takes_text)
    sized = ((example, longest(example)) for example in texts)
    accepting = ((example, size) for example, size in sized if size)
    return islice(accepting, trial.effort(2, 6, 32))


def long_texts(trial: Trial) -> Iterator[tuple[Sequence[bytes], list[bytes]]]:
    """Yield a pair of lists of commands for each of a few fields that accept long texts.

    The first list sets up the state. The second stores a long text, replaces it, and shortens it.
    It then alternates the long text with other kinds of command, which may delete it.
    """
    for example, size in long_fields(trial, TEXT_SIZES[:-1]):
        first, second = (example.field.holding(noise(size, trial.rng.randbytes)) for _ in "12")
        kinds = trial.given_examples or [kind[0] for kind in trial.kinds]
        later = [command for kind in kinds[:12] for command in (first, kind)]
        yield example.earlier, [first, second, example.command, *later]


class NamePool:
    """Draws commands whose names come from a pool of four or five, so that they use the same items.

    A value in the examples counts as a name if it has a digit, or if the machine accepts the same
    examples with another value in its place. Names with the same pattern of characters, such as
    lower-case words, share a pool.
    """

    def __init__(self, trial: Trial) -> None:
        self._rng = Random(trial.seed)  # noqa: S311 - no secret
        examples = (trial.given_examples or [*dict.fromkeys(trial.commands)])[:_MOST_EXAMPLES]
        acceptances = are_accepted(trial, examples)
        by_shape = defaultdict(list)
        self._examples = [*compress(examples, acceptances)] * 2 + examples
        for value in values_in(compress(examples, acceptances))[: 2 * _MOST_EXAMPLES]:
            for other in alike(value)[:1]:
                others = (renamed(example, value, other) for example in examples)
                if any(map(str.isdigit, value)) or are_accepted(trial, [*others]) == acceptances:
                    by_shape[shape_of(value)].append(value)

        self._pools = {
            value: [*dict.fromkeys(same + alike(same[0]))][:_MOST_NAMES]
            for same in by_shape.values()
            for value in same
        }
        self.queries = [*dict.fromkeys(self._renamed([*trial.workload.queries][:6] * 4))]
        """The workload's queries, with names from the pool."""

    def commands(self, count: int) -> list[bytes]:
        """Return `count` random commands with names from the pools.

        The first commands follow the order of the examples, so that they create the items which the
        later commands use.
        """
        rng = self._rng
        examples = [*dict.fromkeys(self._examples)]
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
