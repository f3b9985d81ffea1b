"""A page takes its count from the page before it, and that count is always exact."""

from __future__ import annotations

import asyncio
import pickle
import random
import threading
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import pytest
from support.effort import EFFORT
from support.kv_machines import machine_on, snapshot_of
from support.nodes import JournalEngine
from support.servers import SERVERS, FakeServer, Options, TrustedEngine

from dengine_sm import CorruptionError
from dengine_sm.contract import Entry
from dengine_sm.errors import RevisionError
from dengine_sm.files import create_identity
from dengine_sm.kv import (
    Compact,
    Configure,
    Delete,
    GrantLease,
    KeepAlive,
    KeyValueStateMachine,
    Put,
    Range,
    RangeAnswer,
    RevokeLease,
    Transaction,
    _page_counts,
    decode_answer,
    encode_command,
)
from dengine_sm.kv._ranges import read_range
from dengine_sm.kv._state import PURGE_KEY
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._memory import MemoryEngine

FIRST_PAGE = Range(b"k/", b"k0", limit=10)
SECOND_PAGE = Range(b"k/009\0", b"k0", limit=10)


@pytest.fixture
def machine(tmp_path) -> Iterator[KeyValueStateMachine]:
    machine = machine_on("memory", tmp_path / "state")
    yield machine
    machine.stop()


def puts(count: int, prefix: bytes = b"k/") -> list[Put]:
    return [Put(b"%s%03d" % (prefix, number), b"value") for number in range(count)]


async def apply(machine: KeyValueStateMachine, *commands, after_ms: int = 0):
    now_ms = machine.times()[1] + after_ms
    first = machine.last_applied().index + 1
    chunk = [
        Entry(index, 1, now_ms, now_ms, encode_command(command))
        for index, command in enumerate(commands, first)
    ]
    return await machine.apply_chunk(chunk)


def plain_answer(machine: KeyValueStateMachine, request: Range) -> RangeAnswer:
    """Answer as a logged transaction does, which counts every row."""
    with machine._live_rows(request.revision) as (rows, state):
        return read_range(rows, rows, state, request, NEVER)[0]


@contextmanager
def after_each_write(machine: KeyValueStateMachine, read) -> Iterator[None]:
    """Call `read` when the engine has a chunk's rows, and the machine does not know it yet."""
    store = machine._storage.store
    write = store.write

    def write_and_read(rows):
        write(rows)
        read()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "write", write_and_read)
        yield


# Random lists between random writes


def random_key(chance: random.Random) -> bytes:
    return chance.choice([b"\0", b"\1", b"a", b"b"]) + b"%02d" % chance.randrange(25)


def random_commands(chance: random.Random, revision: int) -> list:
    key = random_key(chance)
    lease = chance.randint(1, 4)
    choices = [
        (20, [Put(key, b"value")]),
        (6, [Put(key, b"", ttl_ms=chance.randint(1, 60))]),
        (6, [GrantLease(chance.randint(1, 60), lease), Put(key, b"", lease=lease)]),
        (8, [Delete(key)]),
        (2, [Delete(key), Put(key, b"again")]),
        (2, [Transaction((), (Put(key + b"+", b""), Delete(key)))]),
        (2, [KeepAlive(lease)]),
        (1, [RevokeLease(lease)]),
        (1, [Delete(key, key[:2] + b"~")]),
        (1, [Compact(max(1, revision - chance.randrange(4)))]),
        (1, [Put(PURGE_KEY, b""), Delete(PURGE_KEY), Compact(revision + 2)]),
    ]
    weights = [weight for weight, _ in choices]
    return chance.choices(choices, weights)[0][1]


