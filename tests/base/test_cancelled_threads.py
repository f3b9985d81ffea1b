"""A cancelled call that waits for its thread leaves no error for asyncio to log."""

import asyncio
import gc
import threading
from itertools import repeat

import pytest

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.snapshots import write_blocks

pytestmark = pytest.mark.free_threaded


def failing_call(_path, wait):
    def fail():
        wait()
        raise OSError("the disk has failed")

    return in_thread(fail)


def endless_snapshot(path, wait):
    def blocks():
        wait()
        yield from repeat(b"block")

    return write_blocks(path, blocks())


@pytest.mark.parametrize("begin", [failing_call, endless_snapshot])
async def test_an_error_after_a_cancellation_is_not_logged(tmp_path, begin):
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))
    has_begun = threading.Event()
    may_go_on = threading.Event()

    def wait():
        has_begun.set()
        may_go_on.wait()

    calling = asyncio.create_task(begin(tmp_path / "rows", wait))
    await asyncio.to_thread(has_begun.wait)
    calling.cancel()
    await asyncio.sleep(0)
    may_go_on.set()
    await asyncio.wait([calling])

    assert calling.cancelled()
    del calling
    gc.collect()  # asyncio reports an error that nobody has retrieved when its task is freed
    assert reports == []
