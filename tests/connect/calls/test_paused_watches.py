"""A watch pauses while the node or its log is out of reach."""

import asyncio
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from functools import partial

import pytest
from connect.election_clock import worker_state
from connect.served_machines import Declared, Shop, opened  # noqa: F401 - a fixture
from support.logs import LOGS, LogServer
from support.polling import until_async
from support.ports import free_port
from support.urls import url as url
from support.variants import usually

from dengine_sm import ClientError, CommitLogError, DEngineError, NodeConfig, connect, connect_async
from dengine_sm._connect.application.primary_link import PrimaryLink
from dengine_sm._connect.calls import router
from dengine_sm._connect.custom.dispatcher import CustomDispatcher
from dengine_sm._connect.custom_connection import _Watch
from dengine_sm._connect.primary.node_runner import NodeRunner
from dengine_sm.config import LogSection, NodeSection, ServerSection

# ruff: noqa: F811 - the fixture


@pytest.fixture
def paused(monkeypatch):
    """The watches that have met an error since their first answer."""

    @contextmanager
    def noted(watch, asking=_Watch.asking):
        with asking(watch):
            try:
                yield
            except DEngineError:
                if watch._has_answer:
                    paused.add(watch)
                raise

    paused = set()
    monkeypatch.setattr(_Watch, "asking", noted)
    return paused


async def next_change(connection, query):
    """Return the wait for the second answer. The first may miss a short timeout."""

    async def begin():
        watch = connection.watch(query)
        step = getattr(watch, "__anext__", None) or partial(asyncio.to_thread, next, watch)
        with suppress(ClientError):
            assert int(await step()) == 0
            return [asyncio.ensure_future(step())]

    return (await until_async(begin))[0]


def served_at(address, tmp_path, **sections):
    node = NodeSection(data_dir=tmp_path / "data")
    return NodeConfig(node, server=ServerSection(listen=address), **sections)


@pytest.mark.slow
async def test_a_watch_outlasts_a_stopped_service_until_it_is_closed(opened, tmp_path, paused):
    service = opened(Declared, served_at(address := f"127.0.0.1:{free_port()}", tmp_path))
    ways = [(address, connect), (tmp_path / "data", connect_async), (address, connect_async)]
    clients = [opened(Declared, *way, timeout_s=0.2) for way in ways]
    with service.serve():
        *changes, closed = [await next_change(one, b"total") for one in clients]
    await until_async(lambda: len(paused) == len(clients))

    await clients[-1].close()
    with pytest.raises(ClientError, match="the connection was closed"):
        await closed
    with service.serve():
        service.execute(b"add 1")
        assert await asyncio.gather(*changes) == [b"1", b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("log", usually(LOGS, "etcd", "nats"))
@pytest.mark.parametrize(
    ("machine", "add", "read"),
    [
        pytest.param(Declared, b"add 1", b"total", marks=pytest.mark.exhaustive),
        (Shop, Shop.add, Shop.read),
    ],
)
async def test_a_watch_outlasts_an_outage_of_the_log(
    opened, tmp_path, paused, log, machine, add, read
):
    async with AsyncExitStack() as stack:
        server, address = stack.enter_context(LogServer(log, tmp_path)), f"127.0.0.1:{free_port()}"
        config = served_at(address, tmp_path, log=LogSection(url=server.url))
        service = stack.enter_context(opened(machine, config, timeout_s=100).serve())
        other_host = stack.enter_context(opened(machine, server.url, timeout_s=1).serve())
        clients = [opened(machine, one, connect_async, timeout_s=1) for one in (address, config)]
        changes = [await next_change(one, read) for one in (other_host, *clients)]

        with server.down():
            await until_async(
                lambda: all(worker_state(one).node.outage for one in (service, other_host))
            )
            await until_async(lambda: machine is Shop or len(paused) == len(changes))
        service.execute(add)

        assert [*map(int, await asyncio.gather(*changes))] == [1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("way", [connect, connect_async])
async def test_a_watch_of_a_machine_outlasts_a_slow_and_then_failing_failover(
    opened, url, monkeypatch, way
):
    def refresh(*args, refresh=PrimaryLink.refresh):
        try:
            refresh(*args)
        except ClientError as exc:
            timeouts.append(exc)
            raise

    def is_outage(error, is_outage=router.Router.is_outage):
        if isinstance(error, CommitLogError):
            monkeypatch.setattr(NodeRunner, "_start_node", start)
        return is_outage(error)

    async def fail(*_):
        await until_async(lambda: timeouts)
        raise CommitLogError("cannot open the log")

    timeouts, start, standby = [], NodeRunner._start_node, opened(Shop, url, way, timeout_s=0.3)
    with connect(Shop, url).serve():  # on the same computer
        with suppress(ClientError):
            standby._opener.begin_serving(standby)()
        change = await next_change(standby, Shop.read)
        monkeypatch.setattr(PrimaryLink, "refresh", refresh)
        monkeypatch.setattr(router.Router, "is_outage", staticmethod(is_outage))
        monkeypatch.setattr(NodeRunner, "_start_node", fail)
    with closing(standby._opener):  # or a failure leaves a thread waiting
        await until_async(lambda: change.done() or worker_state(standby).node)
        assert not change.done()

        opened(Shop, url).execute(Shop.add)
        assert await change == 1


@pytest.mark.parametrize(
    "final",
    [
        ClientError("replaced", code="UNAVAILABLE", is_lasting=True),
        ClientError("a bug", code="INTERNAL"),
        CommitLogError("wrong password", is_lasting=True),
    ],
)
def test_a_watch_pauses_after_each_passing_error_and_ends_at_another(opened, monkeypatch, final):
    passing = ClientError("no server", code="UNAVAILABLE")
    outcomes, pauses = [passing, b"0", passing, CommitLogError("cannot open"), final], []

    def query(*_):
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(CustomDispatcher, "query", query)
    monkeypatch.setattr(
        asyncio, "sleep", lambda s, sleep=asyncio.sleep: pauses.append(s) or sleep(0)
    )
    connection = opened(Declared, f"127.0.0.1:{free_port()}")

    with pytest.raises(ClientError, match="no server"):  # the address may be wrong
        next(connection.watch(b"total"))
    with pytest.raises(DEngineError) as caught:
        [*connection.watch(b"total")]

    assert caught.value is final
    assert pauses.count(router._WATCH_PAUSE_S) == 2
