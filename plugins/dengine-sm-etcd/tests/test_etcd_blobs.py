"""Transfers of snapshots that meet outages, a full etcd and a stop."""

import asyncio
import logging
import os
from contextlib import ExitStack
from functools import partial
from itertools import cycle

import pytest
from dengine_sm_etcd._blobs import _READ_AHEAD
from dengine_sm_etcd._link import Link
from etcd_machinery import ask, members, one_member, until
from support.polling import until_async

from dengine_sm import CommitLogError, DEngineError, NotRunningError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log import _upload_window
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import StoreFullError, StoreUnavailableError

CHUNKS = [b"chunk %d" % number for number in range(6)]
MANY_CHUNKS = [b"chunk %d" % number for number in range(2 * _READ_AHEAD + 3)]


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.fixture
async def store(member):
    async with member.opened(prefix=f"/{os.urandom(4).hex()}/", compact=True) as store:
        yield store


async def yielded(chunks, error=None):
    for chunk in chunks:
        yield chunk
    if error:
        raise error


async def downloaded(store, reference):
    return [chunk async for chunk in store.read_blob(reference)]


async def stored_chunks(store):
    return (await ask(store._range, store._root + b"blobs/", store._root + b"blobs0")).count


def is_for_chunk(request):
    is_deletion = any(
        one.HasField("request_delete_range") for one in getattr(request, "success", ())
    )
    return b"@blobs/" in request.SerializeToString() and not is_deletion


def lose(monkeypatch, is_lost, *, arrives=True):
    """Leave some calls unanswered, and return the list that gets their requests."""
    call = Link.call
    lost = []

    async def lossy(link, request):
        if not is_lost(request):
            return await call(link, request)
        if arrives:
            await call(link, request)
        lost.append(request)
        raise StoreUnavailableError("no answer")

    monkeypatch.setattr(Link, "call", lossy)
    return lost


@pytest.mark.parametrize("arrives", [True, False])
async def test_each_chunk_is_repeated_with_a_timeout_of_its_own(member, monkeypatch, arrives):
    async with member.opened(prefix=f"/{arrives}/", timeout_s=0.2) as store:
        lost = lose(monkeypatch, lambda one: is_for_chunk(one) and one not in lost, arrives=arrives)

        reference = await store.write_blob(yielded(CHUNKS))

        assert await downloaded(store, reference) == CHUNKS
    assert len(lost) >= 2 * len(CHUNKS)


def delay_reads(monkeypatch, wait):
    """Await `wait(number)` before the read of each chunk; return the numbers of those under way."""
    call = Link.call
    under_way = set()

    async def delayed(link, request):
        if b"@blobs/" not in getattr(request, "key", b""):
            return await call(link, request)

        number = int(request.key.rpartition(b"/")[2])
        under_way.add(number)
        try:
            await wait(number)
            return await call(link, request)
        finally:
            under_way.remove(number)

    monkeypatch.setattr(Link, "call", delayed)
    return under_way


async def test_a_download_reads_a_few_chunks_ahead_and_keeps_their_order(store, monkeypatch):
    async def first_comes_last(number):
        asked.append(number)
        if number == 0:
            await until_async(lambda: len(asked) >= _READ_AHEAD and under_way == {0})

    asked = []
    reference = await store.write_blob(yielded(MANY_CHUNKS))
    under_way = delay_reads(monkeypatch, first_comes_last)

    chunks = store.read_blob(reference)
    first = await anext(chunks)

    assert asked == [*range(_READ_AHEAD)]
    assert [first] + [one async for one in chunks] == MANY_CHUNKS


async def test_a_download_goes_on_one_by_one_if_its_reads_delay_each_other(store, monkeypatch):
    async def fail_unless_alone(number):
        if number > 1:
            await asyncio.sleep(0)
            if len(under_way) > 1:
                failed.append(number)
                raise StoreUnavailableError("no answer")

    failed = []
    reference = await store.write_blob(yielded(MANY_CHUNKS))
    under_way = delay_reads(monkeypatch, fail_unless_alone)

    assert await downloaded(store, reference) == MANY_CHUNKS
    assert 0 < len(failed) <= _READ_AHEAD
    assert len(failed) == len({*failed})


