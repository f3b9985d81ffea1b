"""The checks of records: STORE-1 to STORE-6."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest

from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, own, place_of, together
from dengine_sm.errors import DataLossError
from dengine_sm.log._records import key_of
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Place, Record
from dengine_sm.storage._model import MismatchError

_PAUSES_S = (0, 0.0001, 0.0003, 0.001, 0.003, 0.01)
_FAR = 1000
"""The number that is added to the last known position to get one that is certainly past the end of
the log. A store may append records of its own, but not this many during a check.
"""
_ALIKE_KEYS = (2, 10, 2**31 + 2, 2**32 + 2, 2**53, 2**53 + 1, 2**62 + 2, 2**63 - 2, 2**63 - 3)
"""Append keys that a store would confuse if it kept them in 32 bits or in a float."""
_ODD_DATA = (
    b"007",
    b"null",
    b" a \r\n",
    b"a\0\0",
    b"\\x00'%",
    b"\xc3",
    b"\x1f\x8b\x08",
    b"{}",
    b"=",
)
"""Record data that a store might alter, because it looks like a number, like text to trim or
escape, or like an encoding.
"""

Written = dict[int, tuple[str, bytes]]
"""The kind and the data of each record that a check has written, by the position that `append`
returned.
"""


async def _cancelled(call: Awaitable[object], after_s: float) -> None:
    """Await a call, and cancel it if it has not returned after `after_s` seconds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(after_s):
            await call


async def write_record(writer: StoreClient, written: Written, data: bytes) -> None:
    """Append a record with a new key, check that its position is new, and add it to `written`."""
    position = await writer.append(data)
    last = writer.place.position
    holds = position > last and position not in written
    require("position of a new record", holds, f"an unused one after {last}", position)
    written[position] = "log", data


async def _fill(writers: Sequence[StoreClient], written: Written, count: int) -> None:
    """Append `count` records from each connection, with all connections writing concurrently."""

    async def write(writer: StoreClient, start: int) -> None:
        for number in range(start, start + count):
            await write_record(writer, written, f"{writer.label} {number}".encode())

    await together(write(writer, len(written)) for writer in writers)


def compare_records(what: str, written: Written, records: Sequence[Record]) -> None:
    """Expect `records` to be exactly the records that the check has written.

    Records of the kind "barrier", which a store may add by itself, are ignored.
    """
    observed = {record.position: (record.kind, record.data) for record in own(records)}
    for position in sorted({*written, *observed}):
        appended = written.get(position)
        read_back = observed.get(position)
        if appended != read_back:
            raise MismatchError(
                f"record {position} {what}", _described(appended), _described(read_back)
            )


async def compare_trimmed(reader: StoreClient, written: Written, kept: Record, end: int) -> None:
    """Check that trimming the log at the record `kept` has left all later records unchanged.

    The log is read up to the position `end`, and compared with `written`.
    """
    later = {position: record for position, record in written.items() if position > kept.position}
    observed = await reader.read_to(end, place_of(kept))
    compare_records(f"after trim({kept.position})", later, observed)


def _described(record: tuple[str, bytes] | None) -> str:
    if record is None:
        return "no such record"
    kind, data = record
    size = f"{len(data)} bytes" if isinstance(data, bytes) else "no bytes"
    return f"{kind!r} with {size}: {data!r}"


def _same(what: str, expected: Sequence[Record], observed: Sequence[Record]) -> None:
    for expected_record, observed_record in zip_longest(expected, observed):
        expect(what, expected_record, observed_record)


async def order(trial: StoreTrial) -> None:
    """STORE-1: concurrent writers and readers, then unusual records, then reads from anywhere.

    The check cancels reads, and uses empty and largest records, the smallest and largest keys, and
    keys that a float confuses. It also compares tags and times.
    """
    first, second, *writers = await trial.new_log(6)
    written: Written = {}

    async def follow(reader: StoreClient, is_impatient: bool) -> list[Record]:
        seen: list[Record] = []
        while all(record.data != b"end" for record in seen):
            after = place_of(seen[-1]) if seen else Place()
            if is_impatient:
                await _cancelled(reader.read(after), trial.rng.choice(_PAUSES_S))
            seen += await trial.until("the next record", partial(reader.read, after))
        return seen

    async def write() -> list[Record]:
        await _fill(writers, written, 15 * trial.scale)
        await write_record(writers[0], written, b"end")
        return []

    *followed, _ = await together([follow(first, False), follow(second, True), write()])
    for key, kind, data in (1, "mark", b""), (2**63 - 1, "state", bytes(range(256))):
        written[await first.call("append", key, kind, data, first.place)] = kind, data

    keys: dict[int, int] = {}
    for key, data in zip(_ALIKE_KEYS, _ODD_DATA, strict=True):
        position = await first.call("append", key, "log", data, first.place)
        keys[position] = key
        require(f"position for the new key {key}", position not in written, "unused", position)
        written[position] = "log", data

    largest = int(min(first.store.max_record_bytes, first.store.max_bytes / 4))
    await write_record(first, written, trial.rng.randbytes(largest))
    await write_record(second, written, b"\0")

    records = await (await first.another()).read_to(max(written), Place())
    compare_records("as it was appended", written, records)
    for seen in followed:
        _same("a record, as two readers see it", records[: len(seen)], seen)

    for record in records:
        holds = isinstance(record.tag, int) and 1 <= record.tag < 2**63
        require(f"tag of record {record.position}", holds, "a number in [1, 2**63)", record.tag)
        holds = isinstance(record.stored_ms, int) and 10**12 < record.stored_ms < 10**13
        require(
            f"stored_ms of record {record.position}", holds, "Unix milliseconds", record.stored_ms
        )

    if any(
        key_of(record) != keys[record.position] for record in records if record.position in keys
    ):
        what = "a record shows the key of its append neither as its tag nor as its key"
        trial.warn(what, "set Record.key, or history --replay confirms no answer")

    for start in trial.rng.sample(range(1, len(followed[0]) - 3), 3):
        for after in place_of(records[start - 1]), Place(start):
            observed = await second.read_to(start + 3, after)
            _same(f"a record after {after}", records[start : start + 3], observed)

    observed = await second.read_to(records[-1].position, place_of(records[-2]))
    _same("a record, as its writer sees it", records[-1:], observed)
    expect("records after the last", [], own(await second.read(place_of(records[-1]))))


