"""The window of an upload grows with the distance, but not on a slow link."""

import asyncio

import pytest

from dengine_sm.log._upload_window import UploadWindow

pytestmark = pytest.mark.usefixtures("virtual_time")

CHUNK = bytes(128 << 10)


async def batch_sizes(duration_s_of, count, **limits):
    """Upload `count` chunks, and return how many each request had."""

    async def chunks():
        for _ in range(count):
            yield CHUNK

    window = UploadWindow()
    sizes = []
    async for batch in window.batches(chunks(), **limits):
        with window.sending(len(batch) * len(CHUNK)):
            await asyncio.sleep(duration_s_of(len(batch)))
        sizes.append(len(batch))
    return sizes


async def test_the_window_grows_to_eight_chunks_while_the_distance_takes_the_time():
    sizes = await batch_sizes(lambda size: 0.1 + 0.001 * size, 47)

    assert sizes == [1, 2, 3, 4, 5, 6, 7, 8, 8, 3]


async def test_the_window_stays_small_on_a_slow_link():
    sizes = await batch_sizes(lambda size: 0.01 + 0.5 * size, 40)

    assert (max(sizes), sum(sizes)) == (3, 40)


async def test_a_batch_stays_within_the_size_of_a_request():
    sizes = await batch_sizes(lambda size: 0.1, 10, max_bytes=2 * len(CHUNK))

    assert sizes == [1, 2, 2, 2, 2, 1]
