"""The key-value machine against its model, for every way to cut the log."""

from __future__ import annotations

import asyncio
import gc
import tempfile
from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.effort import EFFORT
from support.kv_machines import entries_of, machine_on, snapshot_of
from support.nodes import JournalEngine, node_on

from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.contract import ApplyResult, Entry
from dengine_sm.errors import DEngineError, RevisionError
from dengine_sm.kv import (
    Compact,
    Compare,
    CompareAndSwap,
    Configure,
    Delete,
    GrantLease,
    InSession,
    KeepAlive,
    KeyValueStateMachine,
    OpenSession,
    Put,
    Range,
    RevokeLease,
    SetUsers,
    Transaction,
    decode_answer,
    encode_command,
    revision_of,
)
from dengine_sm.kv._results import TOO_LARGE

HOUR_MS = 3_600_000

KEYS = st.sampled_from([b"", b"a", b"\x00", b"\x00a\x01", b"\x01", b"\x01a", b"\x02", b"\xff\xff"])
ENDS = st.sampled_from([b"", b"", b"", b"\0", b"b", b"\1", b"\xff"])
VALUES = st.sampled_from([b"", b"1", b"2", b"long " * 5])
TTLS = st.sampled_from([1, 5, 50, HOUR_MS])
LEASES = st.sampled_from([1, 1, 2])
REVISIONS = st.integers(0, 20)
FLAGS = st.booleans()
PUTS = st.one_of(
    st.builds(Put, KEYS, VALUES, st.none() | TTLS),
    st.builds(
        Put,
        KEYS,
        VALUES | VALUES | st.none(),
        lease=st.sampled_from([None, 0, 0, 1, 1, 2]),
        returns_previous=FLAGS,
    ),
)
RANGES = st.builds(
    Range,
    KEYS,
    ENDS,
    st.integers(0, 3),
    st.just(0) | REVISIONS,
    st.sampled_from(["none", "ascend", "descend"]),
    st.sampled_from(["key", "version", "create", "mod", "value"]),
    FLAGS,
    FLAGS,
    *[st.just(0) | REVISIONS] * 4,
)
RELATIONS = st.sampled_from(["=", "!=", "<", ">"])
NUMBERS = st.sampled_from(["version", "create", "mod", "lease"])
COMPARES = st.one_of(
    st.builds(Compare, KEYS, st.just("value"), RELATIONS, VALUES, ENDS),
    st.builds(Compare, KEYS, NUMBERS, RELATIONS, st.integers(0, 9), ENDS),
)
DELETES = st.builds(Delete, KEYS, ENDS, FLAGS)


def transactions(operations: st.SearchStrategy) -> st.SearchStrategy:
    """Return transactions of such operations."""
    lists = st.lists(operations, max_size=3).map(tuple)
    return st.builds(Transaction, st.lists(COMPARES, max_size=2).map(tuple), lists, lists)