async def idempotence(trial: StoreTrial) -> None:
    """STORE-2: appends that are repeated at once, late, concurrently, and after a cancellation.

    Appends are also repeated from other connections, and after a trim.
    """
    first, *others = connections = await trial.new_log(3)
    written: Written = {}
    calls: dict[int, tuple[int, str, bytes, Place]] = {}

    async def repeat(when: str, connection: StoreClient, position: int) -> None:
        observed = await connection.call("append", *calls[position])
        expect(f"position from an append that is repeated {when}", position, observed)

    for number in range(12 * trial.scale):
        call = trial.key(), "log", b"equal data", first.place
        if number % 2:
            await _cancelled(first.call("append", *call), _PAUSES_S[number // 2 % len(_PAUSES_S)])
            await write_record(first, written, b"after a cancelled call")

        racing = connections if number % 3 == 2 else [first]
        position, *more = await together(connection.call("append", *call) for connection in racing)
        expect("positions from concurrent appends of one key", [position] * len(more), more)
        require("position for a new key", position not in written, "an unused one", position)
        calls[position] = call
        written[position] = call[1:3]
        await repeat("at once", first, position)
        await first.read_to(position, first.place)

    await _fill(others, written, 10)
    for position in calls:
        await repeat("after later ones", trial.rng.choice(connections), position)

    compare_records("after repeated appends", written, await first.read_all())
    await first.call("trim", max(written) - 1)
    with suppress(PurgedError):
        await repeat("after its record was trimmed", first, min(calls))

    later = await first.read_to(await first.tail(), first.place)
    expect("records from an append that is repeated after a trim", [], own(later))


async def durability(trial: StoreTrial) -> None:
    """STORE-3: check that a log survives a kill of its servers during appends.

    Records, keys, blobs, the manifest and the identity must all remain after all nodes have
    reconnected. Without the fixture `restart_servers`, the nodes reconnect but no server is killed.
    """
    first, reader, *writers = connections = await trial.new_log(4)
    written: Written = {}
    for turn in range(min(trial.scale, 3)):
        await _fill(writers, written, 5)
        seen = await reader.read_to(max(written), Place())
        blob = await first.write_blob([b"blob"])
        manifest = b"manifest %d" % turn
        await first.publish(manifest)
        call = trial.key(), "log", b"sent twice", first.place
        position = await first.call("append", *call)
        written[position] = call[1:3]

        if trial.subject.restart is None:
            trial.partly_tested(
                "a crash, since the servers were not killed",
                "inherit from LogStoreTests, and override its fixture restart_servers",
            )
        else:
            await _restart_during_appends(trial.subject.restart, writers, written)

        await together(connection.close() for connection in connections)
        identity = first.identity
        first, reader, *writers = connections = [await first.another() for _ in connections]
        expect("identity after a restart", identity, first.identity)

        records = await reader.read_all()
        compare_records("after a restart", written, records)
        _same("a record that was read before a restart", seen, records[: len(seen)])
        expect("an append repeated after a restart", position, await first.call("append", *call))
        expect("a blob after a restart", b"blob", await reader.read_blob(blob))
        expect("the manifest after a restart", manifest, (await reader.call("read_manifest"))[0])


async def _restart_during_appends(
    hook: Callable[[], object], writers: Sequence[StoreClient], written: Written
) -> None:
    async def restart(count: int) -> None:
        # Poll, so that the writers are in the middle of a call when the servers are killed.
        while len(written) < count:  # noqa: ASYNC110
            await asyncio.sleep(0)
        # The hook is not called in a separate thread. It starts the servers, and a server that is
        # set to die with its parent would die as soon as that thread ends.
        restarting = hook()
        if inspect.isawaitable(restarting):
            await restarting

    await together([_fill(writers, written, 10), restart(len(written) + 3)])


async def tail(trial: StoreTrial) -> None:
    """STORE-4: `tail` is compared with the highest position that any call had returned."""
    reader, idle, *writers = await trial.new_log(5)
    highest = 0
    is_done = False

    async def ask(connection: StoreClient) -> None:
        nonlocal highest
        least = max(highest, reader.place.position)
        observed = await connection.tail()
        require("tail", observed >= least, f"at least {least}, which a call had returned", observed)
        highest = max(highest, observed)

    async def write(writer: StoreClient, asking: StoreClient, count: int) -> None:
        nonlocal highest
        for _ in range(count):
            position = await writer.append(b"data")
            highest = max(highest, position)
            await ask(asking)

    async def write_all() -> None:
        nonlocal is_done
        pairs = zip(writers, [*writers[1:], idle], strict=True)
        await together(write(*pair, 15 * trial.scale) for pair in pairs)
        is_done = True
        await idle.append(b"wakes the reader")

    async def follow() -> None:
        while not is_done:
            await reader.read(reader.place)
            await ask(idle)

    await ask(idle)
    await write(writers[0], idle, 5)
    await together([write_all(), follow()])
    await ask(await idle.another())
    await reader.read_to(highest, reader.place)  # this fails if `tail` was past the end


async def places(trial: StoreTrial) -> None:
    """STORE-5: places past the end and with wrong tags, as a node has them after a loss.

    `read` and `tail` must raise. An `append` that refuses such a place must store nothing.
    """
    (first,) = await trial.new_log(1)
    await _refused(first, Place(_FAR, 7), "past the end of an empty log")
    written: Written = {}
    await _fill([first], written, 5)
    records = await first.read_all()
    middle = records[2]
    last = records[-1]
    wrong = {
        "with another tag at the end": Place(last.position, last.tag % 1000 + 1),
        "with another tag in the middle": Place(middle.position, middle.tag % 1000 + 1),
        "past the end": Place(last.position + _FAR, last.tag),
        "past the end, without a tag": Place(last.position + _FAR),
    }
    for what, place in wrong.items():
        await _refused(first, place, what)

    for place in Place(), place_of(middle), place_of(last), Place(last.position):
        await first.call("tail", place)

    for place in wrong.values():
        other = await first.another()
        # `append` need not detect a wrong place: a store may leave that to `read`.
        with suppress(DataLossError):
            written[await other.call("append", trial.key(), "log", b"", place)] = "log", b""
        await other.close()

    compare_records("after appends at wrong places", written, await first.read_all())


async def _refused(connection: StoreClient, place: Place, what: str) -> None:
    """Expect `read` and `tail` to raise `DataLossError` for a place that the log does not have."""
    for method in "read", "tail":
        # Each call gets a new connection, because a store may stay unusable after `DataLossError`.
        other = await connection.another()
        try:
            observed = await other.call(method, place)
        except DataLossError:
            await other.close()
        else:
            raise MismatchError(f"{method} of a place {what}", "DataLossError", observed)


async def trimming(trial: StoreTrial) -> None:
    """STORE-6: trims of nothing, of a part during appends, and of the whole log.

    A log whose records are all trimmed must continue at the next position.
    """
    first, reader, *writers = await trial.new_log(4)
    written: Written = {}
    await _fill(writers, written, 10 * trial.scale)
    await first.call("trim", 0)
    records = await reader.read_all()
    compare_records("after trim(0)", written, records)

    has_deleted = False
    for share in 0.2, 0.5, 1:
        kept = records[int(len(records) * share) - 1]
        for writer in writers:
            writer.place = place_of(records[-1])
        await together([first.call("trim", kept.position), _fill(writers, written, 2)])
        await first.call("trim", 1)
        await compare_trimmed(await first.another(), written, kept, max(written))
        for after in Place(), place_of(records[kept.position - 2]):
            has_deleted |= await is_trimmed(await first.another(), after, records)

    end = await reader.tail()
    await reader.read_to(end, reader.place)
    await first.call("trim", end)
    other = await first.another()
    for after in Place(), place_of(records[0]), reader.place:
        position = await other.call("tail", after)
        require("tail of a log that is all trimmed", position >= end, f"at least {end}", position)

    other.place = reader.place
    written = {}
    await write_record(other, written, b"after all was trimmed")
    later = await reader.read_to(max(written), reader.place)
    compare_records("after all was trimmed", written, later)
    if not has_deleted:
        trial.partly_tested(
            "reads of trimmed records", "let trim delete some records of a short log"
        )


async def is_trimmed(reader: StoreClient, after: Place, records: Sequence[Record]) -> bool:
    """Tell whether a trim has deleted the record that follows the place `after`.

    If the record is still there, it must equal its earlier copy in `records`.
    """
    await reader.call("tail", after)
    try:
        observed = await reader.read_to(after.position + 1, after)
    except PurgedError:
        return True
    expect("a record that trim has left", records[after.position], observed[0])
    return False