@pytest.mark.parametrize("end", ["closed", "cancelled", "failed"])
async def test_a_download_that_ends_early_leaves_no_read_behind(store, monkeypatch, end):
    async def only_first_ends(number):
        if number or end == "cancelled":
            await asyncio.Future()
        if end == "failed":
            raise CommitLogError("refused")

    reference = await store.write_blob(yielded(MANY_CHUNKS))
    under_way = delay_reads(monkeypatch, only_first_ends)
    chunks = store.read_blob(reference)

    reading = asyncio.ensure_future(anext(chunks))
    await until_async(lambda: under_way or reading.done())
    if end == "cancelled":
        reading.cancel()
    [outcome] = await asyncio.gather(reading, return_exceptions=True)
    await chunks.aclose()

    expected = {"closed": bytes, "cancelled": asyncio.CancelledError, "failed": CommitLogError}
    assert isinstance(outcome, expected[end])
    assert not under_way


async def test_a_download_from_a_closed_store_says_so(member):
    async with member.opened(prefix="/closed/") as store:
        chunks = store.read_blob(await store.write_blob(yielded(MANY_CHUNKS)))

    with pytest.raises(NotRunningError):
        await anext(chunks)


async def test_a_download_yields_nothing_after_a_deleted_chunk(store):
    reference = await store.write_blob(yielded(MANY_CHUNKS))
    await store._delete(store._blobs._key(reference[0], 2), store._blobs._key(reference[0], 4))
    chunks = store.read_blob(reference)

    assert [await anext(chunks), await anext(chunks)] == MANY_CHUNKS[:2]
    with pytest.raises(PurgedError, match="chunk 2 of the snapshot was deleted"):
        await anext(chunks)


@pytest.fixture
def wide_window(monkeypatch):
    """Let the window of an upload grow from the first chunk on, however slow the answers are."""
    monkeypatch.setattr(_upload_window, "_FIRST_BYTES", 1)
    monkeypatch.setattr(_upload_window, "_SLOWDOWN", 1e9)


def delay_writes(monkeypatch, wait):
    """Await `wait(number, send)` before the write of each chunk; return the numbers under way."""
    call = Link.call
    under_way = set()

    async def delayed(link, request):
        puts = [one.request_put for one in getattr(request, "success", ())]
        if not (puts and b"@blobs/" in puts[0].key and puts[0].value):
            return await call(link, request)

        number = int(puts[0].key.rpartition(b"/")[2])
        under_way.add(number)
        try:
            await wait(number, partial(call, link, request))
            return await call(link, request)
        finally:
            under_way.remove(number)

    monkeypatch.setattr(Link, "call", delayed)
    return under_way


@pytest.mark.usefixtures("wide_window")
async def test_an_upload_sends_a_window_of_chunks_which_may_arrive_in_any_order(store, monkeypatch):
    async def tenth_comes_last(number, _):
        sent.append(number)
        if number == 10:
            await until_async(lambda: len(sent) >= 18 and under_way == {10})
            sent_meanwhile.extend(sent[11:])

    sent = []
    sent_meanwhile = []
    under_way = delay_writes(monkeypatch, tenth_comes_last)

    reference = await store.write_blob(yielded(MANY_CHUNKS))

    assert sent_meanwhile == [*range(11, 18)]
    assert await downloaded(store, reference) == MANY_CHUNKS


