"""Reads many keys for a client, and stops as soon as their values exceed the limit of an answer.

Each function returns None in that case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import TypeAlias, cast

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm.contract import ReadConsistency
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of

Values: TypeAlias = list[bytes | None]

_KEYS_AT_ONCE = 32
"""How many values of a custom state machine are read before their size is known."""


async def read_together(
    node: Node, keys: Sequence[bytes], consistency: ReadConsistency, max_bytes: int
) -> Values | None:
    """Read values at one point in time."""
    core = core_of(node)
    await core.reads.clear_expired((key, b"") for key in keys)
    get_many = core.running().get_many

    if get_many and core.manager.custom is None:
        from dengine_sm.kv import _machine  # a custom machine's server does not load the store

        def read_view(can: Capabilities) -> Values | None:
            machine = cast("_machine.KeyValueStateMachine", can.machine)
            with closing(_machine.values_in_view(machine, keys)) as values:
                return _up_to(max_bytes, values)

        # A subclass that overrides `get_many` has to be asked through that method.
        if getattr(get_many, "__func__", None) is _machine.KeyValueStateMachine.get_many:
            return await core.reads.run(consistency, read_view)

    def read_in_parts(can: Capabilities) -> Values | None:
        return _up_to(max_bytes, _values_of(can, keys))

    if len(keys) <= (_KEYS_AT_ONCE if get_many else 1):
        return await core.reads.run(consistency, read_in_parts)
    return await core.reads.at_one_point(consistency, read_in_parts)


async def read_each(
    node: Node, keys: Sequence[bytes], consistency: ReadConsistency, max_bytes: int
) -> Values | None:
    """Read values concurrently, each by itself, which never pauses the applier."""
    values: Values = [None] * len(keys)
    unread = enumerate(keys)
    size_bytes = 0

    async def read_some() -> None:
        nonlocal size_bytes
        for position, key in unread:
            value = await node.read(key, consistency=ReadConsistency.EVENTUAL)
            values[position] = value
            size_bytes += len(value or b"")
            if size_bytes > max_bytes:
                return

    # One read barrier serves all keys.
    if consistency is not ReadConsistency.EVENTUAL:
        await core_of(node).reads.barrier()

    readers = [asyncio.create_task(read_some()) for _ in keys[:_KEYS_AT_ONCE]]
    try:
        await asyncio.gather(*readers)
    finally:
        for reader in readers:
            reader.cancel()
    return values if size_bytes <= max_bytes else None


def _values_of(can: Capabilities, keys: Sequence[bytes]) -> Iterator[bytes | None]:
    if can.get_many is None:
        yield from map(can.get, keys)
        return
    for start in range(0, len(keys), _KEYS_AT_ONCE):
        yield from can.get_many(keys[start : start + _KEYS_AT_ONCE])


def _up_to(max_bytes: int, values: Iterable[bytes | None]) -> Values | None:
    taken = []
    for value in values:
        taken.append(value)
        max_bytes -= len(value or b"")
        if max_bytes < 0:
            return None
    return taken
