"""Whether what concurrent clients saw of registers could have happened one after the other.

The search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with Lowe's
memoisation ("Testing for linearizability", 2017), each key by itself (Herlihy and Wing 1990).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import attrs


@attrs.frozen
class Operation:
    """What one client asked of one key."""

    kind: str
    """`read`, `write` or `cas`."""
    key: bytes
    call: float
    returned: float = math.inf
    """Infinite if it was never answered: it may have happened later, or not at all."""
    value: Any = None
    """What was read, or written."""
    expected: Any = None
    """Of a cas."""
    matched: bool = True
    """Of a cas; an unanswered one that did not match changed nothing."""

    def happen(self, value: Any) -> tuple[bool, Any]:
        """Return whether this can have happened to a register, and its value then."""
        if self.kind == "read":
            return value == self.value, value
        if self.kind == "cas" and (value == self.expected) is not self.matched:
            return False, value
        return True, self.value if self.matched else value


def first_contradiction(history: Iterable[Operation]) -> Operation | None:
    """Return None if each key's operations have an order that explains all answers.

    Else an operation that fits nowhere after the longest order found. No two operations may write
    the same value.
    """
    by_key = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    for operations in by_key.values():
        if found := _search(sorted(_settled(operations), key=lambda one: one.call)):
            return found
    return None


def _settled(operations: list[Operation]) -> Iterator[Operation]:
    """Let an unanswered operation return when its value was first seen: it had happened by then."""
    seen: dict[Any, float] = {}
    for one in operations:
        if one.kind != "write" and one.matched:
            value = one.value if one.kind == "read" else one.expected
            seen[value] = min(one.returned, seen.get(value, math.inf))
    for one in operations:
        if one.returned == math.inf and seen.get(one.value, -math.inf) >= one.call:
            yield attrs.evolve(one, returned=seen[one.value])
        else:
            yield one


def _search(operations: list[Operation]) -> Operation | None:
    answered = [one for one in operations if one.returned < math.inf]
    unanswered = [one for one in operations if one.returned == math.inf]
    expected = {one.expected for one in operations if one.kind == "cas"}

    def ways(
        wanted: Operation, value: Any, used: int, deadline: float
    ) -> Iterator[tuple[int, Any]]:
        """Let unanswered ones happen only if an operation needs them, and directly before it."""
        fits, after = wanted.happen(value)
        if fits:
            yield used, after
            return
        has_tried_unknown = False  # writes whose values nobody knows are interchangeable
        for at, one in enumerate(unanswered):
            is_unknown = one.kind == "write" and one.value not in expected
            if is_unknown and has_tried_unknown:
                continue
            if one.call <= deadline and not used >> at & 1 and wanted.happen(one.value)[0]:
                for then_used, then in ways(one, value, used | 1 << at, deadline):
                    yield then_used, wanted.happen(then)[1]
                has_tried_unknown |= is_unknown

    # How many answered ones are placed without a gap, which ones behind those, which unanswered
    # ones, and the register's value.
    stack: list[tuple[int, int, int, Any]] = [(0, 0, 0, None)]
    seen = defaultdict(list)
    furthest = 0
    while stack:
        first, behind, used, value = stack.pop()
        while behind & 1:
            first, behind = first + 1, behind >> 1
        if first == len(answered):
            return None
        tried = seen[first, behind, value]
        if any(fewer & used == fewer for fewer in tried):
            continue
        tried.append(used)
        furthest = max(furthest, first)
        left = []
        deadline = math.inf  # the next one was called before any that is left returned
        for at in range(first, len(answered)):
            if answered[at].call > deadline:
                break
            if not behind >> (at - first) & 1:
                left.append(at)
                deadline = min(deadline, answered[at].returned)
        for at in left:
            if answered[at].call <= deadline:
                for then_used, then in ways(answered[at], value, used, deadline):
                    stack.append((first, behind | 1 << (at - first), then_used, then))
    return answered[furthest]
