"""Finds commands that build a large state, by adding one item each.

The workload may supply these commands as `Workload.grow`. Otherwise the kit derives them, by
putting new names into a field of a command that the machine has accepted (not rejected).
"""

from __future__ import annotations

import base64
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import attrs

from dengine_sm.conformance._commands.messages import Field, bytes_of, readings
from dengine_sm.conformance._subject.example_commands import Chunks, Example, at_once, in_chunks_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.kv import Put, encode_command

REMEDY = "give Workload.grow or an example that adds an item; declare a fixed size as is_bounded"

PROBES = 12
"""The number of commands over which `measure` measures the growth of a state."""
_MOST_FIELDS = 150
_MOST_KEYS = 24
_FIRST = 1000
"""The offset that is added to an item's number in its key. It makes the keys differ from those of
the workload, and gives the first 9,000 the same length.
"""


@attrs.frozen
class Growth:
    """A way to add any number of items to a machine's state, with one command for each item."""

    command: Callable[[int, str], bytes]
    """A function that returns the command that adds an item, given the item's number and a text for
    it to hold, as `Workload.grow` does.
    """
    earlier: Sequence[bytes] = ()
    """The commands that must be applied before the first command that adds an item."""
    key: Callable[[int], bytes] | None = None
    """A function that returns the key under which `get` finds an item; None if that is unknown."""

    def commands(self, count: int, text: str = "") -> list[bytes]:
        """Return the commands that add `count` different items, each of which holds `text`."""
        return [self.command(number, text) for number in range(count)]

    def names(self, number: int) -> list[str]:
        """Guess the names under which the machine stores the item `number`.

        They are the texts and numbers in that item's command which the next item's command lacks.
        """
        keys, next_keys = (keys_in([self.command(item, "")]) for item in (number, number + 1))
        return [key.decode(errors="ignore") for key in keys if key not in next_keys]


def growth_of(trial: Trial) -> Growth | None:
    """Return a way to add items to the machine's state, or None if the kit finds none.

    Without `Workload.grow`, the kit looks for a field of a command whose new values enlarge the
    state. It does so once in a trial.
    """
    return trial.once(_find_growth)


def large_sample(trial: Trial, entries: int) -> Chunks:
    """Return a history in which each of `entries` commands adds an item to the state.

    If the kit knows no way to grow the state, the commands are random instead.
    """
    growth = growth_of(trial)
    if growth is None:
        return trial.sample(entries)
    return [*at_once(growth.earlier), *in_chunks_of(100, growth.commands(entries))]


def _find_growth(trial: Trial) -> Growth | None:
    if trial.is_key_value:
        return Growth(_put, key=_key)
    if trial.workload.grow:
        return Growth(trial.workload.grow)

    best = None
    largest_size = PROBES
    for growth in _candidates(trial):
        items, size = measure(trial, growth)
        if items >= PROBES:
            return _with_key(trial, growth)
        if size > largest_size:  # `len()` may count something else, such as lists that get longer
            best = growth
            largest_size = size

    return best


def other_growths(trial: Trial, first: Growth) -> Iterator[Growth]:
    """Yield ways to add items to other collections of the state than the one that `first` fills.

    For example, `first` may add users, and another `Growth` may add orders. A candidate is yielded
    if it still enlarges the state after `first` and the earlier results have added items with the
    same names.
    """
    known = [*first.earlier, *first.commands(2 * PROBES)]
    for growth in _candidates(trial):
        commands = growth.commands(2 * PROBES)
        if commands[0] in known:
            continue
        items, size = measure(trial, attrs.evolve(growth, earlier=[*growth.earlier, *known]))
        if items >= PROBES or size >= PROBES * len(_key(0)):
            yield growth
            known += commands


def name_fields(trial: Trial) -> list[Example]:
    """Return the fields of accepted commands that may hold the name of an item."""
    if trial.is_key_value or trial.workload.is_bounded or trial.logs_effects:
        return []
    examples = [
        example for example in trial.examples if example.is_accepted and _takes_names(example.field)
    ]
    return examples[:_MOST_FIELDS]


def _candidates(trial: Trial) -> list[Growth]:
    return [
        Growth(partial(_renamed, example.field), example.earlier) for example in name_fields(trial)
    ]


def measure(trial: Trial, growth: Growth, text: str = "") -> tuple[int, int]:
    """Return how much a dozen commands of `growth` add to `len()` and to a snapshot's bytes.

    Another dozen runs before the measurement. Return (0, 0) if one of the measured commands is
    rejected, or if anything raises.
    """
    with Case(trial) as outer:  # an exception, also from `grow`, counts as no growth
        commands = growth.commands(2 * PROBES, text)
        # The first dozen may replace a value by a longer one, which is no growth.
        chunks = at_once([*growth.earlier, *commands[:PROBES]], commands[PROBES:])
        *first, second = Case(trial, trial.with_settings(chunks)).chunks
        driver = outer.open()
        sizes: list[tuple[int, int]] = []
        for part in (first, [second]):
            results = driver.apply_all(part)
            _, directory = outer.snapshot(driver)
            size = sum(path.stat().st_size for path in directory.iterdir())
            sizes.append((driver.machine.len(), size))

        if all(result.succeeded for result in results):
            return sizes[1][0] - sizes[0][0], sizes[1][1] - sizes[0][1]

    return 0, 0


def noise(size: int, randbytes: Callable[[int], bytes] = os.urandom) -> str:
    """Return alphanumeric text that compresses badly."""
    return base64.b64encode(randbytes(size * 3 // 4), b"aA").decode()


def keys_in(commands: Iterable[bytes]) -> list[bytes]:
    """Return the texts and numbers in the fields of commands, as keys to try with `get`.

    The kit does not know under which key a command stores an item, so it guesses these.
    """
    messages = (
        next(reading for reading in readings(data) if reading.form != "raw") for data in commands
    )
    values = (field.value for message in messages for field in message.fields[:_MOST_KEYS])
    return sorted({bytes_of(value) for value in values if type(value) in (str, int, bytes)})


def _with_key(trial: Trial, growth: Growth) -> Growth:
    """Return `growth` with its `key` function set, if `get` finds the added items by their names.

    To find out, add one item. `get` must then find its name, and not the name of the next item.
    Otherwise `growth` is returned unchanged.
    """
    chunks = trial.with_settings(at_once(growth.earlier, growth.commands(1)))
    with Case(trial, chunks) as case:  # `get` may raise for a key that it does not know
        driver = case.open(applied=case.chunks)
        if driver.machine.get(_key(0)) is not None and driver.machine.get(_key(1)) is None:
            return attrs.evolve(growth, key=_key)
    return growth


def _takes_names(field: Field) -> bool:
    if field.form == "raw":
        return len(field.value) > 1
    return type(field.value) in (str, bytes, int)


def _key(number: int) -> bytes:
    return b"k%d" % (_FIRST + number)


def _put(number: int, text: str) -> bytes:
    return encode_command(Put(_key(number), text.encode() or b"%d" % number * 25))


def _renamed(field: Field, number: int, text: str) -> bytes:
    """Return the command that `field` belongs to, changed so that it names the item `number`.

    The field gets a key such as `k1000`, followed by `text`. A numeric or raw field gets a number.
    """
    is_number = isinstance(field.value, int) or (field.form == "words" and field.value.isdigit())
    if is_number or field.form == "raw":
        return field.holding(_FIRST + number)
    name = _key(number) + text.encode()
    return field.holding(name.decode() if isinstance(field.value, str) else name)
