"""The check SIZE: the clauses must hold for more data than fits into a store's page or batch."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator
from functools import partial

from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._hosts.agent import digest
from dengine_sm.conformance._log_store.records import (
    Written,
    compare_records,
    compare_trimmed,
    is_trimmed,
    write_record,
)
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, place_of, together
from dengine_sm.log.store import Place, Record, StoreUnavailableError

_LEAST = 1300
"""The least number of records that the check SIZE writes, and also the least number of chunks in
the large blob that it writes. With this many, a single trim deletes over 1,024 records.
"""
_ATTEMPTS = 40
"""How often the check tries to write or read its large blob. A store that loses every second call
still gets the blob through in this many attempts.
"""
_RECORD_BYTES = 1024
"""An upper bound for the bytes that a store needs for a small record."""


class _Effort:
    """A budget for how many records or blob chunks the check SIZE writes.

    The check calls `take` before each write, and stops when it returns False. `_LEAST` writes are
    always allowed if the store has room. More are allowed up to a count and a time limit, which
    both depend on the profile, such as `standard`.
    """

    def __init__(self, trial: StoreTrial, what: str, room_bytes: float) -> None:
        self._trial = trial
        self._what = what
        self._count = 0
        self._most = int(min(max(_LEAST, 1030 * trial.scale), room_bytes / _RECORD_BYTES))
        self._end_s = time.monotonic() + min(trial.scale, 30)

    def take(self) -> bool:
        self._count += 1
        is_in_time = self._count <= _LEAST or time.monotonic() < self._end_s
        if self._count <= self._most and is_in_time:
            return True
        if self._most < _LEAST:
            self._trial.partly_tested(f"more than {self._most} {self._what}", "raise max_bytes")
        return False


async def size(trial: StoreTrial) -> None:
    """SIZE: thousands of records and chunks, and a backlog of megabytes.

    The check includes late duplicates and long trims.
    """
    first, reader, *writers = await trial.new_log(6)
    await _records(trial, first, reader, writers)
    await _backlog(trial, first, reader)
    await _blobs(trial, first, reader)


async def _records(
    trial: StoreTrial, first: StoreClient, reader: StoreClient, writers: list[StoreClient]
) -> None:
    written: Written = {}
    effort = _Effort(trial, "records", first.store.max_bytes / 2)
    calls: dict[int, tuple[int, str, bytes, Place]] = {}
    followed: list[Record] = []

    async def append_from_the_start() -> None:
        call = trial.key(), "log", b"sent twice", Place()
        position = await first.call("append", *call)
        calls[position] = call
        written[position] = call[1:3]

    async def write(writer: StoreClient) -> None:
        while effort.take():
            writer.place = reader.place
            await write_record(writer, written, b"%s %d" % (writer.label.encode(), len(written)))

    async def write_all() -> None:
        await append_from_the_start()
        await together(map(write, writers))
        # This append names the start of the log as its place. A store that searches for a duplicate
        # key from the given place on therefore has to search the whole log.
        await append_from_the_start()
        await write_record(writers[0], written, b"end")

    async def follow() -> None:
        while all(record.data != b"end" for record in followed[-20:]):
            followed.extend(await trial.until("a record", partial(reader.read, reader.place)))

    await together([write_all(), follow()])
    for connection in first, writers[0]:
        for position, call in calls.items():
            what = f"position from an append that is repeated in a log of {len(written)} records"
            expect(what, position, await connection.call("append", *call))

    compare_records("for a reader that follows", written, followed)

    late = await first.another()
    end = await late.tail()
    require("tail of a long log", end >= max(written), f"at least {max(written)}", end)
    records = await late.read_to(end, Place())
    compare_records("for a reader that catches up", written, records)

    for kept in records[len(records) // 14], records[-len(records) // 14]:
        await first.call("trim", kept.position)
        await compare_trimmed(late, written, kept, end)

    # A trim may stop early, but must not leave a gap between the remaining records. A reader would
    # skip such a gap, or wait in it.
    for trimmed in range(0, kept.position, max(kept.position // 8, 1)):
        other = await first.another()
        await is_trimmed(other, place_of(records[trimmed - 1]) if trimmed else Place(), records)
        await other.close()

    await reader.read_to(end, reader.place)


async def _backlog(trial: StoreTrial, writer: StoreClient, reader: StoreClient) -> None:
    """Write and read back a backlog of more bytes than fit into one answer of most servers."""
    store = writer.store
    start = reader.place
    total = int(min((5 if trial.scale == 1 else 20) << 20, store.max_bytes / 4))
    data = trial.rng.randbytes(min(store.max_record_bytes, total // 10))
    written: Written = {}
    for number in range(total // len(data)):
        writer.place = Place(max(written)) if written else start
        await write_record(writer, written, data[number:])
    compare_records("of a backlog", written, await reader.read_to(max(written), start))
    await writer.call("trim", max(written))


async def _blobs(trial: StoreTrial, writer: StoreClient, reader: StoreClient) -> None:
    effort = _Effort(trial, "chunks", writer.store.max_bytes / 4)
    chunks: list[bytes] = []

    async def many() -> AsyncIterator[bytes]:
        for chunk in chunks:  # first repeat the chunks of an attempt that failed
            yield chunk
        while effort.take():
            chunks.append(trial.rng.randbytes(16))
            yield chunks[-1]

    try:
        writer.attempts = reader.attempts = _ATTEMPTS
        large = await writer.write_blob(many)
        observed = await reader.read_blob(large)
    except StoreUnavailableError:  # each lost answer has made the whole blob start again
        trial.partly_tested("a blob of many chunks", "let the store repeat a chunk that fails")
        writer.attempts = reader.attempts = math.inf
        chunks[:] = [b"few", b"chunks"]
        large = await writer.write_blob(chunks)
        observed = await reader.read_blob(large)

    writer.attempts = reader.attempts = math.inf
    expect(f"a blob of {len(chunks)} chunks", digest(b"".join(chunks)), digest(observed))

    # There are more than ten blobs, so that a store that numbers them needs a further digit. The
    # blobs have equal chunks, to test that a store that deduplicates chunks does not delete the
    # shared chunks when it trims one blob.
    small = [[b"equal", b"equal", b"%d" % number] for number in range(11 * min(trial.scale, 10))]
    references = [await writer.write_blob(blob_chunks) for blob_chunks in small]
    await writer.publish(b"kept")
    await writer.call("trim_blobs", references[1])
    for reference, blob_chunks in zip(references[1:], small[1:], strict=True):
        expect(
            "one of many blobs after trim_blobs",
            b"".join(blob_chunks),
            await reader.read_blob(reference),
        )

    for reference in large, references[0]:
        observed = await reader.read_blob(reference)
        expect("a blob after a trim of many chunks", digest(None), digest(observed))
