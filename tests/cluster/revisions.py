"""Clients with transactions, leases and watches, and whether all that they saw fits together.

Answers have revisions, which put everything in one order: it only remains to check that order.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from bisect import bisect_right
from collections.abc import Iterator
from itertools import count, groupby, zip_longest

import attrs
from faults import Seen, until_answered

from dengine_sm._rpc.etcd import pb
from dengine_sm.client import Client
from dengine_sm.client.coordination import Lease
from dengine_sm.client.watch import key_value, range_of
from dengine_sm.errors import ClientError
from dengine_sm.kv import Compare, Event, KeyValue, Put, Range, RangeAnswer

PREFIX = b"t/"
KEYS = [PREFIX + b"%d" % number for number in range(6)]
_LAST = PREFIX + b"last"
_START, _END = range_of(PREFIX)
_READ = Range(_START, _END)


@attrs.frozen
class Call:
    """A transaction that puts some keys if one has not changed, and reads all; or a plain read."""

    value: bytes
    """Put by this call only."""
    called: float
    puts: frozenset[bytes] = frozenset()
    key: bytes = b""
    mod_revision: int = 0
    """That `key` must have."""
    returned: float = math.inf
    """Infinite if it was never answered."""
    revision: int = 0
    succeeded: bool = False
    entries: tuple[KeyValue, ...] = ()


@attrs.define
class Record:
    """What clients were told."""

    calls: list[Call] = attrs.field(factory=list)
    leases: dict[int, Lease] = attrs.field(factory=dict)
    watched: list[list[Event]] = attrs.field(factory=lambda: [[], [], []])
    """By node."""
    early: list[Event] = attrs.field(factory=list)
    """Deletions of keys whose lease was held."""


async def watch_node(number: int, target: str, record: Record) -> None:
    """Note all changes, as one node tells them, until `end_watches`."""
    async with Client(target, timeout_s=20) as client:
        events, start = record.watched[number], 1
        while True:
            start = max(start, events[-1].revision if events else 1)
            while events and events[-1].revision == start:  # it may be incomplete
                events.pop()
            try:
                async for event in client.watch(prefix=PREFIX, start_revision=start):
                    if event.key == _LAST:
                        return
                    events.append(event)
                    if event.entry is None and event.previous is not None:
                        lease = record.leases.get(event.previous.lease)
                        if lease is None or lease.is_held:
                            record.early.append(event)
            except ClientError as exc:
                if exc.code != "UNAVAILABLE":
                    raise
                await asyncio.sleep(0.1)  # the node is down or cut off


async def end_watches(client: Client, watches: list[asyncio.Task[None]]) -> None:
    """End all watches at one revision; after a failure, one may pause for seconds."""
    await until_answered(client.put, _LAST, b"")
    await asyncio.gather(*watches)


async def use_transactions(
    node: int, target: str, seen: Seen, rng: random.Random, record: Record
) -> None:
    """Change and read keys that others use, too, with one lease after the other."""
    values = (f"{node}-{number}".encode() for number in count())
    async with Client(target, timeout_s=20) as client:
        while True:
            try:
                async with client.lease(ttl=2) as lease:
                    record.leases[lease.id] = lease
                    while lease.is_held and rng.random() > 0.05:
                        await _call(client, lease.id, next(values), record, rng)
                        seen.acknowledged(node, is_write=bool(record.calls[-1].puts))
                        await seen.pace(rng, 2)
            except ClientError as exc:
                seen.unknown += not exc.outcome_known
                await seen.pace(rng)


async def _call(
    client: Client, lease: int, value: bytes, record: Record, rng: random.Random
) -> None:
    call = Call(value, time.monotonic())
    if rng.random() < 0.3:
        request = pb.RangeRequest(key=_START, range_end=_END)
        path = "/etcdserverpb.KV/Range"
        found = await client.servers.call(path, request, pb.RangeResponse, writes=False)
        revision, entries = found.header.revision, tuple(map(key_value, found.kvs))
    else:
        key, *others = rng.sample(KEYS, rng.randint(1, 3))
        known = (
            {one.key: one.mod_revision for one in record.calls[-1].entries} if record.calls else {}
        )
        call = attrs.evolve(
            call, puts=frozenset([key, *others]), key=key, mod_revision=known.get(key, 0)
        )
        compare = Compare(key, "mod", "=", call.mod_revision)
        puts = [Put(one, value, lease=rng.choice([0, lease])) for one in sorted(call.puts)]
        try:
            answer = await client.transaction([compare], [*puts, _READ], [_READ])
        except BaseException as exc:  # also when the run ends
            if not getattr(exc, "outcome_known", False):
                record.calls.append(call)
            raise
        read = answer.answers[-1]
        assert isinstance(read, RangeAnswer)
        revision, entries = answer.revision, read.entries
        call = attrs.evolve(call, succeeded=answer.succeeded)
    record.calls.append(
        attrs.evolve(call, returned=time.monotonic(), revision=revision, entries=entries)
    )


def first_mismatch(record: Record) -> str | None:
    """Return None if one history explains all watches and answers, else what it does not."""
    return next(_mismatches(record), None)


def _mismatches(record: Record) -> Iterator[str]:
    history = record.watched[0]
    for number, events in enumerate(record.watched):
        if events != history:
            pairs = zip_longest(events, history)
            here, there = next(pair for pair in pairs if pair[0] != pair[1])
            yield f"watch {number} has {here}, and watch 0 has {there}"
    yield from (f"the lease was held: {event}" for event in record.early)

    calls = {call.value: call for call in record.calls}
    happened: dict[bytes, int] = {}
    state: dict[bytes, KeyValue] = {}
    revisions, states = [0], [state]
    for revision, group in groupby(history, lambda event: event.revision):
        before, state = state, dict(state)
        puts = {}
        for event in group:
            if event.previous != state.pop(event.key, None):
                yield f"a change is missing before {event}"
            if event.entry is not None:
                state[event.key] = event.entry
                puts[event.key] = event.entry.value
        if revision <= revisions[-1]:
            yield f"revision {revision} comes after {revisions[-1]}"
        revisions.append(revision)
        states.append(state)
        for value in {*puts.values()}:
            call = calls.get(value)
            if call is None or value in happened or {*puts} != call.puts:
                yield f"revision {revision} has {puts}, and there was {call}"
            elif not _holds(call, before):
                yield f"revision {revision}: the comparison did not hold: {call}"
            happened[value] = revision

    for call in record.calls:
        if call.returned == math.inf:
            continue
        state = states[bisect_right(revisions, call.revision) - 1]
        if call.entries != tuple(state[key] for key in sorted(state)):
            yield f"read something else than {state}: {call}"
        if happened.get(call.value) != (call.revision if call.succeeded else None):
            yield f"happened at revision {happened.get(call.value)}: {call}"
        if call.puts and not call.succeeded and _holds(call, state):
            yield f"the comparison held: {call}"
    yield from _in_real_time(record.calls, happened)


def _holds(call: Call, state: dict[bytes, KeyValue]) -> bool:
    return call.mod_revision == (state[call.key].mod_revision if call.key in state else 0)


def _in_real_time(calls: list[Call], happened: dict[bytes, int]) -> Iterator[str]:
    """Check that each call saw what had returned before it began."""
    by_return = sorted(calls, key=lambda call: call.returned)
    at = newest = 0
    for call in sorted(calls, key=lambda call: call.called):
        while by_return[at].returned < call.called:
            newest = max(newest, by_return[at].revision)
            at += 1
        revision = happened.get(call.value, call.revision or math.inf)
        if revision < newest + (call.value in happened):
            yield f"revision {newest} was known before: {call}"
