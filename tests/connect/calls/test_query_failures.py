"""Nothing that a query raises stops a node."""

from __future__ import annotations

import asyncio
import signal
import sys

import pytest
from support.applications import application_of, node_of
from support.site import site

from dengine_sm import CommandFailed, DEngineError, connect, connect_async

SITE = site(
    more="""
import asyncio, signal
from dengine_sm import CorruptionError

class Unprintable(BaseException):
    def __str__(self):
        raise SystemExit

class UnprintableError(Unprintable, Exception):
    pass

def throw(error):
    raise error
"""
)
OWN = [
    "SystemExit(2)",
    "GeneratorExit",
    "asyncio.CancelledError",
    "StopIteration",
    "UnprintableError",
    "CorruptionError('not of this state')",
]
IN_A_THREAD = [*OWN, "KeyboardInterrupt", "Unprintable", "BaseExceptionGroup('', [SystemExit()])"]


def expected(error):
    return CommandFailed if error in [*OWN, "KeyboardInterrupt"] else DEngineError


@pytest.mark.parametrize("options", [{}, {"local_queries": False}, {"readonly": True}])
async def test_a_connection_fails_only_the_query(tmp_path, options):
    async with connect_async(SITE, tmp_path).serve() as primary:
        await primary.execute(SITE.do, "pass")
        async with connect_async(SITE, tmp_path, **options) as caller:
            if "readonly" not in options:
                await caller.serve()
            for error in IN_A_THREAD:
                with pytest.raises(expected(error)):
                    await caller.query(SITE.show, f"throw({error})")
                with pytest.raises(expected(error)):
                    await anext(caller.watch(SITE.show, f"throw({error})"))
            await primary.execute(SITE.do, "self.queue.append(User(''))")
            assert await caller.query(SITE.show, "len(self.queue)") == "1"


async def test_a_node_fails_only_the_query(tmp_path):
    async with node_of(SITE, tmp_path) as node:
        application = application_of(node)
        for error in IN_A_THREAD:
            with pytest.raises(expected(error)):
                await asyncio.create_task(node.query(SITE.show, f"throw({error})"))
            with pytest.raises(expected(error)):
                await anext(node.watch(SITE.show, f"throw({error})"))
        await node.execute(SITE.do, "pass")
        assert application_of(node) is application


def test_only_a_signal_interrupts_the_calling_thread(tmp_path):
    before = signal.signal(signal.SIGUSR1, lambda _, frame: sys.exit(3))
    try:
        with connect(SITE, tmp_path).serve() as primary:
            primary.execute(SITE.do, "pass")
            for error in OWN:
                with pytest.raises(CommandFailed):
                    primary.query(SITE.show, f"throw({error})")
            with pytest.raises(SystemExit):
                primary.query(SITE.show, "signal.raise_signal(signal.SIGUSR1)")
            with pytest.raises(KeyboardInterrupt):
                primary.query(SITE.show, "throw(KeyboardInterrupt)")
            primary.execute(SITE.do, "pass")
    finally:
        signal.signal(signal.SIGUSR1, before)