SWAPS = st.builds(CompareAndSwap, KEYS, st.none() | VALUES, st.none() | VALUES)
TRANSACTIONS = transactions(PUTS | PUTS | DELETES | RANGES | transactions(PUTS | DELETES | RANGES))
LEASED = st.one_of(
    st.builds(GrantLease, TTLS, LEASES),
    st.builds(KeepAlive, LEASES),
    st.builds(RevokeLease, LEASES),
)
CHANGES = st.sampled_from(
    [*[PUTS] * 8, DELETES, SWAPS, *[TRANSACTIONS] * 5, *[LEASED] * 3, st.builds(Compact, REVISIONS)]
).flatmap(lambda chosen: chosen)
CONFIGURES = st.builds(Configure, *map(st.sampled_from, ([1, 9], [1, 30], [1, 4], [400, 9999])))
USERS = st.builds(SetUsers, st.integers(0, 3), VALUES)
SESSIONS = st.builds(InSession, st.integers(1, 4), st.integers(1, 3), CHANGES)
COMMANDS = st.sampled_from(
    [*[CHANGES] * 20, *[SESSIONS] * 3, st.just(OpenSession()), CONFIGURES, USERS]
).flatmap(lambda chosen: chosen)
STEPS_MS = st.sampled_from([*[0] * 12, 1, 1, 5, 5, 50, HOUR_MS])
PAYLOADS = st.sampled_from(
    [*[COMMANDS.map(encode_command)] * 20, st.just(b""), st.binary(max_size=3)]
).flatmap(lambda chosen: chosen)
BEGINNING = [
    GrantLease(HOUR_MS // 2, 1),
    OpenSession(),
    *[Put(key, b"1") for key in (b"", b"\x01", b"a", b"\xff\xff")],
    Put(b"\x01a", b"2", lease=1),
]
LOGS = st.lists(st.tuples(PAYLOADS, STEPS_MS), min_size=10, max_size=50).map(
    lambda log: [(encode_command(command), 0) for command in BEGINNING] + log
)


async def check(
    log: list[tuple[bytes, int]],
    cuts: set[int],
    install_at: int,
    requests: list[Range],
    root: Path,
) -> None:
    """Apply entry by entry in memory, and in chunks on disk, with a snapshot installed between."""
    entries = entries_of(log)
    model, single = KeyValueModel(), machine_on("file", root / "single")
    expected, observed = [], []
    for entry in entries:
        expected.append(ApplyResult(entry.index, *model.apply(entry)))
        assert [expected[-1]] == list(await single.apply_chunk([entry]))

    cut = machine_on("journal", root / "cut")
    for start, stop in zip([0, *sorted(cuts)], [*sorted(cuts), len(log)], strict=True):
        if start < stop:
            chunk = entries[start:stop]
            if start % 2:
                cut.prepare(chunk)
                cut.prepare(entries[start:])  # which is never committed
            if start % 3:
                cut.prepare(chunk)
            observed += await cut.apply_chunk(chunk)
        if start <= install_at < stop:
            metadata = await snapshot_of(cut, root / "between")
            cut.stop()
            cut = machine_on("journal", root / "installed")
            await cut.apply_snapshot_from_file(metadata, root / "between")
    assert expected == observed

    for machine in (single, cut):
        check_reads(machine, model, requests)
    assert await snapshot_of(single, root / "a") == await snapshot_of(cut, root / "b")
    single.stop()
    cut.stop()


def range_of(store: KeyValueStateMachine | KeyValueModel, request: Range) -> object:
    """Return an answer, or the reason why there is none."""
    try:
        return store.range(request)
    except RevisionError as exc:
        return str(exc).partition(":")[0].encode()
    except Exception as exc:
        return exc.args[0]


def check_reads(machine: KeyValueStateMachine, model: KeyValueModel, requests: list[Range]) -> None:
    live = {key: one.value for key, one in model.live().items()}
    assert machine.len() == len(live)
    assert dict(machine.scan_prefix(b"").entries) == live
    assert machine.events(0) == (model.revision, model.events)
    ends = sorted((one.deadline_ms, number) for number, one in model.leases.items() if number > 0)
    assert machine.leases() == [number for end, number in ends if end > machine.times()[1]]
    for key in (b"", b"a", b"\x00", b"\x01a"):
        assert machine.get(key) == live.get(key)
        below = [row for row in live if row.startswith(key)]
        assert [row for row, _ in machine.scan_prefix(key).entries] == below
    for request in requests:
        assert range_of(machine, request) == range_of(model, request)
    answers = {one: range_of(model, one) for one in requests}
    readable = {one: answer for one, answer in answers.items() if not isinstance(answer, bytes)}
    holds = Compare(b"a", "version", ">", 0)
    read = machine.read_transaction(Transaction((holds,), (*readable,), (*readable,)), 1 << 30)
    assert read is not None
    assert (read.succeeded, read.answers) == (b"a" in live, (*readable.values(),))
    for max_bytes in (1, 500):
        reached, paged = machine.events_page(0, b"", b"\0", max_bytes)
        while reached < model.revision:
            reached, events = machine.events_page(reached + 1, b"", b"\0", max_bytes)
            paged += events
        assert paged == model.events


@pytest.mark.slow
@settings(max_examples=40 * EFFORT, deadline=None)
@given(LOGS, st.data())
def test_every_cut_of_a_log_gives_what_the_model_says(
    log: list[tuple[bytes, int]], data: st.DataObject
) -> None:
    positions = st.integers(0, len(log))
    cuts, install_at = data.draw(st.sets(positions, max_size=6)), data.draw(positions)
    requests = data.draw(st.lists(RANGES, min_size=20, max_size=20))
    answer_bytes = data.draw(st.sampled_from([32 << 20, 400, 200]))  # a key takes some 160
    most_rows = data.draw(st.sampled_from([1 << 20, 5]))
    per_entry, searched = data.draw(st.sampled_from([(128, 16), (1, 16), (1, 1)]))
    with tempfile.TemporaryDirectory() as root, pytest.MonkeyPatch.context() as patch:
        for module in ("kv._execution", "conformance._subject.key_value_model"):
            patch.setattr(f"dengine_sm.{module}._ANSWER_BYTES", answer_bytes)
            patch.setattr(f"dengine_sm.{module}._MOST_ROWS", most_rows)
            patch.setattr(f"dengine_sm.{module}._EXPIRE_PER_ENTRY", per_entry)
            patch.setattr(f"dengine_sm.{module}._SEARCHED_RANGES", searched)
            patch.setattr(f"dengine_sm.{module}._KEPT_ANSWER_BYTES", answer_bytes // 2)
        asyncio.run(check(log, cuts, install_at, requests, Path(root)))


def test_puts_know_what_their_keys_were_wherever_the_rows_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.storage._store._RECENT_BYTES", 800)  # some 10 rows in each half
    puts = [Put(b"key %d" % (n * n * 7 % 31 + n % 3), b"%d" % n) for n in range(200)]
    commands = [Delete(put.key) if n % 9 == 8 else put for n, put in enumerate(puts)]
    log = [(encode_command(command), 0) for command in commands]

    asyncio.run(check(log, {*range(0, 200, 5)}, 150, [], tmp_path))


def test_long_runs_of_puts_give_what_the_model_says(tmp_path: Path) -> None:
    def puts(start: int, stop: int) -> list[Put]:
        return [Put(b"%c" % n, b"%d" % (start + n)) for n in range(start, stop)]

    chunks = [
        puts(0, 40),  # new keys
        puts(0, 30),  # existing keys
        puts(20, 60),  # both
        puts(10, 40) * 2,
        [Delete(b"\5"), Put(b"0", b"", HOUR_MS), *puts(0, 30)],  # one was changed in the chunk
        puts(30, 60),  # one has a lease
    ]
    log = [(encode_command(command), 0) for chunk in chunks for command in chunk]

    asyncio.run(check(log, {*accumulate(map(len, chunks))}, 0, [], tmp_path))


def test_no_read_beside_a_write_is_older_than_another(tmp_path: Path) -> None:
    class Engine(JournalEngine):
        def write(self, rows: Mapping[bytes, bytes | None]) -> None:
            super().write(rows)
            if b"a" in rows:
                seen.append((machine.scan_prefix(b"").entries, machine.get(b"a")))

    machine = KeyValueStateMachine(tmp_path, Engine(tmp_path))
    machine.start()
    seen: list[object] = []

    for index, value in enumerate([b"1", b"2"], 1):
        entry = Entry(index, 1, 0, 0, encode_command(Put(b"a", value)))
        asyncio.run(machine.apply_chunk([entry]))

    assert seen == [(((b"a", b"1"),), b"1"), (((b"a", b"2"),), b"2")]
    machine.stop()


def test_a_deleted_key_is_absent_though_its_row_was_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.storage._store._RECENT_BYTES", 1000)  # the put fills a half
    machine = KeyValueStateMachine(tmp_path, JournalEngine(tmp_path))
    machine.start()

    for index, command in enumerate([Put(b"a", bytes(1000)), Delete(b"a")], 1):
        asyncio.run(machine.apply_chunk([Entry(index, 1, 0, 0, encode_command(command))]))

    assert machine.get(b"a") is None
    machine.stop()


def test_a_state_in_memory_stays_out_of_garbage_collection(tmp_path: Path) -> None:
    machine = machine_on("file", tmp_path / "state")

    for index in (1, 2):
        entry = Entry(index, 1, 0, 0, encode_command(Put(b"a", b"%d" % index)))
        asyncio.run(machine.apply_chunk([entry]))

    assert not gc.is_tracked(machine._engine._rows)


def test_leases_end_by_their_last_deadline_in_one_chunk(tmp_path: Path) -> None:
    steps = [
        (GrantLease(10, 1), 0),
        (GrantLease(13, 2), 0),
        (Put(b"a", b"", lease=1), 0),
        (Put(b"b", b"", lease=2), 0),
        (KeepAlive(1), 5),  # the second one ends first now
        (Put(b"c", b""), 50),
    ]
    log = [(encode_command(command), step_ms) for command, step_ms in steps]

    asyncio.run(check(log, set(), len(log), [], tmp_path))


def test_expired_keys_outside_a_range_wait_for_their_turn(tmp_path: Path) -> None:
    puts = [Put(b"%03d" % number, b"", 5) for number in range(1000)]
    delete = Transaction((), (Delete(b"900", b"910"),))
    log = [*((encode_command(put), 0) for put in puts), (encode_command(delete), 5)]
    machine = machine_on("file", tmp_path / "state")

    answer = decode_answer(asyncio.run(machine.apply_chunk(entries_of(log)))[-1].value)

    assert answer.answers[0].deleted == 0
    assert len(machine.events(1002)[1]) == 64 + 10  # the portion of an entry, and the range
    assert machine.get(b"999") is None
    assert machine.range(Range(b"0", b"\0", revision=1001)).count == 1000  # before they expired
    machine.stop()


def test_large_answers_do_not_depend_on_chunks(tmp_path: Path) -> None:
    machine = machine_on("file", tmp_path / "state")
    commands = [Put(b"big", bytes(1 << 20)), *[Transaction((), (Range(b"big"),))] * 70]
    log = [(encode_command(command), 0) for command in commands]

    _, *reads = asyncio.run(machine.apply_chunk(entries_of(log)))

    assert [reads[0].value] * 70 == [one.value for one in reads]
    machine.stop()


def test_small_transactions_cannot_fill_the_memory_of_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.plugins._loader.source._ANSWERS_BYTES", 5 << 20)
    reads = [Transaction((), (Range(b"big"),) * count) for count in (3000, 2, 2, 2, 1)]
    commands = [*reads, Put(b"big", b"")]

    async def propose() -> Sequence[ApplyResult]:
        async with node_on(tmp_path) as node:
            await node.propose(encode_command(Put(b"big", bytes(1 << 20))))
            return await node.propose_many([*map(encode_command, commands)])

    refused, *answered, dropped, _, last = asyncio.run(propose())

    assert (refused.succeeded, refused.value) == (False, TOO_LARGE)
    assert [len(decode_answer(one.value).answers) for one in answered] == [2, 2]
    with pytest.raises(DEngineError, match="is applied, but too many large answers"):
        decode_answer(dropped.value)
    assert revision_of(last.value) == 3
