"""A channel whose server has a name, and a slow name server."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
import warnings

import pytest
from cluster.namespaces import ISOLATED, why_unavailable
from support.polling import until_async
from support.slow_lookups import SlowName

from dengine_sm._base.system import lookups
from dengine_sm._rpc import Channel, NotSentError, Server


async def echo(request, call):
    return request


def channel_to(server, slow):
    return Channel(server.address.replace("127.0.0.1", slow.name))


async def give_up(channel):
    with pytest.raises(NotSentError, match="no answer"):
        await channel.call("/s/echo", b"", timeout=0.02)


async def test_attempts_share_a_lookup_whose_late_answer_serves_the_next_one(monkeypatch):
    slow = SlowName(monkeypatch)
    now_s = time.monotonic()
    monkeypatch.setattr(lookups, "time", type("Clock", (), {"monotonic": lambda: now_s}))

    async with Server({"/s/echo": echo}) as server, channel_to(server, slow) as channel:
        while not slow.lookups:
            await give_up(channel)
        await give_up(channel)
        now_s += 5
        slow.may_answer.set()
        await lookups.addresses_of(slow.name)

        now_s += 9
        assert await channel.call("/s/echo", b"hello") == b"hello"
        assert slow.lookups == 1

    now_s += 2
    slow.addresses = ["127.0.0.2"]
    assert await lookups.addresses_of(slow.name) == ["127.0.0.2"]


async def test_a_pause_during_a_lookup_does_not_keep_its_answer_for_long(monkeypatch):
    slow = SlowName(monkeypatch)
    now_s = time.monotonic()
    monkeypatch.setattr(lookups, "time", type("Clock", (), {"monotonic": lambda: now_s}))

    waiting = asyncio.create_task(lookups.addresses_of(slow.name))
    await until_async(lambda: slow.lookups)
    now_s += 3600
    slow.may_answer.set()
    await waiting

    now_s += 31
    slow.addresses = ["127.0.0.2"]
    assert await lookups.addresses_of(slow.name) == ["127.0.0.2"]


async def test_a_failed_lookup_is_named_and_not_kept(monkeypatch):
    slow = SlowName(monkeypatch, addresses=[])
    slow.may_answer.set()

    async with Server({"/s/echo": echo}) as server, channel_to(server, slow) as channel:
        with pytest.raises(NotSentError, match="Temporary failure in name resolution"):
            await channel.call("/s/echo", b"")

        slow.addresses = ["127.0.0.1"]
        assert await channel.call("/s/echo", b"hello") == b"hello"


async def test_each_address_of_a_name_is_tried(monkeypatch):
    slow = SlowName(monkeypatch, addresses=["127.0.0.2", "127.0.0.1"])
    slow.may_answer.set()

    async with Server({"/s/echo": echo}) as server, channel_to(server, slow) as channel:
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.2", int(server.address.rpartition(":")[2])))

            assert await channel.call("/s/echo", b"hello") == b"hello"


async def test_a_forked_child_does_not_wait_for_a_lookup_of_its_parent(monkeypatch):
    slow = SlowName(monkeypatch)
    waiting = asyncio.create_task(lookups.addresses_of(slow.name))
    await asyncio.sleep(0)

    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        try:
            quick = SlowName(monkeypatch)
            quick.name = slow.name
            quick.may_answer.set()
            asyncio.run(asyncio.wait_for(lookups.addresses_of(slow.name), 20))
            os._exit(0)
        finally:
            os._exit(1)

    assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0
    slow.may_answer.set()
    await waiting


@pytest.mark.slow
def test_no_client_logs_the_failure_of_a_lookup_that_it_has_given_up(request):
    """The test needs a real name server, because uvloop does not call `socket.getaddrinfo`."""
    pytest.importorskip("uvloop")
    if reason := why_unavailable():
        pytest.skip(reason)

    program = request.config.rootpath / "tests/cluster/failing_lookups.py"
    done = subprocess.run(
        [*ISOLATED, sys.executable, program], capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stdout + done.stderr
