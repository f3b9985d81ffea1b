"""`connect` and `connect_async` with a custom machine, in two processes and on a URL."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing

from scripts import raises
from strict_shop import Shop, Sum
from urls import url_of

from dengine_sm import (
    AsyncCustomConnection,
    ConfigError,
    CustomConnection,
    CustomRejected,
    DEngineError,
    QueryError,
    Rejected,
    UnsupportedError,
    connect,
    connect_async,
)

HOST = """
import sys, dengine_sm, strict_shop
with dengine_sm.connect(strict_shop.Sum, "data/") as total:
    print(total.execute(b"5").decode(), flush=True)
    sys.stdin.read()
"""


def require_rejection(error):
    assert type(error) is CustomRejected and isinstance(error, Rejected), error
    assert (error.value, error.message) == (b"expected a number", "expected a number")


async def awaited(where):
    async with connect_async(Sum, where) as total:
        assert isinstance(total, AsyncCustomConnection)
        before = int(await total.query(b"total"))
        answers = await asyncio.gather(*(total.execute(b"1") for _ in range(20)))
        assert sorted(map(int, answers)) == [*range(before + 1, before + 21)]
        calls = total.execute(b"x"), total.query(b"x")
        rejection, error = await asyncio.gather(*calls, return_exceptions=True)
        require_rejection(rejection)
        assert isinstance(error, QueryError), error
        assert (await total.status())["running"] and "dengine_sm_up 1" in await total.metrics()


pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
with subprocess.Popen([sys.executable, "-c", HOST], **pipes) as host:
    assert host.stdout.readline() == b"5\n"
    with connect(Sum, "data/") as total:
        assert isinstance(total, CustomConnection)
        assert (total.execute(b"7"), total.execute(b"0")) == (b"12", None)
        assert int(total.query(b"pid")) == host.pid
        require_rejection(raises(CustomRejected, total.execute, b"x"))
        assert "KeyError" in str(raises(QueryError, total.query, b"x"))
        raises(TypeError, total.execute, "7")
        raises(ValueError, total.execute, b"")
        raises(UnsupportedError, total.once, "key")
        host.kill()
        assert total.execute(b"1") == b"13" and int(total.query(b"pid")) == os.getpid()
raises(DEngineError, lambda: connect(Sum, "data/", readonly=True).open())
asyncio.run(awaited("data/"))

with url_of("postgres") as url:
    asyncio.run(awaited(url))
    for options in ({}, {"readonly": True}):
        with closing(connect(Shop, url, **options)) as other:
            raises(ConfigError, other.query, Shop.items)
