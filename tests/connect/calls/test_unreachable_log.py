"""Every call on a URL names servers that are out of reach as the cause of its error."""

import asyncio
import socket
import sys
import threading
from contextlib import suppress
from functools import partial, wraps

import pytest
from support.polling import until
from support.urls import Counter, on, url  # noqa: F401 - fixtures

from dengine_sm import ClientError, DEngineError, connect_async
from dengine_sm.log._local_metadata import readable
from dengine_sm.log.store import StoreUnavailableError

# ruff: noqa: F811 - the fixtures

pytestmark = pytest.mark.slow
CAUSE = "the connection was refused"


@pytest.fixture
def unplug(on, monkeypatch):
    """Calling it makes every call of the store fail, and returns what ends this."""
    with on("elsewhere").serve() as first:
        first.execute(Counter.add)

    store, is_out = sys.modules["lite_log"].Store, threading.Event()

    def failing(method):
        @wraps(method)
        async def call(*arguments):
            if is_out.is_set():
                raise StoreUnavailableError(CAUSE, is_in_doubt=False)
            return await method(*arguments)

        return call

    for name in ("open", "append", "read", "tail", "announce", "members"):
        monkeypatch.setattr(store, name, failing(getattr(store, name)))
    yield lambda: is_out.set() or is_out.clear
    is_out.clear()


def has_begun_to_serve(connection):
    with suppress(ClientError):  # its timeout is short
        connection.serve()
        return True


def error_of(call, *arguments):
    with pytest.raises(DEngineError) as caught:
        call(*arguments)
    return str(caught.value)


@pytest.mark.parametrize("has_started", [False, True])
def test_the_primary_worker_and_the_others_name_the_cause(on, unplug, tmp_path, has_started):
    workers = [on("a", timeout_s=0.3), on("a", timeout_s=0.3)]
    for one in workers * has_started:
        until(partial(has_begun_to_serve, one))
    plug_in = unplug()
    error_of(workers[0].execute, Counter.add)
    until(lambda: any(CAUSE in one.read_text() for one in tmp_path.glob("a/*/*/outage.tmp")))

    for one in workers:
        assert error_of(one.execute, Counter.add).count(CAUSE) == 1
        assert error_of(one.query, Counter.read).count(CAUSE) == 1
    if not has_started:
        assert CAUSE in error_of(workers[0].status)

    plug_in()
    until(lambda: not [*tmp_path.glob("a/*/*/outage.tmp")])


def test_readers_scripts_and_awaited_calls_name_the_cause(on, url, unplug):
    awaited, plug_in = connect_async(Counter, url, timeout_s=1), unplug()

    assert CAUSE in error_of(on("a", readonly=True, timeout_s=1).query, Counter.read)
    assert CAUSE in error_of(on("b", timeout_s=1).execute, Counter.add)
    assert CAUSE in error_of(asyncio.run, awaited.query(Counter.read))
    plug_in()
    asyncio.run(awaited.close())


def test_the_status_shows_nodes_by_their_hosts(on):
    on("a").serve()
    (script := on("b")).execute(Counter.add)

    names = [one["node"] for one in script.status()["shared_log"]["nodes"]]

    host = socket.gethostname()
    assert sorted(name[:-6] for name in names) == [f"{host}/", f"{host}/script-"]
    assert readable(f"web-1/cache-{'0' * 20}-3fa9c1") == "web-1/3fa9c1"  # a node of 0.4.0