class Lister:
    """Lists random ranges in pages, in the ways of different clients."""

    def __init__(self, machine: KeyValueStateMachine, chance: random.Random) -> None:
        self._machine = machine
        self._chance = chance
        self._begin()

    def _begin(self) -> None:
        chance = self._chance
        key, end = chance.choice([(b"\0", b"\0"), (b"\0", b"b"), (b"a", b"\0"), (b"\1", b"a2")])
        options = [{}, {}, {"keys_only": True}, {"sort_order": "ascend"}, {"sort_target": "mod"}]
        options += [{"min_mod_revision": self._machine.revisions()[0] // 2}]
        self._request = Range(key, end, chance.randint(2, 9), **chance.choice(options))
        self._pins_revision = chance.random() < 0.5
        self._suffix = chance.choice([b"\0", b"\0", b""])

    def check_page(self) -> None:
        machine = self._machine
        request = self._request
        try:
            expected = plain_answer(machine, request)
        except RevisionError:
            with pytest.raises(RevisionError):
                machine.range(request)
            self._begin()
            return

        way = self._chance.randrange(6)
        if way == 0:
            answer = machine.read_transaction(Transaction((), (request,)), NEVER)
            assert answer.answers == (expected,), request
        elif way == 1:
            machine.range_page(request, NEVER)
        else:
            assert machine.range(request) == expected, request

        if not expected.more:
            self._begin()
            return

        key = expected.entries[-1].key + self._suffix
        revision = (request.revision or expected.revision) if self._pins_revision else 0
        self._request = attrs.evolve(request, key=key, revision=revision)


@pytest.mark.parametrize("backend", ["memory", "journal"])
@pytest.mark.parametrize("seed", range(3 * EFFORT))
async def test_pages_equal_those_that_count_every_row(tmp_path, monkeypatch, backend, seed):
    # With these limits, expired keys stay for a while, and short ranges use the history too.
    monkeypatch.setattr("dengine_sm.kv._execution._EXPIRE_PER_ENTRY", 1)
    monkeypatch.setattr(_page_counts, "_ROWS_PER_CHANGE", 1)
    monkeypatch.setattr(_page_counts, "_GENERATION_COUNTS", 40)

    chance = random.Random(seed)
    machine = machine_on(backend, tmp_path / "state")
    await apply(machine, Configure(100, 100, 100, chance.choice([1500, 1 << 20])))
    await apply(machine, *(Put(random_key(chance), b"") for _ in range(80)))
    listers = [Lister(machine, chance) for _ in range(3)]

    def check_pages() -> None:
        for lister in chance.choices(listers, k=chance.randrange(4)):
            lister.check_page()

    with after_each_write(machine, check_pages):
        for _ in range(200):
            commands = random_commands(chance, machine.revisions()[0])
            await apply(machine, *commands, after_ms=chance.choice([0, 0, 1, 30]))
            check_pages()
    machine.stop()


# What changes a count


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_key_expires_between_pages_without_a_new_revision(machine, is_pinned):
    # An entry ends only so many leases, and these come first.
    empty_leases = [GrantLease(10, lease) for lease in range(1, 200)]
    await apply(machine, *puts(30), *empty_leases, Put(b"k/999", b"", ttl_ms=20))
    first = machine.range(FIRST_PAGE)
    second = attrs.evolve(SECOND_PAGE, revision=first.revision if is_pinned else 0)

    pages = []
    with after_each_write(machine, lambda: pages.append(machine.range(second))):
        await apply(machine, Delete(b"absent"), after_ms=20)
    pages.append(machine.range(second))

    assert [(page.revision, page.count) for page in pages] == [(first.revision, 20)] * 2

    # Once its deletion has a revision, the key exists in the earlier one.
    machine.range(FIRST_PAGE)
    await apply(machine, Delete(b"absent"))
    assert machine.range(second).count == 20 + is_pinned


async def test_a_compaction_removes_the_changes_since_a_page(machine):
    await apply(machine, *puts(200))
    revision = machine.range(FIRST_PAGE).revision
    await apply(machine, Delete(b"k/100"))
    await apply(machine, Put(b"other", b""))
    await apply(machine, Compact(revision + 2))

    assert machine.range(SECOND_PAGE).count == 189


@pytest.mark.parametrize("backend", ["memory", "journal"])
@pytest.mark.parametrize("way", ["reset", "install", "reset and install"])
async def test_another_state_has_the_same_revision(tmp_path, backend, way):
    other_commands = [*puts(25), *puts(5, b"other/")]
    other = machine_on(backend, tmp_path / "other")
    await apply(other, *other_commands)
    metadata = await snapshot_of(other, tmp_path / "snapshot")
    other.stop()

    machine = machine_on(backend, tmp_path / "state")
    await apply(machine, *puts(30))
    revision = machine.range(FIRST_PAGE).revision
    if "reset" in way:
        await machine.reset()
    if "install" in way:
        await machine.apply_snapshot_from_file(metadata, tmp_path / "snapshot")
    else:
        await apply(machine, *other_commands)

    page = machine.range(attrs.evolve(SECOND_PAGE, revision=revision))
    assert (page.revision, page.count) == (revision, 15)
    machine.stop()


@pytest.mark.free_threaded
async def test_the_state_is_replaced_just_before_a_page_opens_its_view(machine, monkeypatch):
    await apply(machine, *puts(30))
    machine.range(FIRST_PAGE)
    has_begun = threading.Event()
    is_replaced = threading.Event()
    open_view = MemoryEngine.view

    def open_late(engine):
        if not has_begun.is_set():
            has_begun.set()
            assert is_replaced.wait(30)
        return open_view(engine)

    monkeypatch.setattr(MemoryEngine, "view", open_late)
    page = asyncio.create_task(asyncio.to_thread(machine.range, SECOND_PAGE))
    assert await asyncio.to_thread(has_begun.wait, 30)
    await machine.reset()
    await apply(machine, *puts(25), *puts(5, b"other/"))
    is_replaced.set()

    assert (await page).count == 15


async def test_rows_that_a_server_has_lost_leave_no_count(tmp_path, monkeypatch):
    server = FakeServer()
    monkeypatch.setitem(SERVERS, "test", server)
    create_identity(tmp_path, "trusted")
    machine = KeyValueStateMachine(tmp_path, TrustedEngine(tmp_path, Options()))
    machine.start()
    await apply(machine, *puts(40))
    await apply(machine, Put(b"k/999", b""))
    added = []
    monkeypatch.setattr(_page_counts.PageCounts, "add", lambda *count: added.append(count))

    server.plan(2, server.go_back)  # within the scan
    with pytest.raises(CorruptionError, match="gone back"):
        machine.range(FIRST_PAGE)

    assert not added
    machine.stop()


async def test_a_logged_range_uses_no_remembered_count(machine, monkeypatch):
    await apply(machine, *puts(30))
    wrong = _page_counts._Count(machine.revisions()[0], 1000)
    monkeypatch.setattr(_page_counts.PageCounts, "get", lambda *_: wrong)

    (result,) = await apply(machine, Transaction((), (SECOND_PAGE,)))

    assert decode_answer(result.value).answers[0].count == 20
    assert machine.range(SECOND_PAGE).count == 1000


@pytest.mark.free_threaded
@pytest.mark.every_python
async def test_threads_list_beside_a_writer(machine, monkeypatch):
    monkeypatch.setattr(_page_counts, "_GENERATION_COUNTS", 16)
    await apply(machine, *puts(300))
    is_done = threading.Event()

    def list_pages(is_pinned: bool) -> None:
        request = attrs.evolve(FIRST_PAGE, limit=40)
        while True:
            page = machine.range(request)
            plain = attrs.evolve(request, revision=request.revision or page.revision)
            assert page.count == plain_answer(machine, plain).count
            if not page.more:
                return
            request = attrs.evolve(plain if is_pinned else request, key=page.entries[-1].key)

    def list_often(is_pinned: bool) -> None:
        try:
            for _ in range(8):
                list_pages(is_pinned)
        finally:
            is_done.set()

    chance = random.Random(0)
    lists = asyncio.gather(*(asyncio.to_thread(list_often, pins) for pins in (False, True) * 2))
    for _ in range(2000):
        key = b"k/%03d" % chance.randrange(300)
        await apply(machine, chance.choice([Put(key, b""), Delete(key)]))
        await asyncio.sleep(0)
        if is_done.is_set():
            break
    await lists


# Memory


@pytest.mark.free_threaded
async def test_the_counts_take_little_memory_also_for_long_keys(machine, monkeypatch):
    monkeypatch.setattr(_page_counts, "_GENERATION_COUNTS", 50)
    await apply(machine, *puts(3, b"k" * 10_000))
    machine.range(Range(b"k", b"l", limit=1))

    tracemalloc.start()
    try:
        for number in range(300):
            machine.range(Range(b"k", b"l%d" % number + bytes(10_000), limit=1))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert kept_bytes < 60_000


async def test_a_machine_that_was_pickled_before_its_start_counts_pages(tmp_path):
    directory = tmp_path / "state"
    unstarted = KeyValueStateMachine(directory, JournalEngine(directory))

    machine = pickle.loads(pickle.dumps(unstarted))
    machine.start()
    await apply(machine, *puts(30))

    assert [machine.range(page).count for page in (FIRST_PAGE, SECOND_PAGE)] == [30, 20]
    machine.stop()


async def test_a_negative_revision_counts_the_newest_keys(machine):
    await apply(machine, *puts(30))
    machine.range(attrs.evolve(FIRST_PAGE, revision=-1))

    await apply(machine, Delete(b"k/020"))

    assert machine.range(attrs.evolve(SECOND_PAGE, revision=-1)).count == 19
