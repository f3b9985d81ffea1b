"""Uses the example commands to build long chains of items, each naming the item before it.

Code that follows such a chain by recursion raises `RecursionError` on every node.

A *link* adds one item to a chain. A link is *lenient* if the machine accepts its command even when
the previous item does not exist. A chain is *cut* if the kit ended it early because the machine got
slow.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, compress, permutations

import attrs

from dengine_sm.conformance._commands.messages import values_of
from dengine_sm.conformance._commands.variations import renamed, values_in, with_texts
from dengine_sm.conformance._harness.budgets import ITEMS_IN_A_STEP, Pace, may_cut
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.shared_histories import are_accepted
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock

LENGTH = 1100
"""The number of links in a chain, which exceeds Python's usual limit on recursion."""
_SHORT = 3
_MOST_VALUES = 5
_MOST_CANDIDATES = 60
_BUDGET_S = 1.5
"""The time that a machine's slowdown may add to building one chain; see `Pace`. The chain is later
replayed twice, once for each of its ends.
"""
_LENIENT_BUDGET_S = 0.25
"""The time that a machine's slowdown may add to building one chain of lenient links. It is less
than `_BUDGET_S`, since most lenient links do not really connect two items.
"""


@attrs.frozen
class Chain:
    """The commands that build a chain, and the names of its items."""

    commands: list[bytes]
    names: list[str]
    last_link: list[bytes]
    is_cut: bool
    """Whether the chain was ended early because the machine got slow."""

    def passes_in_proportion(self, test: Callable[[], bool]) -> bool:
        """Run `test` under a recursion limit that is lowered to match this cut chain's length.

        For example, a chain of half the full length gets half the usual limit. Python code that
        would exceed the usual limit along a whole chain then fails the test, also inside a library.
        That does not hold for C code from Python 3.12 on, which has a fixed limit, nor for code
        that raises the limit and restores it.

        The result is True if the test passes, and the machine has not changed the limit. A correct
        machine may fail too, so a failure alone is not yet a finding.
        """
        usual_limit = sys.getrecursionlimit()
        lower_limit = usual_limit * len(self.names) // LENGTH

        try:
            sys.setrecursionlimit(lower_limit)
            # A pass shows nothing if the machine has set a limit of its own meanwhile.
            return test() and sys.getrecursionlimit() == lower_limit
        except RecursionError:  # the stack is already deeper than `lower_limit`
            return False
        finally:
            sys.setrecursionlimit(usual_limit)


@attrs.frozen
class Link:
    """A way to add an item to a chain, by repeating an example command with other names.

    `old` is the value in the example that names the previous item. If `new` is a text, it is the
    value in the example that names the new item. If `new` is a number, the machine chooses the new
    item's name, and `new` is the position of that name among the values of the machine's answer.
    """

    earlier: Sequence[bytes]
    """The example commands that the machine accepts, in order, up to the example to repeat."""
    old: str
    new: str | int
    is_lenient: bool = False
    """Whether the command also accepts an unknown item in place of the previous one."""

    @property
    def budget_s(self) -> float:
        """The usual time budget to pass to `build`, which is smaller for a lenient link."""
        return _LENIENT_BUDGET_S if self.is_lenient else _BUDGET_S

    def build(self, trial: Trial, length: int, budget_s: float = math.inf) -> Chain:
        """Apply this link repeatedly to a new machine, and return a chain of `length` links.

        The chain is shorter if the machine rejects a link, raises, or answers without a new name.
        It is also shorter if the machine gets so slow that it would exceed `budget_s`; see `Pace`.
        """
        commands = [*self.earlier]
        names = [self.old]
        link = commands[-1:]
        is_cut = False

        # If a link's command raises, `Case` catches the error, and the chain ends with that link.
        # The test that later replays the chain reports the error.
        with Case(trial, trial.with_settings(at_once(commands))) as case:
            driver = case.open(is_noted=False)
            answer = driver.apply_all(case.chunks)[-1].value
            last = case.log[-1]
            name = self.new if isinstance(self.new, str) else _value_at(self.new, answer)
            pace = Pace(trial.profile, budget_s)

            while name and name not in names[-2:]:
                names.append(name)
                if len(names) > length:
                    break

                items = len(names)
                if items % ITEMS_IN_A_STEP == 0:
                    pace.note_step()
                if may_cut(items) and pace.affordable(items, length) == items:
                    is_cut = True
                    break

                name, link = self._next(names)
                first_index = last.index + 1 + len(commands) - len(self.earlier)
                commands += link
                times = [(last.time_ms, last.elapsed_ms)] * len(link)
                *_, result = driver.apply(EntryBlock(first_index, last.term, times, link))
                if not result.succeeded:
                    break
                if isinstance(self.new, int):
                    name = _value_at(self.new, result.value)

        trial.discard()
        return Chain(commands, names, link, is_cut)

    def _next(self, names: Sequence[str]) -> tuple[str, list[bytes]]:
        """Return the next item's name, and the commands that add that item.

        The name is empty if the machine will choose it, and return it in its answer.
        """
        if isinstance(self.new, int):
            return "", [renamed(self.earlier[-1], self.old, names[-1])]

        name = _numbered(self.new, len(names))
        # The repeated example may only connect an item that an earlier example has created. In that
        # case, the earlier example is repeated too, to create the new item.
        creating = [example for example in self.earlier[:-1] if self.new in values_in([example])][
            :1
        ]
        link = [renamed(example, self.new, name) for example in creating]
        return name, [
            *link,
            with_texts(self.earlier[-1], {self.old: names[-1], self.new: name}.get),
        ]


