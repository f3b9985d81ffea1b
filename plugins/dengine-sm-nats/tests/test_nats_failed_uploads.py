"""Failed uploads make room again, and leave no gap in another blob."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from dengine_sm_nats._store import NatsStore
from dengine_sm_nats.options import NatsLogOptions
from nats_machinery import jetstream

from dengine_sm.log import _upload_window
from dengine_sm.log.store import StoreFullError

CHUNK = bytes(10_000)


@pytest.fixture
async def stores(server):
    stores = [NatsStore(NatsLogOptions(**server.options())) for _ in range(2)]
    for store in stores:
        await store.open("")
    yield stores
    for store in stores:
        await store.close()


async def chunks(count):
    for _ in range(count):
        yield CHUNK


class Upload:
    """An upload that a test advances chunk by chunk."""

    def __init__(self, store):
        self._steps = asyncio.Queue()
        self.task = asyncio.create_task(store.write_blob(self._chunks()))

    async def _chunks(self):
        while step := await self._steps.get():
            if isinstance(step, Exception):
                raise step
            yield step
            self._steps.task_done()

    async def add(self):
        self._steps.put_nowait(CHUNK)
        await self._steps.join()

    async def finish(self):
        self._steps.put_nowait(None)
        return await self.task

    async def fail(self):
        self._steps.put_nowait(OSError("unreadable"))
        with pytest.raises(OSError, match="unreadable"):
            await self.task


async def read(store, blob):
    async with aclosing(store.read_blob(blob)) as found:
        return [chunk async for chunk in found]


async def count_chunks(server):
    async with jetstream(server) as js:
        return (await js.stream_info(f"{server.stream}-snapshots")).state.bytes // len(CHUNK)


async def test_an_upload_that_did_not_fit_leaves_room_for_a_smaller_one(server, stores):
    one, other = stores
    async with jetstream(server) as js:
        config = (await js.stream_info(f"{server.stream}-snapshots")).config
        await js.update_stream(config.evolve(max_bytes=6 * len(CHUNK)))
    before = await other.write_blob(chunks(2))

    with pytest.raises(StoreFullError):
        await one.write_blob(chunks(4))
    after = await other.write_blob(chunks(2))

    assert await read(one, before) == await read(one, after) == [CHUNK] * 2


async def test_a_window_of_chunks_is_one_message_within_max_payload(stores, monkeypatch):
    async def thirds():
        for part in parts:
            yield part

    monkeypatch.setattr(_upload_window, "_SLOWDOWN", 1e9)
    store = stores[0]
    size_bytes = store.max_record_bytes // 3
    parts = [bytes([number]) * size_bytes for number in range(10)]

    messages = await read(store, await store.write_blob(thirds()))

    assert b"".join(messages) == b"".join(parts)
    assert [len(message) // size_bytes for message in messages] == [1, 2, 3, 3, 1]


async def test_a_cancelled_upload_is_deleted_before_the_next(server, stores):
    one, other = stores
    upload = Upload(one)
    await upload.add()
    upload.task.cancel()
    await asyncio.wait([upload.task])
    await other.write_blob(chunks(2))
    assert await count_chunks(server) == 3

    await one.write_blob(chunks(2))

    assert await count_chunks(server) == 4


async def test_chunks_inside_another_upload_stay(stores):
    good, bad = map(Upload, stores)
    await good.add()
    await bad.add()

    await bad.fail()
    await good.add()
    blob = await good.finish()
    await stores[1].write_blob(chunks(1))

    assert await read(stores[0], blob) == [CHUNK] * 2


async def test_two_failed_uploads_do_not_keep_each_other(server, stores):
    uploads = [*map(Upload, stores)]
    for upload in uploads * 2:
        await upload.add()

    for upload in uploads:
        await upload.fail()
    await stores[0].write_blob(chunks(1))

    assert await count_chunks(server) == 1
