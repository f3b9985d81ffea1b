import asyncio
import random

import pytest

from dengine_sm._base.concurrency import retries
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm.client._servers import NodeCutOffError, new_backoff, pause_after
from dengine_sm.errors import ClientError


@pytest.fixture
def slept(monkeypatch):
    pauses = []

    async def note(seconds, wake):
        pauses.append(seconds)

    monkeypatch.setattr(retries, "sleep", note)
    return pauses


@pytest.mark.parametrize(
    ("longest_s", "expected"), [(5, [1, 2, 4, 5]), (None, [1] * 4), (0.2, [0.2] * 4)]
)
async def test_pauses_double_up_to_the_longest(slept, longest_s, expected):
    backoff = Backoff(1, longest_s)
    for _ in expected:
        await backoff.pause()

    assert slept == expected


@pytest.mark.parametrize(("kind", "longest_s"), [(ClientError, 8), (NodeCutOffError, 1)])
async def test_clients_spread_out_even_after_hours_of_failures(slept, monkeypatch, kind, longest_s):
    monkeypatch.setattr(retries, "random", random.Random(1))
    backoff = new_backoff()
    for _ in range(2000):
        await pause_after(kind("no server", code="UNAVAILABLE"), backoff)

    assert min(slept[10:]) < 0.1 * longest_s < 0.9 * longest_s < max(slept) <= longest_s


async def test_an_event_ends_a_pause():
    wake, backoff = asyncio.Event(), Backoff(3600, timeout_s=7200)
    asyncio.get_running_loop().call_soon(wake.set)
    await backoff.pause(wake=wake)

    assert backoff.failures == 1
    assert 3600 < backoff.left_s() <= 7200
