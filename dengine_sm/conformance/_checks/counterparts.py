"""Finds the parts of a new version's answers that hold the same information as the old ones.

Answers are split into parts, such as the fields of JSON or the words of a line. An old and a new
part correspond if they map one to one over many states: a total in euros and one in cents do, but a
total and a new count of deposits do not. Parts that correspond are each other's *counterparts*.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from itertools import islice
from typing import Any

from dengine_sm.conformance._commands.messages import readings

Answers = dict[str, Any]
"""What a machine has answered in one state, by the name of the read or command."""
_Parts = dict[tuple[Hashable, ...], str]
"""The parts of one answer by their paths; the whole answer has the empty path."""
_Column = tuple[str | None, ...]
"""The values that one part of an answer has in all states, with None for a state whose answer lacks
the part.
"""

_WORD = re.compile(r"-?\w+(?:\.\d+)?")
_MOST_KEYS = 8
_EVIDENCE = 4
"""How many repeated values are needed to conclude that a field in an old version's answers and a
field in a new version's answers hold the same information. The fields must map one to one over many
states, and fields whose values hardly repeat would do so by chance.
"""


def lost_answers(*runs: Sequence[Answers]) -> Iterator[tuple[int, str]]:
    """Yield (position of the state in a run, name of the answer) for each loss by an upgrade.

    Answers are split into parts, such as the fields of JSON. A part is lost if the old version
    shows it and the new version shows it after replaying the log, but its value after the upgrade
    differs from its value after the replay.

    Args:
        runs: three lists with the answers in each state: of the old version, of the new version
            after a replay of the log, and of the new version after an upgrade.
    """
    split_runs: list[list[dict[str, _Parts]]] = []
    for run in runs:
        states: list[dict[str, _Parts]] = [
            {name: {(): repr(answers[name]), **_parts(answers[name])} for name in answers}
            for answers in run
        ]
        split_runs.append(states)
    old, replayed, upgraded = split_runs

    columns = _columns(replayed)
    by_pattern = defaultdict(list)
    for place, column in columns.items():
        if place[1]:  # a whole answer may hold new information beside the old
            by_pattern[_pattern(column)].append(place)

    for place, column in _columns(old).items():
        counts = sorted(Counter(value for value in column if value is not None).values())
        is_varied = sum(counts) >= 2 * _EVIDENCE and len({*column}) > 1
        counterparts = by_pattern[_pattern(column)]
        if columns.get(place) == column and (is_varied or not place[1]):
            counterparts = [place]
        elif sum(count - 1 for count in counts[:-1]) < _EVIDENCE:  # too few values recur
            counterparts = [
                candidate
                for candidate in counterparts
                if is_varied and columns[candidate] == column
            ]

        losses = [
            [
                (number, name)
                for number, (due, observed) in enumerate(zip(replayed, upgraded, strict=True))
                if not _keeps(due[name], observed[name], path)
            ]
            for name, path in counterparts
        ]
        # An unrelated new counter may map one to one to the old part too. So the old part counts as
        # lost only if every one of its counterparts is lost.
        if losses and all(losses):
            yield min(map(min, losses))


def _keeps(due: _Parts, observed: _Parts, path: tuple[Hashable, ...]) -> bool:
    if path not in due or due[path] == observed.get(path):
        return True
    # If the upgraded answer leaves out parts that it cannot know, the other parts may have moved to
    # other paths.
    return due.keys() != observed.keys() and due[path] in observed.values()


def _parts(value: Any) -> _Parts:
    """Split a machine's answer into single values, keyed by their paths of dict keys and indexes.

    A new version may return a list in another order. So the values of each list item get additional
    paths that do not depend on its index. These paths name the item by a value that no other item
    has, such as its id.
    """
    parts: _Parts = {}
    value = _parsed(value)
    match value:
        case dict():
            rows = {repr(key): _parts(item) for key, item in value.items()}
            parts = {(repr(key), "key"): str(key) for key in value}
        case list() | tuple():
            rows = {f"[{index}]": _parts(item) for index, item in enumerate(value)}
            # Leave out the additional paths of inner lists, which contain "with". Otherwise each
            # level of nesting would multiply the number of parts.
            plain = [
                {path: row[path] for path in row if "with" not in path} for row in rows.values()
            ]
            counts = Counter(part for row in plain for part in {*row.values()})
            for row in (candidate for candidate in plain if len(candidate) > 1):
                for key in (part for part in islice(row.values(), _MOST_KEYS) if counts[part] == 1):
                    parts |= {("with", key, *path): row[path] for path in row}
        case _:
            return {("value",): str(value)}

    return parts | {(key, *path): row[path] for key, row in rows.items() for path in row}


def _parsed(value: Any) -> Any:
    """Decode an answer: JSON or CBOR into dicts and lists, and other text into lists of words."""
    if isinstance(value, bytes):
        message = next(readings(value))
        if message.form in ("json", "cbor") and not message.tree[0]:
            return message.tree[1]
        value = value.decode("latin-1")
    if isinstance(value, str) and not _WORD.fullmatch(value):
        return [_WORD.findall(row) for row in re.split("[\n,;]", value)]
    return value


def _columns(run: Sequence[dict[str, _Parts]]) -> dict[tuple[str, tuple[Hashable, ...]], _Column]:
    places: dict[tuple[str, tuple[Hashable, ...]], None] = {}
    for answers in run:
        for name, parts in answers.items():
            places |= dict.fromkeys((name, path) for path in parts)

    return {
        (name, path): tuple(answers[name].get(path) for answers in run) for name, path in places
    }


def _pattern(column: _Column) -> tuple[int, ...]:
    """Number the distinct values of a sequence in the order in which they first appear.

    For example, ("a", "b", "a") and ("7", "3", "7") both give (1, 2, 1). Equal results thus mean
    that the values of two sequences map one to one. None always gives 0.
    """
    numbers: dict[str | None, int] = {None: 0}
    return tuple(numbers.setdefault(value, len(numbers)) for value in column)
