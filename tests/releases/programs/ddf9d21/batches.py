"""`execute_many` and `BatchError`: both kinds of machine, blocking and async, and to a server."""

import asyncio
import pickle

from common import served
from plain_sum import Sum
from scripts import raises

from dengine_sm import (
    BatchError,
    CustomRejected,
    Machine,
    Rejected,
    UnsupportedError,
    command,
    connect,
    connect_async,
)


class Till(Machine, strict=True, needs_serve=True):
    total: int = 0

    @command
    def add(self, amount: int, times: int = 1) -> int:
        if amount < 0:
            raise Rejected("negative")
        self.total += amount * times
        return self.total


def ending_badly(*items):
    yield from items
    raise OSError("the input has failed")


async def slowly(*items):
    for one in items:
        await asyncio.sleep(0)
        yield one


async def awaited():
    async with connect_async(Sum, "async sum/").serve() as total:
        assert await total.execute_many(slowly(b"1", b"2")) == [b"1", b"3"]
    async with connect_async(Till, "async till/").serve() as till:
        assert await till.execute_many(Till.add, [(1,), (2,)]) == [1, 3]
        no, yes = await till.execute_many(Till.add, slowly((-1,), (1,)), return_exceptions=True)
        assert isinstance(no, Rejected) and yes == 4


with connect(Sum, "sum/").serve() as total, connect(Sum, "sum/") as client:
    assert total.execute_many([]) == []
    assert [*map(int, client.execute_many(b"1" for _ in range(3000)))] == [*range(1, 3001)]
    error = raises(BatchError, total.execute_many, [b"1", b"no", b"1"])
    assert error.outcomes[::2] == pickle.loads(pickle.dumps(error)).outcomes[::2]
    assert error.outcomes == [b"3001", error.__cause__, b"3002"]
    assert isinstance(error.__cause__, CustomRejected)
    error = raises(BatchError, total.execute_many, ending_badly(b"1"), return_exceptions=True)
    assert error.outcomes == [b"3003"] and isinstance(error.__cause__, OSError)
    raises(TypeError, total.execute_many, b"12")

with connect(Till, "till/").serve() as till:
    assert till.execute_many(Till.add, [(1,), (2, 3)]) == [1, 7]
    no, wrong, yes = till.execute_many(Till.add, [(-1,), ("one",), (1,)], return_exceptions=True)
    assert isinstance(no, Rejected) and isinstance(wrong, TypeError) and yes == 8
    raises(UnsupportedError, till.once("key").execute_many, Till.add, [(1,)])

asyncio.run(awaited())
with (
    served("--target", "./sum", "--machine", "plain_sum:Sum") as address,
    connect(Sum, address) as remote,
):
    assert remote.execute_many([b"1", b"2"]) == [b"3004", b"3006"]
