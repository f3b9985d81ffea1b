"""`ready` in the status of a connection, and of the command line."""

import asyncio
import threading
from contextlib import closing, suppress

import pytest
from support.applications import Inventory
from support.cli import cli_json
from support.logs import LOGS, LogServer
from support.polling import until
from support.sums import Hundreds, Sum
from support.urls import url as url
from support.variants import spread, usually

from dengine_sm import ClientError, connect, connect_async


class Alike(Hundreds):
    same_commands_as = ("sum/1",)


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "is_url"), spread([Sum, Inventory], [False, True]))
def test_the_command_line_calls_only_a_service_ready(machine, is_url, url, tmp_path):
    def ready(**env):
        return cli_json("status", "--target", where, env=env)[0]["ready"]

    with connect(machine, where := url if is_url else tmp_path / "data").serve():
        assert ready() is True
        if is_url:
            assert ready(DENGINE_SM_CACHE_DIR=str(tmp_path / "elsewhere")) is False

    assert ready() is False


@pytest.mark.slow
def test_an_old_client_is_ready_at_once_after_the_service_was_upgraded(tmp_path):
    with closing(connect(Sum, tmp_path)) as client:
        with connect(Sum, tmp_path).serve():
            client.execute(b"add 1")
        with connect(Alike, tmp_path).serve():
            assert client.query(b"code") == b"sum/2"

            assert client.status()["ready"]


@pytest.mark.slow
@pytest.mark.parametrize(("newer", "is_ready"), [(Alike, True), (Hundreds, False)])
async def test_an_old_worker_is_ready_while_its_commands_are_taken(newer, is_ready, tmp_path):
    old, new = connect_async(Sum, tmp_path), connect_async(newer, tmp_path)
    async with old.serve(), new.serve():
        assert await old.query(b"code") == b"sum/2"

        first, second = await old.status(), await old.status()

        assert first["ready"] is second["ready"] is is_ready
        assert is_ready or "needs the upgrade" in first["problem"]
        assert (await new.status())["ready"]


@pytest.mark.slow
@pytest.mark.exhaustive
async def test_the_status_is_ready_during_a_slow_command_that_keeps_len_waiting(url):
    begun, may_end = threading.Event(), threading.Event()

    class Slow(Sum):
        def len(self):
            return self.total

        def apply(self, command):
            if command == b"wait":
                begun.set()
                may_end.wait(60)

    async with connect_async(Slow, url).serve() as service:
        call = asyncio.create_task(service.execute(b"wait"))
        await asyncio.to_thread(begun.wait)
        status = await service.status()
        may_end.set()
        await call

    assert (status["ready"], status["problem"]) == (True, None)


@pytest.mark.slow
@pytest.mark.parametrize("log", usually(LOGS, "etcd"))
@pytest.mark.parametrize("machine", usually([Sum, Inventory], Inventory))
def test_no_worker_is_ready_in_an_outage_of_the_log(machine, log, tmp_path, monkeypatch):
    def verdicts():
        with suppress(ClientError):  # until the node has noticed the outage
            return [one.status()["ready"] for one in (first, second)]

    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    with (
        LogServer(log, tmp_path) as server,
        connect(machine, server.url).serve() as first,
        connect(machine, server.url).serve() as second,
    ):
        until(lambda: verdicts() == [True, True])
        with server.down():
            assert until(verdicts) == [False, False]
        until(lambda: verdicts() == [True, True])
