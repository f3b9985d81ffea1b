"""The log's elapsed time on etcd, where each record carries the time of its writer."""

from __future__ import annotations

import asyncio
import time

import pytest
from etcd_machinery import ask

from dengine_sm._base.system.clock import LogClock, ManualClock, SystemClock
from dengine_sm.log._records import Position, RecordDecoder, pack_commands
from dengine_sm.log.store import Place, StoreUnavailableError

ELECTION_S = 0.5
DISAGREEMENT_MS = 150
"""By this much the nodes may disagree on the log's clock, as docs/guarantees.md says."""


def new_clock(elapsed_ms=100_000):
    clock = LogClock(SystemClock())
    clock.follow(elapsed_ms)
    return clock


async def append(store, key, command, clock):
    await ask(store.append, key, "log", pack_commands(key, clock.stamp(), [command]), Place())


def fail_once(store, *, is_stored=False):
    """Let the next transaction fail after an election; `is_stored` loses only its answer."""
    change = store._change

    async def failing(*operations, **conditions):
        store._change = change
        if is_stored:
            await change(*operations, **conditions)
        await asyncio.sleep(ELECTION_S)
        raise StoreUnavailableError("the leader has changed", is_in_doubt=True)

    store._change = failing


def hold_back(store):
    """Let transactions wait for the returned event, as they do in a member without a leader."""
    change = store._change
    has_leader = asyncio.Event()

    async def waiting(*operations, **conditions):
        await has_leader.wait()
        return await change(*operations, **conditions)

    store._change = waiting
    return has_leader


async def entries_in(store):
    last = await ask(store.tail, Place())
    decoder = RecordDecoder(Position(), 1, 1, "reader", LogClock(ManualClock()), {})
    after = Place()
    entries = []
    while after.position < last:
        for record in await ask(store.read, after):
            after = Place(record.position, record.tag)
            for committed in decoder.read([record]):
                entries += committed.entries
    return entries


@pytest.mark.parametrize("age_ms", [100_000, 2**16 - 400], ids=["usual", "before a longer number"])
async def test_a_lease_that_is_renewed_during_an_election_loses_no_time(etcd, age_ms):
    async with etcd.opened() as retrying, etcd.opened() as renewing, etcd.opened() as delayed:
        clock = new_clock(age_ms)
        await append(renewing, 1, b"before", clock)
        has_leader = hold_back(delayed)
        late = asyncio.create_task(append(delayed, 2, b"late", clock))
        fail_once(retrying)
        await append(retrying, 3, b"retried", clock)

        began_s = time.monotonic()
        await append(renewing, 4, b"renewal", clock)
        has_leader.set()
        await late
        await append(retrying, 5, b"after", clock)
        passed_ms = (time.monotonic() - began_s) * 1000

        elapsed_ms = {entry.data: entry.elapsed_ms for entry in await entries_in(renewing)}

    assert [*elapsed_ms] == [b"before", b"retried", b"renewal", b"late", b"after"]
    assert elapsed_ms[b"after"] - elapsed_ms[b"renewal"] <= passed_ms + DISAGREEMENT_MS


async def test_a_retry_moves_both_times_by_its_own_delay(etcd):
    """A timer of `call_at` is converted to elapsed time by the two times of the newest entry."""
    clock = new_clock()
    async with etcd.opened() as store:
        for key in 1, 2:
            time_ms, elapsed_ms = clock.stamp()
            data = pack_commands(key, (time_ms, elapsed_ms), [b"retried"])
            fail_once(store)
            await ask(store.append, key, "log", data, Place())
            ended_ms = clock.elapsed_ms()

            *_, entry = await entries_in(store)
            assert elapsed_ms + ELECTION_S * 1000 <= entry.elapsed_ms <= ended_ms
            assert entry.time_ms - time_ms == entry.elapsed_ms - elapsed_ms


async def test_a_retry_with_a_later_time_stores_no_duplicate(etcd):
    clock = new_clock()
    async with etcd.opened() as store:
        # After the first two times, a retry's time would need a longer number in CBOR.
        for key, elapsed_ms in enumerate([200, 65_500, 100_000], 1):
            fail_once(store, is_stored=True)
            data = pack_commands(key, (clock.stamp()[0], elapsed_ms), [b"%d" % key])

            assert await ask(store.append, key, "log", data, Place()) == key

        assert [entry.data for entry in await entries_in(store)] == [b"1", b"2", b"3"]
