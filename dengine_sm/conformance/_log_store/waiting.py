"""The check of STORE-10: a read sleeps while there is no record, and wakes when there is one.

The time limits are far above what a sound store needs, and each measurement has several attempts,
so that a busy computer does not fail the check.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable

from dengine_sm._base.signatures import offered
from dengine_sm.conformance._harness.findings import require
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, together
from dengine_sm.log.contract import SupportsHurry
from dengine_sm.storage._model import MismatchError

_LEAST_WAIT_S = 0.0009
_POLL_S = 0.009
"""The duration from which a read of an idle log always counts as having waited for new records.
Many faster reads may mean that the store polls in a busy loop.
"""
_READS = 100
"""How many reads of an idle log the check tries to time if one of them returned suspiciously fast,
in under `_POLL_S`. A larger sample tells a busy loop from an occasional early return.
"""
_MOST_DELAY_S = 0.5
_ATTEMPTS = 4


async def waiting(trial: StoreTrial) -> None:
    """STORE-10: reads of an idle log; then records that arrive before and during a read."""
    reader, other = await trial.new_log(2)
    append_s = min([await _seconds(other.append(b"data")) for _ in range(3)])
    await reader.read_all()
    await _idle(trial, reader)
    for what, writer, pause_s in (
        ("another node appends during a read", other, 0.03),
        ("the same node appends during a read", reader, 0.03),
        ("another node has appended before a read", other, None),
    ):
        for _ in range(_ATTEMPTS):
            if (delay_s := await _delay(trial, reader, writer, pause_s) - append_s) < _MOST_DELAY_S:
                break
        else:
            expected = f"the record within {_MOST_DELAY_S} s"
            raise MismatchError(f"read when {what}", expected, f"after {delay_s:.1f} s")


async def _seconds(call: Awaitable[object]) -> float:
    began_s = time.monotonic()
    await call
    return time.monotonic() - began_s


async def _idle(trial: StoreTrial, reader: StoreClient) -> None:
    """Read an idle log again and again, as a node does, and expect the reads to wait.

    They must neither return at once, nor block the event loop, nor keep a CPU core busy.
    """
    round_trip_s = min([await _seconds(reader.call("read_manifest")) for _ in range(5)])
    reads_s: list[float] = []
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0.005)
            turns += 1

    counting = asyncio.create_task(count_turns())
    began_s = time.monotonic()
    cpu_s = time.process_time()
    try:
        least_idle_s = min(0.5 * trial.scale, 12)
        while True:
            idle_s = time.monotonic() - began_s
            if idle_s >= least_idle_s:
                needs_more_reads = len(reads_s) < _READS and idle_s < 4 and min(reads_s) < _POLL_S
                if not needs_more_reads:
                    break
            reads_s.append(await _seconds(reader.read(reader.place)))
    finally:
        counting.cancel()

    cpu_share = (time.process_time() - cpu_s) / idle_s
    # A read has waited if it took a little longer than a round trip to the servers. `_POLL_S` is
    # always enough, because a store that waits without asking its servers may be faster than a
    # round trip.
    least_s = min(round_trip_s + _LEAST_WAIT_S, _POLL_S)
    # A few faster reads are tolerated, because a correct store may wake without a record now and
    # then. The share is small, because a busy computer slows most reads even of a busy loop.
    waits = sum(read_s < least_s for read_s in reads_s) < max(5, len(reads_s) / 8)
    observed = f"{len(reads_s)} reads in {idle_s:.1f} s, a busy loop"
    require("read of an idle log", waits, "that it waits for a record, or sleeps", observed)

    observed = f"it ran {turns} times in {idle_s:.1f} s"
    require("the event loop during a read", turns > 6 * idle_s, "that it runs", observed)

    holds = cpu_share < trial.busy_share
    require("CPU time while a read waits", holds, "next to none", f"{cpu_share:.0%} of a core")


async def _delay(
    trial: StoreTrial, reader: StoreClient, writer: StoreClient, pause_s: float | None
) -> float:
    """Return the time from the call of an append until the reader has its record."""
    data = trial.rng.randbytes(8)
    began_s = time.monotonic()

    async def append() -> None:
        nonlocal began_s
        await asyncio.sleep(pause_s or 0)
        began_s = time.monotonic()
        await writer.append(data)
        if writer is not reader and (polling := offered(reader.store, SupportsHurry)) is not None:
            polling.hurry()

    async def read() -> None:
        deadline_s = time.monotonic() + trial.timeout_s
        while all(record.data != data for record in await reader.read(reader.place)):
            holds = time.monotonic() < deadline_s
            require("a new record", holds, f"it within {trial.timeout_s:g} s", "nothing")

    if pause_s is None:
        await append()
        await read()
    else:
        await together([read(), append()])

    return time.monotonic() - began_s