def links_in(trial: Trial, examples: Sequence[bytes]) -> Iterator[Link]:
    """Yield the ways to build a chain from the example commands, with the lenient links last."""
    accepted = [*compress(examples, are_accepted(trial, examples))]
    lenient: list[Link] = []
    seen: set[tuple[bytes, ...]] = set()

    for link in [*_candidates(trial, accepted)][:_MOST_CANDIDATES]:
        short = link.build(trial, _SHORT)
        if len(short.names) <= _SHORT or (key := (*short.last_link,)) in seen:
            continue

        seen.add(key)
        if not are_accepted(trial, [*link.earlier, *short.last_link])[-1]:
            yield link
        elif _may_be_alias(link, accepted):
            lenient.append(attrs.evolve(link, is_lenient=True))
    yield from lenient


def _candidates(trial: Trial, examples: Sequence[bytes]) -> Iterator[Link]:
    answers: list[bytes | None] = []
    with Case(trial, trial.with_settings(at_once(examples))) as case:
        answers = [result.value for result in case.open().apply_all(case.chunks)][-len(examples) :]

    for number, (example, answer) in enumerate(zip(examples, answers, strict=False)):
        link = partial(Link, examples[: number + 1])
        values = values_in([example])[:_MOST_VALUES]
        yield from (link(old, new) for old, new in permutations(values, 2))

        # The machine may choose ids itself. If this example uses a value from an earlier answer,
        # the same position in this example's own answer may hold the id of a new item.
        for position in range(len(values_of(bytes(answer or b""))[:_MOST_VALUES])):
            ids = {_value_at(position, earlier) for earlier in answers[:number]}
            yield from (link(old, position) for old in values if old in ids)


def _may_be_alias(link: Link, examples: Sequence[bytes]) -> bool:
    """Guess whether a lenient link really connects two items, as an alias and its target do.

    The guess is yes if `link.old` occurs in several examples, `link.new` is a value in the command
    rather than a position in the answer, and either both or neither of them consist of digits.
    """
    is_shared = sum(link.old in values_in([example]) for example in examples) > 1
    return is_shared and isinstance(link.new, str) and link.old.isdigit() == link.new.isdigit()


def visits(examples: Sequence[bytes], link: Link, built: Chain, end: str) -> list[bytes]:
    """Return variants of the example commands that act on `end`, the first or last item of a chain.

    The examples name the first two items of the chain `built`. Each of those two names is replaced
    by `end` in turn.
    """
    rest = [example for example in examples if example not in link.earlier]
    with_end = (
        [renamed(example, name, end) for example in (*rest, *link.earlier)]
        for name in built.names[1::-1]
    )
    # The examples that did not build the chain may call their item by any other name. So `end` also
    # replaces each of their first two values.
    others = (
        renamed(example, value, end) for example in rest for value in values_in([example])[:2]
    )
    return [*dict.fromkeys(chain(*with_end, others))]


def _value_at(position: int, answer: bytes | None) -> str:
    values = [value for _, value in values_of(bytes(answer or b""))]
    return next(
        (str(value) for value in values[position : position + 1] if type(value) in (int, str)), ""
    )


def _numbered(name: str, number: int) -> str:
    return str(int(name) + 1000 + number) if name.isdecimal() else f"{name}{number}"
