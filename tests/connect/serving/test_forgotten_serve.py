"""A client's call ends where no service has ever run, and says elsewhere what it waits for."""

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from connect.variants import Counter, finished
from connect.variants import connecting as connecting
from connect.variants import machine as machine
from connect.variants import new_worker as new_worker
from support.applications import program
from support.cli import cli
from support.polling import until
from support.urls import url as url
from support.variants import spread

from dengine_sm import ClientError, DEngineError, DeployPending, NodeConfig, connect, connect_async
from dengine_sm._connect.calls import command_queue
from dengine_sm._connect.election import service_wait
from dengine_sm._connect.primary.node_runner import NodeRunner
from dengine_sm.config import LogSection, NodeSection, ServerSection
from dengine_sm.node._state.data_directory import DataDirectory

PLACES = "missing", "empty", "clutter", "url", "configured url"


@pytest.fixture(autouse=True)
def no_patience(monkeypatch):
    monkeypatch.setattr(service_wait, "QUIET_S", 0)
    monkeypatch.setattr(service_wait, "_NO_DATA_S", 0)


@pytest.fixture
def where(request, tmp_path):
    data = tmp_path / "data"
    if request.param == "url":
        return request.getfixturevalue("url")
    if request.param == "configured url":
        log = LogSection(url=request.getfixturevalue("url"))
        return NodeConfig(NodeSection(data_dir=data), log=log, server=ServerSection(enabled=False))

    if request.param != "missing":
        data.mkdir()
    if request.param == "clutter":
        (data / "lost+found").mkdir()
        (data / ".gitkeep").touch()
    return data


def first_of(watch):
    async def first():
        return await anext(watch)

    return asyncio.run(first()) if inspect.isasyncgen(watch) else next(watch)


@pytest.mark.parametrize(
    ("where", "connecting"), spread(PLACES, [connect, connect_async]), indirect=["where"]
)
def test_each_call_names_serve_where_there_is_no_data(new_worker, where, tmp_path):
    client = new_worker(where, timeout_s=600)
    connection = client.connection
    batch = (Counter.add, [(1,)]) if client.is_typed else ([b"1"],)

    for call in (
        client.add,
        client.total,
        lambda: finished(connection.open()),
        lambda: finished(connection.execute_many(*batch)),
        lambda: first_of(connection.watch(Counter.read if client.is_typed else b"")),
    ):
        with pytest.raises(DEngineError, match=r"serve\(\)"):
            call()

    assert DataDirectory(tmp_path / "data").is_empty()
    assert client.serve().add() == 1


def test_a_call_fails_only_after_two_seconds(tmp_path, monkeypatch):
    monkeypatch.undo()
    wait = service_wait.ServiceWait(connect(Counter, tmp_path)._opener.settings.directory)

    assert wait.error_after(1.9, "no service") is None
    assert wait.error_after(2.0, "no service").is_lasting


@pytest.mark.parametrize("where", ["missing", "url", "configured url"], indirect=True)
def test_a_client_waits_for_a_first_service_that_has_no_data_yet(where, monkeypatch, caplog):
    is_loading, may_go_on = threading.Event(), threading.Event()
    builder = NodeRunner.builder

    def slow_builder(runner):
        if runner._directory.is_served:
            is_loading.set()
            may_go_on.wait()
        return builder(runner)

    monkeypatch.setattr(NodeRunner, "builder", slow_builder)
    with (
        connect(Counter, where) as service,
        connect(Counter, where) as client,
        ThreadPoolExecutor() as threads,
    ):
        try:
            threads.submit(service.serve)
            until(is_loading.is_set)
            adding = threads.submit(client.execute, Counter.add, 1)
            worker = client._opener.dispatcher().worker
            until(worker.has_looked.is_set)
            until(lambda: adding.done() or "a call waits" in caplog.text)
            assert worker.error_after(600, "") is None
            monkeypatch.setattr(service_wait, "_NO_DATA_S", 600)
        finally:
            may_go_on.set()

        assert adding.result() == 1


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_client_of_stopped_data_logs_once_what_it_waits_for(tmp_path, caplog, is_restored):
    data = tmp_path / "data"
    with connect(Counter, data).serve() as service:
        service.execute(Counter.add, 1)
    if is_restored:
        cli("backup", tmp_path / "copy", "--target", data, "--machine", "connect.variants:Counter")
        cli("restore", tmp_path / "copy", "--target", data := tmp_path / "restored")

    with (
        connect(Counter, data, timeout_s=0.2) as client,
        pytest.raises(ClientError, match="no result within") as raised,
    ):
        client.execute(Counter.add, 1)

    assert not raised.value.is_lasting
    assert caplog.text.count("a call waits: no service runs on") == 1


FIRST_VERSION = """
class Shop(Machine):
    @command
    def sell(self) -> None: ...
"""
NEXT_VERSION = f"""{FIRST_VERSION}
class Shop(Shop, version=2):
    @command
    def refund(self) -> None: ...
"""


def test_a_client_with_the_next_version_logs_once_what_it_waits_for(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(command_queue, "QUIET_S", 0)
    deployed, edited = program(FIRST_VERSION).Shop, program(NEXT_VERSION).Shop

    with (
        connect(deployed, tmp_path).serve(),
        connect(edited, tmp_path, timeout_s=2) as client,
        pytest.raises(DeployPending),
    ):
        client.execute(edited.refund)

    assert caplog.text.count("until its code is deployed, which only serve() does") == 1