@pytest.mark.usefixtures("wide_window")
async def test_an_upload_goes_on_one_by_one_if_its_writes_delay_each_other(store, monkeypatch):
    async def fail_unless_alone(number, _):
        await asyncio.sleep(0)
        if len(under_way) > 1:
            failed.append(number)
            raise StoreUnavailableError("no answer")

    failed = []
    under_way = delay_writes(monkeypatch, fail_unless_alone)

    reference = await store.write_blob(yielded(MANY_CHUNKS))

    assert await downloaded(store, reference) == MANY_CHUNKS
    assert 0 < len(failed) <= 8


@pytest.mark.usefixtures("wide_window")
@pytest.mark.parametrize("end", ["cancelled", "full"])
async def test_chunks_that_arrive_after_the_deletion_are_not_stored(store, monkeypatch, end):
    async def hang_from_tenth(number, send):
        if number >= 10:
            late_writes.append(send)
            await until_async(lambda: number == 10 and is_full)
            raise StoreFullError("no room")

    monkeypatch.setattr("dengine_sm_etcd._blobs._STOP_S", 3600)
    late_writes = []
    is_full = False
    under_way = delay_writes(monkeypatch, hang_from_tenth)
    upload = asyncio.ensure_future(store.write_blob(yielded(MANY_CHUNKS)))
    await until_async(lambda: len(late_writes) == 8)

    is_full = end == "full"
    if not is_full:
        upload.cancel()
    with pytest.raises(StoreFullError if is_full else asyncio.CancelledError):
        await upload
    for send in late_writes:
        await send()

    assert (await stored_chunks(store), under_way) == (0, set())


async def test_a_download_from_a_member_that_lags_gets_the_same_chunks(store, monkeypatch):
    async def lagging(link, request):
        if b"@blobs/" in getattr(request, "key", b"") and not has_lagged:
            has_lagged.append(True)
            request.revision = (await call(link, request)).kvs[0].create_revision
        return await call(link, request)

    call = Link.call
    has_lagged = []
    reference = await store.write_blob(yielded(CHUNKS))
    monkeypatch.setattr(Link, "call", lagging)

    assert await downloaded(store, reference) == CHUNKS


async def test_a_chunk_that_times_out_ends_the_upload_for_good(member, monkeypatch):
    async with member.opened(prefix="/timeout/", timeout_s=0.2) as store:
        lose(monkeypatch, is_for_chunk)
        with pytest.raises(CommitLogError, match="cannot upload a snapshot: no answer") as caught:
            await store.write_blob(yielded(CHUNKS))
        monkeypatch.undo()

        assert not isinstance(caught.value, StoreUnavailableError)
        assert await stored_chunks(store) == 0


async def test_a_failed_upload_deletes_only_its_own_chunks(store):
    kept = [await store.write_blob(yielded(CHUNKS))]

    async def overtaken():
        yield b"first"
        kept.append(await store.write_blob(yielded(CHUNKS)))
        raise OSError("the file is gone")

    with pytest.raises(OSError, match="the file is gone"):
        await store.write_blob(overtaken())

    assert await stored_chunks(store) == 2 * len(CHUNKS)
    assert [await downloaded(store, one) for one in kept] == [CHUNKS, CHUNKS]


@pytest.mark.parametrize("step", ["request_delete_range", "CompactionRequest"])
async def test_a_failed_deletion_is_repeated_before_the_next_upload(store, monkeypatch, step):
    def is_step(request):
        return step in f"{type(request)} {request}"

    lose(monkeypatch, is_step, arrives=False)
    with pytest.raises(OSError, match="gone"):
        await store.write_blob(yielded(CHUNKS, OSError("gone")))
    monkeypatch.undo()
    repeated = []
    lose(monkeypatch, lambda one: repeated.append(is_step(one)))

    for _ in range(2):
        await store.write_blob(yielded([b"next"]))

    assert (sum(repeated), await stored_chunks(store)) == (1, 2)


async def test_an_upload_begins_again_if_an_outage_has_taken_chunks(store, monkeypatch):
    turns = iter([False, True])
    lose(monkeypatch, lambda one: is_for_chunk(one) and next(turns, False))

    async def restored():
        yield b"first"
        await store._delete(store._root + b"blobs/", store._root + b"blobs0")
        yield b"second"

    with pytest.raises(StoreUnavailableError, match="2 chunks have vanished"):
        await store.write_blob(restored())


