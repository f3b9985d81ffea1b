"""Generates short histories of a workload's commands, with the inputs that real data has.

A *history* is a sequence of log entries. A None among them marks a *reload*, at which a replica
restarts or installs a snapshot. The *examples* are the author's example commands, or else the first
distinct commands of the workload.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, compress, islice, zip_longest
from random import Random
from typing import NamedTuple

import attrs

from dengine_sm.conformance._commands.messages import fields_of
from dengine_sm.conformance._commands.mutations import FIXED, mutants_of, truncations
from dengine_sm.conformance._commands.times import AWKWARD_TIMES_MS, FIRST_TIME_MS, GAPS_MS
from dengine_sm.conformance._commands.variations import (
    other_spellings,
    renamed,
    similar_to,
    text_of,
    values_in,
)
from dengine_sm.conformance._harness.findings import Steps
from dengine_sm.conformance._search.chains import Chain, Link, links_in, visits
from dengine_sm.conformance._subject.shared_histories import NamePool, are_accepted, joined_names
from dengine_sm.conformance._subject.tally import Tally
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import Entry

_MOST_EXAMPLES = 24
_MOST_VALUES = 8
_MOST_MALFORMED = 1000
_MOST_RELATED = 2


@attrs.frozen
class History:
    """A history for a `Diagnosis`: entries, and points at which replicas restart or reload."""

    steps: Steps
    queries: Sequence[bytes] = ()
    """Queries to ask besides the workload's own. They read the items that this history adds under
    new names.
    """
    uses_processes: bool = False
    """Whether the history also gets the tests that need another process, which cost more time."""
    is_short: bool = False
    """Whether the history has been shrunk already."""


class _Spelling(NamedTuple):
    """An example in which one value is spelled differently."""

    place: int
    """The position of the example among the others."""
    command: bytes
    value: str
    """The value as the example has it."""


class Histories:
    """Generates the short histories of commands that the kit runs before its checks.

    The caller records in `tally` which commands the machine has accepted. Later histories prefer
    those commands.
    """

    def __init__(self, trial: Trial, tally: Tally) -> None:
        self._tally = tally
        self._trial = trial
        self._rng = Random(trial.seed)  # noqa: S311 - no secret
        self._commands = trial.single_commands
        self._examples = trial.given_examples or [*dict.fromkeys(self._commands)][:_MOST_EXAMPLES]

    def of_workload(self) -> Iterator[History]:
        """Yield histories of the example commands: in order, shuffled, varied, on awkward dates."""
        rng = self._rng
        examples = self._examples
        trial = self._trial
        again = self._entries(examples, FIRST_TIME_MS)
        yield History(self._steps(examples) + again, uses_processes=True)
        # Key-value commands do not depend on dates, and their strategy varies them already.
        if trial.is_key_value:
            yield History(self._steps([], self._drawn(60)))
            return

        yield History(self._steps([*examples[::-1], *chain(*zip(examples, examples, strict=True))]))
        for time_ms in AWKWARD_TIMES_MS:
            at_one_time = [*self._drawn(rng.choice([0, 3])), *examples, *self._drawn(3)]
            yield History(
                self._steps(at_one_time, rng.choices(examples, k=4) + self._drawn(8), time_ms)
            )

        sizes = (6, 6, 12, 12, 60)
        count = trial.if_fast(len(sizes))
        for size in sizes[-count:]:
            steps = self._steps(self._drawn(size), self._drawn(size))
            yield History(steps, uses_processes=size > 50)

    def with_many_items(self) -> Iterator[History]:
        """Yield histories that fill the state with many items, made from the example commands.

        Each history replaces one value in the accepted examples, such as a name, by a dozen similar
        values. The other fields stay, so different keys get equal values. All variants of an
        example run before the next example, which may delete the items.

        Further histories take all names from a small pool. The last history repeats unchanged
        examples many times, to exceed any fixed capacity.
        """
        accepted = [command for command, reason in self._tally.commands.items() if reason is None]
        examples = ([example for example in self._examples if example in accepted] or accepted)[:12]
        queries = self._trial.workload.queries
        values = values_in(examples)
        for old in self._rng.sample(values, min(len(values), self._trial.if_fast(_MOST_VALUES))):
            names = [old, *similar_to(old)[:13]]
            groups = [
                [*dict.fromkeys(renamed(example, old, new) for new in names)]
                for example in examples
            ]
            steps = self._steps([])
            for group in groups:
                steps += self._entries(group, FIRST_TIME_MS)
                if len(group) > 1:
                    steps.append(None)
            asked = {renamed(query, old, new): None for query in queries[:4] for new in names[:5]}
            steps += self._entries(examples, FIRST_TIME_MS)
            yield History(steps, [*asked], uses_processes=True)

        pool = NamePool(self._trial)
        for _ in range(self._trial.if_fast(self._trial.effort(2, 40, 1000))):
            yield History(self._steps(pool.commands(60), pool.commands(10)), pool.queries)

        steps = self._steps(examples)
        for example in examples[:2]:
            steps += [*self._entries([example] * self._trial.if_fast(110), FIRST_TIME_MS), None]

        yield History(steps)

    def links(self) -> Iterator[Link]:
        """Yield as many ways to build a long chain of items as the profile allows."""
        trial = self._trial
        links = links_in(trial, self._examples[:_MOST_EXAMPLES])
        return islice(links, trial.if_fast(trial.effort(3, 8, 32)))

    def with_chain(self, link: Link, built: Chain) -> Iterator[History]:
        """Yield histories that build a long chain of items, reload it, and use one of its ends."""
        examples = self._examples[:_MOST_EXAMPLES]
        queries = self._trial.workload.queries[:4]

        # An example may delete the chain, and the other end could then no longer be tested. So each
        # end gets a history of its own.
        for end in built.names[-1], built.names[0]:
            later = visits(examples, link, built, end)
            steps = [*self._steps([]), *self._entries(built.commands, FIRST_TIME_MS), None]
            steps += [*self._entries(later, FIRST_TIME_MS), None]
            asked = [renamed(query, name, end) for query in queries for name in built.names[:2]]
            yield History(steps, [*dict.fromkeys(asked)], is_short=True)

    def with_other_spellings(self) -> Iterator[History]:
        """Yield histories in which one command spells a value differently from the examples.

        A reload changes the state if the commands treat two spellings as one name and `load` treats
        them as two, or if `load` merges two spellings that the commands keep apart.

        Each history has a reload after the respelled command, and after each of the next few
        examples with the same value. A last reload follows a repetition of the examples, when the
        machine has seen both spellings.
        """
        trial = self._trial
        # The machine may accept a generated example only after later examples have run, so the
        # examples are tried twice in a row.
        log = [*self._examples[:_MOST_EXAMPLES]] * 2
        examples = [*dict.fromkeys(filter(None, compress(log, are_accepted(trial, log))))]

        most = trial.if_fast(trial.effort(40, 200, 2000))
        accepted = (
            spelling
            for spelling in _spellings_in(examples)[: 4 * most]
            if are_accepted(trial, [*examples[: spelling.place], spelling.command])[-1]
        )

        for place, command, value in chain(islice(accepted, most), joined_names(trial, examples)):
            steps = self._steps([])
            steps += [*self._entries([*examples[:place], command], FIRST_TIME_MS), None]

            # A later example may delete the respelled item, so a single reload at the end could
            # miss the mistake.
            rest = examples[place + 1 :]
            related = [example for example in rest if value in values_in([example])][:_MOST_RELATED]
            for later in rest:
                steps += self._entries([later], FIRST_TIME_MS)
                if later in related:
                    steps.append(None)

            steps += [*self._entries([*examples, command], FIRST_TIME_MS), None]
            yield History(steps)

    def malformed(self) -> Steps:
        """Return entries with malformed commands, such as examples with a missing or wrong field.

        The intact examples come first, and then the likeliest mistakes. There are no reloads.
        """
        examples = self._examples[:_MOST_EXAMPLES]
        fields = [
            field for example in examples for field in fields_of(example) if field.form != "raw"
        ]
        kinds = [*map(truncations, examples), *(mutants_of(field) for field in fields), FIXED]
        drawn = islice(
            filter(None, chain(*zip_longest(*kinds))), self._trial.if_fast(_MOST_MALFORMED)
        )
        commands = [
            *examples,
            b"x",
            *(field.holding("x") for field in fields),
            *sorted(drawn, key=len),
        ]
        return [*filter(None, self._steps(commands))]

    def _drawn(self, count: int) -> list[bytes]:
        """Return random commands. Those that were always rejected so far are drawn less often."""
        weights = [1 if self._tally.commands.get(command) else 6 for command in self._commands]
        return self._rng.choices(self._commands, weights, k=count)

    def _steps(
        self, still: Sequence[bytes], later: Sequence[bytes] = (), time_ms: int = FIRST_TIME_MS
    ) -> list[Entry | None]:
        """Turn commands into the entries of a history.

        The commands in `still` all get the time `time_ms`. The commands in `later` follow, with
        random waits between them. A None is inserted at two random places and at the end. It marks
        where replicas restart or install a snapshot.
        """
        settings = [command for chunk in self._trial.with_settings([]) for command, _ in chunk]
        steps = self._entries([*settings, *still], time_ms)
        waited_ms = 0
        for command in later:
            waited_ms += self._rng.choice(GAPS_MS)
            steps.append(Entry(0, 1, time_ms + waited_ms, 1 + waited_ms, command))
        if still or later:
            steps.insert(self._rng.randint(1, len(steps)), None)
            steps.insert(self._rng.randint(1, len(steps) // 2), None)
            steps.append(None)
        return steps

    @staticmethod
    def _entries(commands: Sequence[bytes], time_ms: int) -> list[Entry | None]:
        return [Entry(0, 1, time_ms, 1, command) for command in commands]


def _spellings_in(examples: Sequence[bytes]) -> list[_Spelling]:
    """Return the other spellings of all values in the examples, the most promising first.

    A value that several examples share is probably a name, so its spellings are preferred. Each
    shared value gets its most likely spelling before any value gets its second spelling.
    """
    counts = Counter(value for example in examples for value in values_in([example]))

    ranked: list[tuple[int, _Spelling]] = []
    for place, example in enumerate(examples):
        for field in fields_of(example):
            for turn, command in enumerate(other_spellings(field)):
                value = text_of(field)
                delay = 0 if counts[value] > 1 else 3 if counts[value] else 6
                ranked.append((turn + delay, _Spelling(place, command, value)))

    return [spelling for _, spelling in sorted(ranked)]
