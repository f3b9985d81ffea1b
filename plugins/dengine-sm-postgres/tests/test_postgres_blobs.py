"""Transfers of blobs that are interrupted."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from dengine_sm_postgres import _blobs
from dengine_sm_postgres._primary import Primary
from postgres_machinery import opened

from dengine_sm import CommitLogError
from dengine_sm.log import _upload_window
from dengine_sm.log.store import StoreFullError, StoreUnavailableError

CHUNKS = [b"one", b"two", b"three", b"four", b"five"]


@pytest.fixture(autouse=True)
def small_deletions(monkeypatch):
    monkeypatch.setattr(_blobs, "_DELETED_ROWS", 2)


@pytest.fixture
async def store(database):
    async with opened(**database.options()) as store:
        yield store


async def chunks(before_last=None):
    for chunk in CHUNKS:
        if before_last and chunk == CHUNKS[-1]:
            await before_last()
        yield chunk


async def read(store, blob):
    return [chunk async for chunk in store.read_blob(blob)]


def count_rows(database):
    return int(database.primary.sql(f"SELECT count(*) FROM {database.schema}.blobs"))


@pytest.fixture
def wide_window(monkeypatch):
    monkeypatch.setattr(_upload_window, "_FIRST_BYTES", 1)
    monkeypatch.setattr(_upload_window, "_SLOWDOWN", 1e9)


@pytest.mark.usefixtures("wide_window")
async def test_one_statement_stores_a_window_of_chunks(store, monkeypatch):
    fetch = Primary.fetch
    windows = []

    async def note(primary, sql, *arguments):
        windows.append([argument for argument in arguments if argument in CHUNKS])
        return await fetch(primary, sql, *arguments)

    monkeypatch.setattr(Primary, "fetch", note)

    assert await read(store, await store.write_blob(chunks())) == CHUNKS
    assert [len(window) for window in windows if window] == [1, 2, 2]


@pytest.mark.usefixtures("wide_window")
async def test_transfers_go_on_if_every_other_answer_is_lost(store, monkeypatch):
    fetch = Primary.fetch
    is_lost = itertools.cycle([True, False])

    async def lose(primary, *statement):
        rows = await fetch(primary, *statement)
        if next(is_lost):
            raise StoreUnavailableError("the connection broke")
        return rows

    monkeypatch.setattr(Primary, "fetch", lose)

    assert await read(store, await store.write_blob(chunks())) == CHUNKS


async def test_a_failed_upload_deletes_only_its_own_chunks(database, store):
    kept = [await store.write_blob(chunks())]

    async def fail():
        kept.append(await store.write_blob(chunks()))
        raise OSError("unreadable")

    with pytest.raises(OSError, match="unreadable"):
        await store.write_blob(chunks(fail))

    assert [await read(store, blob) for blob in kept] == [CHUNKS, CHUNKS]
    assert count_rows(database) == 2 * len(CHUNKS)


async def test_a_failed_deletion_is_repeated_before_the_next_upload(database, store, monkeypatch):
    errors = [StoreUnavailableError("silent"), StoreFullError("full"), StoreUnavailableError("")]

    async def refuse(*_):
        raise errors.pop(0)

    async def fail():
        patch.setattr(Primary, "fetch", refuse)

    with monkeypatch.context() as patch, pytest.raises(StoreFullError):
        await store.write_blob(chunks(fail))
    assert count_rows(database) > 0

    await store.write_blob(chunks())

    assert count_rows(database) == len(CHUNKS)


async def test_closing_ends_the_repetition_of_a_chunk(store, monkeypatch):
    refused = asyncio.Event()

    async def refuse(*_):
        refused.set()
        raise StoreUnavailableError("silent")

    async def fail():
        monkeypatch.setattr(Primary, "fetch", refuse)

    upload = asyncio.create_task(store.write_blob(chunks(fail)))
    await refused.wait()
    await store.close()

    with pytest.raises(CommitLogError, match="the log was closed"):
        await upload


async def test_a_trim_takes_as_many_transactions_as_it_needs(database, store):
    blobs = [await store.write_blob(chunks()) for _ in range(3)]

    await store.trim_blobs(blobs[-1])

    assert await read(store, blobs[-1]) == CHUNKS
    assert count_rows(database) == len(CHUNKS)


@pytest.mark.slow
async def test_an_upload_that_a_new_primary_lacks_leaves_its_id_to_another(database, store):
    s = database.schema
    others = []

    async def lose_the_upload():
        database.primary.sql(f"DELETE FROM {s}.blobs", f"ALTER SEQUENCE {s}.blob_ids RESTART")
        database.primary.stop()
        database.primary.start()
        others.append(await store.write_blob(chunks()))

    with pytest.raises(StoreUnavailableError, match="has only 0 of 5 chunks"):
        await store.write_blob(chunks(lose_the_upload))

    assert others == [[1, len(CHUNKS)]]
    assert await read(store, others[0]) == CHUNKS