@pytest.mark.parametrize("is_upload", [True, False])
async def test_a_close_ends_a_transfer_that_waits(member, monkeypatch, is_upload):
    async with member.opened(prefix="/closed/", timeout_s=3600) as store:
        reference = await store.write_blob(yielded(CHUNKS))
        lost = lose(monkeypatch, is_for_chunk, arrives=False)
        transfer = store.write_blob(yielded(CHUNKS)) if is_upload else downloaded(store, reference)
        waiting = asyncio.ensure_future(transfer)
        await until_async(lambda: lost)

    with pytest.raises(DEngineError, match="closed"):
        await waiting


@pytest.mark.parametrize("is_frozen", [False, True])
async def test_a_cancelled_upload_is_deleted_if_etcd_answers(member, store, monkeypatch, is_frozen):
    limit = "_link._CALL_S" if is_frozen else "_blobs._STOP_S"
    monkeypatch.setattr(f"dengine_sm_etcd.{limit}", 3600)

    async def endless():
        yield b"first"
        begun.set()
        await asyncio.Event().wait()

    begun = asyncio.Event()
    upload = asyncio.ensure_future(store.write_blob(endless()))
    await begun.wait()
    with ExitStack() as stack:
        if is_frozen:
            stack.enter_context(member.frozen(0))
        upload.cancel()
        await asyncio.wait([upload])

    assert upload.cancelled()
    if is_frozen:
        await ask(lambda: store.write_blob(yielded([])))
    assert await stored_chunks(store) == 0


@pytest.mark.parametrize("sizes", [[], [7], [5] * 11, [512, 60, 452, 512, *[9000] * 40, 3, 509]])
async def test_the_size_of_an_archive_is_known_from_a_few_chunks(store, sizes):
    reference = await store.write_blob(yielded(map(bytes, sizes)))

    assert await store.estimate_blob_bytes(reference) == sum(sizes)


async def test_long_transfers_log_their_progress(member, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("dengine_sm._base.reporting.progress._INTERVAL_S", 0)
    caplog.set_level(logging.INFO, "dengine_sm.log")

    async with member.node(tmp_path) as node:
        await node.propose(encode_command(Put(b"key", os.urandom(1 << 20))))
        await node.take_snapshot()
    async with member.node(tmp_path, "new"):
        pass

    assert "uploaded 1 of " in caplog.text
    assert "downloaded 1 MiB of a snapshot" in caplog.text


@pytest.mark.slow
async def test_a_full_etcd_is_named_also_after_a_doubtful_attempt(tmp_path, monkeypatch):
    turns = cycle([True, False])
    with members(tmp_path, 1, f"--quota-backend-bytes={2 << 20}") as etcd:
        async with etcd.opened() as store:
            lose(monkeypatch, lambda one: is_for_chunk(one) and next(turns), arrives=False)

            with pytest.raises(StoreFullError):
                await store.write_blob(yielded(cycle([bytes(512 << 10)])))

            assert await stored_chunks(store) == 0


@pytest.mark.slow
async def test_transfers_go_on_after_an_election(etcd):
    def freeze_leader(stack):
        stack.enter_context(etcd.frozen(until(lambda: [*{etcd.leader()} - {None}])[0]))

    async def interrupted(stack):
        yield b"before"
        freeze_leader(stack)
        for chunk in MANY_CHUNKS:
            yield chunk

    async with etcd.opened() as store:
        with ExitStack() as stack:
            reference = await ask(lambda: store.write_blob(interrupted(stack)))

        with ExitStack() as stack:
            chunks = store.read_blob(reference)
            first = await anext(chunks)
            freeze_leader(stack)

            assert [first] + [one async for one in chunks] == [b"before", *MANY_CHUNKS]
