"""`serve()` outlasts its timeout while another worker starts or stops the node."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from connect.election_clock import worker_state
from connect.served_machines import Declared, DeclaredHundreds, Shop
from support.logs import PLACES, location
from support.polling import until
from support.programs import Programs
from support.variants import spread

from dengine_sm import ClientError, DEngineError, connect, connect_async
from dengine_sm._connect.calls.router import Router
from dengine_sm.files import DirectoryLock

HANGS = """
import threading
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
    snapshot_format = "sum/1"

    def apply(self, command): pass

    def query(self, query): return b""

    def save(self, path):
        path.write_text("0")

    def load(self, path):
        if path.read_text() == "1":
            print('"loading"', flush=True)
            threading.Event().wait()
"""


class Workers(ExitStack):
    """Impatient workers of one computer."""

    def __init__(self, where):
        super().__init__()
        self.where, self.timeouts = where, []
        self.is_held, self.may_go_on = threading.Event(), threading.Event()
        self._threads = self.enter_context(ThreadPoolExecutor())

    def hold(self):
        self.is_held.set()
        self.may_go_on.wait()

    def fill(self, machine, command):
        with connect(machine, self.where).serve() as first:
            first.execute(command)

    def serve(self, machine, connect=connect):
        async def awaited():
            await worker.serve()

        self.callback((worker := connect(machine, self.where, timeout_s=0.2))._opener.close)
        serve = (lambda: asyncio.run(awaited())) if connect is connect_async else worker.serve
        serving = self._threads.submit(serve)
        until(lambda: serving.done() or worker._opener._dispatcher)
        return worker, serving

    def outlast_timeouts(self, worker, serving):
        router = worker._opener.dispatcher().router
        until(lambda: serving.done() or self.timeouts.count(router) > 2)
        assert not serving.done(), serving.exception()


@pytest.fixture
def workers(request, tmp_path, monkeypatch):
    async def counted(router, *arguments, retry=Router.retry, **options):
        try:
            return await retry(router, *arguments, **options)
        finally:
            workers.timeouts.append(router)

    monkeypatch.setattr(Router, "retry", counted)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache-web"))
    with (
        location(getattr(request, "param", "directory"), tmp_path) as where,
        Workers(where) as workers,
    ):
        yield workers
        workers.may_go_on.set()


@pytest.mark.slow
@pytest.mark.parametrize("workers", PLACES, indirect=True)
@pytest.mark.parametrize(
    ("kind", "connects", "fails"),
    spread(["Machine", "custom"], [connect, connect_async], [False, True]),
)
def test_serve_waits_for_another_workers_start_and_shares_its_fate(workers, kind, connects, fails):
    def load(total):
        if total == 1:
            workers.hold()
            assert not fails, "the state is unreadable"
        return total

    class Converting(Shop, version=2):
        count: float = 0.0

        @staticmethod
        def convert_count(old: int) -> float:
            return float(load(old))

    class Loading(Declared):
        def load(self, path):
            self.total = load(int(path.read_text()))

        def apply(self, command):  # a node replays the log if it cannot load
            load(int(super().apply(command) or 0))

    workers.fill(*((Shop, Shop.add) if kind == "Machine" else (Declared, b"add 1")))
    machine = Converting if kind == "Machine" else Loading
    _, first = workers.serve(machine)
    until(workers.is_held.is_set)

    worker, second = workers.serve(machine, connects)
    workers.outlast_timeouts(worker, second)
    workers.may_go_on.set()

    for error in first.exception(), second.exception():
        if fails:
            assert isinstance(error, DEngineError)
            assert "the state is unreadable" in str(error)
        else:
            assert error is None


@pytest.mark.slow
@pytest.mark.parametrize("workers", PLACES, indirect=True)
def test_a_waiting_worker_takes_over_from_a_killed_one(workers, tmp_path):
    workers.fill(Declared, b"add 1")
    with Programs(tmp_path, workers.where) as programs:
        loader = programs.start("web", HANGS)
        assert loader("db.serve()") == "loading"
        worker, serving = workers.serve(Declared)
        workers.outlast_timeouts(worker, serving)

        loader.kill()

        serving.result()
        assert worker_state(worker).node is not None


@pytest.mark.slow
def test_serve_waits_while_the_earlier_release_saves(workers):
    class Saving(Declared):
        def save(self, path):
            if self.total == 1:
                workers.hold()
            super().save(path)

    workers.enter_context(connect(Saving, workers.where).serve()).execute(b"add 1")

    worker, serving = workers.serve(DeclaredHundreds)
    workers.outlast_timeouts(worker, serving)
    workers.may_go_on.set()

    serving.result()


def test_serve_does_not_wait_for_a_lock_that_no_worker_holds(workers):
    workers.fill(Shop, Shop.add)
    (workers.where / ".connect" / "holder-1-00").touch()  # as a killed worker leaves it

    with DirectoryLock(workers.where).held(), pytest.raises(ClientError, match="in use by another"):
        workers.serve(Shop)[1].result()
