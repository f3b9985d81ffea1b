"""`open` behaves alike on blocking and awaited connections, for both kinds of machine."""

import asyncio
import signal
import threading

import pytest
from connect.variants import BytesCounter, finished
from connect.variants import connecting as connecting
from connect.variants import machine as machine
from connect.variants import new_worker as new_worker

from dengine_sm import DEngineError, connect
from dengine_sm._connect.calls.router import Router
from dengine_sm._connect.opener import Opener


def test_open_finds_the_service_also_after_a_close(new_worker):
    new_worker().serve()
    client = new_worker()

    for _ in range(2):
        finished(client.connection.open())

        assert client.dispatcher.worker.other_primary
        client.close()


def test_open_is_refused_in_the_thread_of_a_machine_that_is_starting(new_worker, tmp_path):
    client = new_worker(tmp_path / "data", timeout_s=1)

    class Opening(BytesCounter):
        def __init__(self):
            finished(client.connection.open())

    with pytest.raises(DEngineError, match="open: Opening cannot call its own node"):
        connect(Opening, tmp_path / "data").serve()

    assert not client.connection._opener.stays_open()


@pytest.fixture
def lenient_handler():
    """A handler of SIGTERM that lets the program go on, as that of a web server does."""
    earlier = signal.signal(signal.SIGTERM, lambda *_: None)
    yield
    signal.signal(signal.SIGTERM, earlier)


def test_sigterm_ends_an_open_that_waits_for_other_hosts(lenient_handler, new_worker, monkeypatch):
    async def wait_ready(router):
        # One signal could arrive just before the main thread blocks, and then not wake it.
        for _ in range(1000):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
            await asyncio.sleep(0.01)

    monkeypatch.setattr(Opener, "_awaits_other_hosts", lambda _: True)
    monkeypatch.setattr(Router, "wait_ready", wait_ready)

    with pytest.raises(SystemExit, match="143"):
        finished(new_worker().connection.open())
