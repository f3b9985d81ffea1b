"""The commands with which the kit tests a key-value machine, and the reads that show its state.

`kv/3` is the name of the commands' format.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from itertools import product
from typing import TYPE_CHECKING, Any

from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.conformance._subject.shapes import read
from dengine_sm.kv._commands import (
    Change,
    Command,
    Compact,
    Compare,
    CompareAndSwap,
    Configure,
    Delete,
    GrantLease,
    InSession,
    KeepAlive,
    OpenSession,
    Operation,
    Put,
    Range,
    RevokeLease,
    SetUsers,
    Transaction,
    decode_command,
    encode_command,
)

if TYPE_CHECKING:
    from dengine_sm.conformance.workload import Workload

KEYS = (b"", b"\0", b"\0S", b"\1", b"\1a", b"a", b"a\0", b"a\xff", b"b", b"\xff", b"\xff\xff")
_VALUES = (b"", b"\0", b"1", b"2" * 40)

_EVERYTHING = (b"", b"\0")


def _get(key: bytes, machine: object) -> Any:
    return read(machine, "get", key)


READS = {f"get({key!r})": functools.partial(_get, key) for key in KEYS}


WRITES = [
    encode_command(command)
    for command in (
        *(OpenSession(), InSession(1, 1, Put(b"b", b"0")), Put(b"a", b"1"), Put(b"a", b"2")),
        *(CompareAndSwap(b"a", b"2", b"3"), CompareAndSwap(b"a", b"3", None), Delete(b"b")),
        *(GrantLease(1000, 1), Put(b"a", b"4", lease=1), Put(b"b", b"5", lease=1), KeepAlive(1)),
        Transaction((), (Put(b"a", b"6"), Put(b"\1", b"7"))),
        *(RevokeLease(1), Delete(b"\1", b"b"), Compact(4), SetUsers(1, b"1")),
        *(Configure(100, 100, 3, 5000), Put(b"\xff", b"8", 10)),
    )
]
"""One command for each kind of write, in an order in which each has an effect."""


class _Model(KeyValueModel):
    """The key-value model, with the `state` method that a workload's `Model` needs."""

    def state(self) -> Mapping[str, Any]:
        """Return the expected answer of each read of the machine, by the name of that read."""
        live = self.live()
        gets = {f"get({key!r})": live[key].value if key in live else None for key in KEYS}
        return {
            **gets,
            "scan_prefix(b'')": tuple((key, entry.value) for key, entry in live.items()),
            "range()": tuple(live.values()),
            "events()": (self.revision, list(self.events)),
            "len()": len(live),
        }


def _commands() -> list[bytes]:
    """Return encoded commands to draw from, the simplest first; important ones are repeated."""
    puts = [Put(key, value) for key, value in product(KEYS, _VALUES)]
    expiring = [Put(key, b"1", ttl_ms) for key, ttl_ms in product(KEYS, (1, 10, 1000))]
    maybe = (None, *_VALUES)
    swaps = [CompareAndSwap(*fields) for fields in product(KEYS, maybe, maybe)]
    changes: list[Change] = [Put(b"a", b"1"), Put(b"a", b"2", 10), CompareAndSwap(b"a", b"1", None)]
    changes += [GrantLease(10, 4), Transaction((), (Put(b"a", b"3"), Range(*_EVERYTHING)))]
    in_sessions = [InSession(*fields) for fields in product(range(1, 13), (1, 2, 3), changes)]
    limits = [Configure(*fields) for fields in product((1, 100), (20, 100), (1, 2, 3), (500, 5000))]
    ranges = [Delete(*fields) for fields in product(KEYS, (b"\0", b"b"))]

    commands: list[Command] = [*puts * 6, *map(Delete, KEYS * 4), *expiring * 4, *swaps]
    commands += [*[OpenSession()] * 60, *in_sessions, *limits, *ranges, *_leases() * 3]
    commands += [SetUsers(*fields) for fields in product((0, 1, 2), _VALUES)]
    commands += [*_transactions() * 2, *map(Compact, range(2, 40))]
    malformed = [bytes([number]) * size for number in range(0, 256, 15) for size in (1, 5)]
    return [b""] * 30 + [encode_command(command) for command in commands] + malformed


def _leases() -> list[Command]:
    numbers = (1, 2, 3)
    return [
        *[GrantLease(*fields) for fields in product((10, 1000), numbers)],
        *map(KeepAlive, numbers),
        *map(RevokeLease, numbers),
        *[Put(key, b"1", lease=lease) for key, lease in product(KEYS, numbers)],
    ]


def _transactions() -> list[Command]:
    compares = [
        Compare(b"a", "create", "=", 0),
        Compare(b"a", "version", ">", 1),
        Compare(b"a", "mod", "<", 9, b"\0"),
        Compare(b"b", "value", "!=", b"1"),
        Compare(b"a", "lease", "=", 0, b"c"),
    ]

    operations: list[Operation] = [
        Put(b"a", b"4", returns_previous=True),
        Put(b"b", None, lease=1),
        Put(b"b", b"5", lease=None),
        Put(b"\0", b"6", 10),
        Delete(b"a", b"b", returns_previous=True),
        Range(*_EVERYTHING),
        Range(b"a", b"\0", 1, 5),
        Transaction((compares[1],), (Put(b"a", b"7"),), (Delete(b"b"),)),
    ]

    return [
        Transaction((compare,), (first, second), (second,))
        for compare, first, second in product(compares, operations, operations)
    ]


def describe(command: bytes) -> str:
    """Return a command in readable words."""
    try:
        return repr(decode_command(command)) if command else "no command"
    except ValueError:
        return f"malformed {command!r}"


@functools.cache
def key_value_workload() -> Workload:
    """Return the workload of every key-value machine."""
    # Hypothesis is imported late, because some processes need only `READS`.
    from hypothesis import strategies as st

    from dengine_sm.conformance.workload import Workload

    return Workload("kv/3", st.sampled_from(_commands()), READS, _Model, describe)
