"""A server that is slow, or that fails statements, gets about one login a second."""

import asyncio
import time
from contextlib import suppress

import pytest
from dengine_sm_postgres import _primary
from postgres_machinery import opened
from support.polling import until_async
from support.variants import usually

from dengine_sm.log.store import StoreUnavailableError

pytestmark = pytest.mark.slow


def note_logins(monkeypatch, clocks):
    """Return a dict that gets the times of the logins, by port; a port may have its clock."""

    def note_and_connect(parameters):
        port = int(parameters["port"])
        times_s.setdefault(port, []).append(clocks.get(port, time.monotonic)())
        return connect(parameters)

    times_s, connect = {}, _primary.connect
    monkeypatch.setattr(_primary, "connect", note_and_connect)
    return times_s


async def test_stalled_statements_spare_the_primary_and_its_standby(pair, monkeypatch):
    monkeypatch.setattr(_primary, "_FIRST_LIMIT_S", 1000)
    async with opened(**pair.options()) as store:
        primary, sleep = store._primary, "SELECT pg_sleep(1000)"
        calls = [asyncio.create_task(primary.fetch(sleep))]
        await until_async(lambda: primary._stalled_s() > _primary._STALLED_S)
        # A login at the primary counts from its turn, since the thread may be paused after that.
        times_s = note_logins(monkeypatch, {pair.primary.port: lambda: primary._last_login_s})
        calls += [asyncio.create_task(primary.fetch(sleep)) for _ in range(3)]
        # These probes begin just after another login, as they can on a busy event loop.
        server = primary.name, primary._addresses[primary.name]
        await asyncio.gather(*(primary._ask_address(*server) for _ in range(3)))
        await until_async(lambda: len(times_s) == 2 and min(map(len, times_s.values())) > 1)
    await asyncio.gather(*calls, return_exceptions=True)

    for one in times_s.values():
        assert len(one) < 2 + one[-1] - one[0]
        assert one[-1] - one[0] > 0.5


@pytest.mark.parametrize("state", usually(["53200", "08P01", "57014"], "53200"))
async def test_failing_statements_space_out_the_logins(database, monkeypatch, state):
    async def has_logged_in_again():
        with suppress(StoreUnavailableError):
            await store._primary.fetch(f"DO $$BEGIN RAISE SQLSTATE '{state}'; END$$")
        return len(times_s.get(database.primary.port, ())) >= logins

    monkeypatch.setattr(_primary, "_STALLED_S", 1000)  # or a slow statement makes a probe log in
    logins = 2 if state == "53200" else 3  # a transient error is first taken for a failover
    async with opened(**database.options()) as store:
        times_s = note_logins(monkeypatch, {})
        await until_async(has_logged_in_again)

    first_s, *_, last_s = times_s[database.primary.port]
    assert last_s - first_s >= 1
