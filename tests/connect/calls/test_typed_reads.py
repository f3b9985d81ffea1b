"""What the queries and watches of a `Machine` return, wherever they run."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from connect.variants import connecting as connecting
from support.applications import program
from support.polling import until
from support.urls import url as url

from dengine_sm import (
    ApplyResult,
    ClientError,
    DEngineError,
    DeployPending,
    Machine,
    Outcome,
    command,
    connect,
    query,
)
from dengine_sm._base.codec import encode
from dengine_sm._connect.application import connection as connection_module
from dengine_sm._connect.application.router import MachineRouter
from dengine_sm.application.failures import SchemaError, _MigrationPending

ERRORS = []
"""What the next runs of the query raise."""

CELL = """
    from dataclasses import dataclass
    from dengine_sm import Machine, query

    @dataclass
    class Point:
        x: int

    class Plane(Machine):
        @query
        def moved(self, point: Point) -> Point:
            assert type(point) is Point
            return Point(point.x + 1)
"""


class Tally(Machine):
    total: int = 0

    @command
    def add(self, amount: int) -> None:
        self.total += amount

    @query
    def tens(self) -> int:
        tens = self.total // 10
        if ERRORS:
            raise ERRORS.pop(0)
        return tens


@pytest.fixture
def finished():
    """Return a function that awaits a call of an async connection, always in the same loop."""

    async def awaited(call):
        return await call

    with asyncio.Runner() as runner:
        yield lambda call: runner.run(awaited(call)) if inspect.isawaitable(call) else call


@pytest.fixture(autouse=True)
def no_earlier_errors():
    ERRORS.clear()


@pytest.fixture
def service(tmp_path):
    with connect(Tally, tmp_path) as service, service.serve():
        yield service


@pytest.fixture
def new_reader(service, connecting, finished, tmp_path):
    def new_reader(**options):
        reader = connecting(Tally, tmp_path, **options)
        stack.callback(lambda: finished(reader.close()))
        return reader

    with ExitStack() as stack:
        yield new_reader


@pytest.fixture(params=[True, False], ids=["local", "forwarded"])
def reader(request, new_reader):
    return new_reader(local_queries=request.param)


@pytest.fixture
def short_pauses(monkeypatch):
    monkeypatch.setattr(connection_module, "_DEPLOY_PAUSE_S", 1e-6)


@pytest.mark.usefixtures("short_pauses")
def test_a_query_waits_for_a_migration_but_for_no_other_deploy(reader, finished):
    ERRORS.extend([_MigrationPending("first"), _MigrationPending("second")])
    assert finished(reader.query(Tally.tens)) == 0

    ERRORS.append(DeployPending("other nodes"))
    with pytest.raises(DeployPending, match="other nodes"):
        finished(reader.query(Tally.tens))


def test_the_wait_for_a_migration_ends_before_the_timeout(new_reader, finished, monkeypatch):
    times_s = iter([0, 1, 30 - 0.0015, 30 - 0.0005, 31])
    monkeypatch.setattr(connection_module, "_DEPLOY_PAUSE_S", 0.001)
    monkeypatch.setattr(connection_module, "unfrozen_s", times_s.__next__)
    ERRORS.extend(_MigrationPending(f"run {number}") for number in range(1, 6))

    with pytest.raises(DeployPending, match="run 3"):
        finished(new_reader(timeout_s=30).query(Tally.tens))


@pytest.mark.usefixtures("short_pauses")
def test_a_readonly_connection_waits_for_no_migration_and_sends_no_command(new_reader, finished):
    reader = new_reader(readonly=True)
    finished(reader.open())
    ERRORS.append(_MigrationPending("not yet"))

    with pytest.raises(DeployPending, match="not yet"):
        finished(reader.query(Tally.tens))
    with pytest.raises(ClientError, match="readonly=True cannot execute"):
        finished(reader.execute(Tally.add, 10))
    with pytest.raises(ClientError, match="readonly=True cannot execute"):
        finished(reader.execute_many(Tally.add, []))

    assert finished(reader.query(Tally.tens)) == 0


def test_a_query_sees_the_command_before_it(reader, finished):
    for tens in 1, 2:
        finished(reader.execute(Tally.add, 10))

        assert finished(reader.query(Tally.tens)) == tens


def test_a_local_query_of_a_redefined_class_takes_and_returns_the_callers_classes(tmp_path):
    earlier = program(CELL)
    later = program(CELL)

    with connect(earlier.Plane, tmp_path, local_queries=True) as service, service.serve():
        for cell in earlier, later:
            assert service.query(cell.Plane.moved, cell.Point(1)) == cell.Point(2)


def test_a_readonly_connection_needs_no_service(service, new_reader, finished):
    service.execute(Tally.add, 10)
    service.close()
    reader = new_reader(readonly=True)

    finished(reader.open())

    assert finished(reader.query(Tally.tens)) == 1


def test_opening_a_readonly_connection_fails_without_data(connecting, finished, tmp_path):
    reader = connecting(Tally, tmp_path / "missing", readonly=True)

    with pytest.raises(DEngineError, match="missing"):
        finished(reader.open())
    finished(reader.close())


def test_a_stale_query_on_a_shared_log_sees_the_commands_of_its_own_connection(url):
    with connect(Tally, url) as service, service.serve():
        worker = connect(Tally, url, local_queries=True, max_staleness_s=600)
        with worker, worker.serve():
            for tens in range(3):
                assert worker.query(Tally.tens) == tens
                worker.execute(Tally.add, 10)


def next_of(watch):
    async def in_the_loop():  # the first `anext` ties a generator to the thread's current loop
        return await anext(watch)

    return in_the_loop() if inspect.isasyncgen(watch) else next(watch)


def end(watch, finished):
    finished(watch.aclose() if inspect.isasyncgen(watch) else watch.close())


def test_a_watch_yields_each_new_result_until_its_connection_is_closed(service, reader, finished):
    watch = reader.watch(Tally.tens)
    assert finished(next_of(watch)) == 0

    for tens in 1, 2:
        service.execute(Tally.add, 10)
        assert finished(next_of(watch)) == tens

    finished(reader.close())
    with pytest.raises(ClientError, match="closed"):
        finished(next_of(watch))


def test_a_watch_yields_nothing_while_its_query_awaits_a_migration(service, reader, finished):
    def migrate():
        until(lambda: not ERRORS, interval_s=0.001)
        service.execute(Tally.add, 10)

    watch = reader.watch(Tally.tens)
    assert finished(next_of(watch)) == 0
    ERRORS.append(_MigrationPending("not yet"))
    service.execute(Tally.add, 1)

    with ThreadPoolExecutor() as threads:
        threads.submit(migrate)
        assert finished(next_of(watch)) == 1
    end(watch, finished)


def test_a_forwarded_watch_pauses_in_an_outage_and_then_begins_again(
    new_reader, finished, monkeypatch
):
    async def watch_on_node(*_):
        for total in totals.pop(0):
            yield ApplyResult(0, Outcome.APPLIED, encode([Tally.version, total]))
        raise ClientError("no server", code="UNAVAILABLE")

    async def pause_watch(_):
        pauses.append(len(totals))

    totals = [[1, 1], [], [1, 2]]
    pauses = []
    monkeypatch.setattr(MachineRouter, "watch", watch_on_node)
    monkeypatch.setattr(MachineRouter, "pause_watch", pause_watch)
    watch = new_reader(local_queries=False).watch(Tally.tens)

    assert [finished(next_of(watch)) for _ in range(2)] == [1, 2]
    assert pauses == [2, 1]
    end(watch, finished)


def test_opening_a_connection_shows_that_its_newer_code_cannot_read_the_state(
    service, connecting, finished, tmp_path
):
    class Edited(Machine, data_name="Tally"):
        total: bytes = b""

    service.execute(Tally.add, 1)
    reader = connecting(Edited, tmp_path)
    try:
        with pytest.raises(SchemaError, match="total"):
            finished(reader.open())
    finally:
        finished(reader.close())


@pytest.fixture
def watch(service):
    return connection_module._Watch(service, Tally.tens, (), {})


def is_new(watch, service):
    return watch.is_new(service._local().run(watch.rerun))


def test_a_watch_skips_an_equal_result_and_one_that_awaits_a_migration(watch, service):
    assert is_new(watch, service)
    assert not is_new(watch, service)

    service.execute(Tally.add, 1)
    assert not is_new(watch, service)

    service.execute(Tally.add, 10)
    ERRORS.append(_MigrationPending("not yet"))
    assert not is_new(watch, service)

    service.execute(Tally.add, 1)
    assert is_new(watch, service)


def test_a_watch_outlasts_only_an_outage_and_only_after_its_first_result(watch, service):
    outage = ClientError("no server", code="UNAVAILABLE")
    with pytest.raises(ClientError, match="no server"), watch.outlasting_outage():
        raise outage

    assert is_new(watch, service)
    with watch.outlasting_outage():
        raise outage
    with pytest.raises(ClientError, match="a bug"), watch.outlasting_outage():
        raise ClientError("a bug", code="INTERNAL")
