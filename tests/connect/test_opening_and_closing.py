"""When a connection opens and closes, and what it keeps open for `serve()`, an exit or a fork."""

import functools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
from connect.election_clock import worker_state
from connect.served_machines import STEPS, Plain
from support.applications import program
from support.counter import OnDisk
from support.polling import until
from support.sums import Sum
from support.urls import Counter
from support.urls import url as url

from dengine_sm import ConfigError, DEngineError, QueryError, connect, sandbox
from dengine_sm._connect import exit_hook, opener
from dengine_sm._connect.calls import dispatcher as dispatcher_module
from dengine_sm._connect.calls import router
from dengine_sm.node._internal import core_of

CELL = """
    from support.sums import Sum

    class Cell(Sum):
        snapshot_format = "sum/1"
"""


class Process:
    """Stands for `os` and `atexit`, so that a test can exit and fork without a new process."""

    def __init__(self):
        self.pid = os.getpid()
        self.at_exit = []
        self.dropped_descriptors = 0
        self.never_finalized = []
        self._hooks = {}

    def getpid(self):
        return self.pid

    def register(self, function):
        self.at_exit.append(function)

    def unregister(self, function):
        self.at_exit = [other for other in self.at_exit if other != function]

    def register_at_fork(self, **hooks):
        self._hooks = hooks

    def drop_inherited(self):
        self.dropped_descriptors += 1

    def fork(self, *, runs_hooks=True):
        """Go on as the child. The threads of the parent's connections go on too."""
        if runs_hooks:
            self._hooks["before"]()
        self.pid += 1
        if runs_hooks:
            self._hooks["after_in_child"]()


@pytest.fixture(autouse=True)
def process(monkeypatch):
    process = Process()
    monkeypatch.setattr(exit_hook, "atexit", process)
    monkeypatch.setattr(opener, "os", process)
    monkeypatch.setattr(opener, "drop_inherited", process.drop_inherited)
    monkeypatch.setattr(opener, "never_finalize", process.never_finalized.append)
    monkeypatch.setattr(opener, "_openers", functools.cache(opener._openers.__wrapped__))
    monkeypatch.setattr(opener, "_INHERITED", set())
    return process


@pytest.fixture
def new(tmp_path, process):
    """Return a function that connects; it closes also what a fork has left to the parent."""
    with ExitStack() as stack:

        def new(machine=Sum, where=tmp_path / "data", **options):
            connection = connect(machine, where, **options)
            stack.callback(connection.close)
            return connection

        yield new
    for inherited in process.never_finalized:
        inherited.close()


def serving(connection):
    connection.serve()
    return connection


def is_open(connection):
    return connection._opener.stays_open()


# Closing


def test_an_exit_closes_only_a_connection_that_is_open(new, process):
    connection = new()
    assert not is_open(connection)
    assert process.at_exit == []

    connection.serve()
    assert is_open(connection)
    node = worker_state(connection).node

    (close,) = process.at_exit
    close()

    assert not node.status().running
    assert not is_open(connection)
    assert process.at_exit == []


def test_only_a_reader_that_follows_a_shared_log_has_to_be_closed(new, process, url):
    of_directory = new(Counter, readonly=True)
    of_log = new(Counter, url, readonly=True)

    of_directory._opener.reader()
    of_log._opener.reader()

    assert not is_open(of_directory)
    assert is_open(of_log)
    assert process.at_exit == [of_log._opener.close]


@pytest.mark.parametrize("steps_down_first", [False, True])
def test_a_task_that_runs_at_a_stop_sends_its_command_to_the_same_node(
    new, monkeypatch, steps_down_first
):
    connection = new(Plain)
    is_running = threading.Event()
    counts = []

    def add_during_the_stop():
        is_running.set()
        until(lambda: core.runner._is_finishing)
        assert worker_state(connection).node is node
        counts.append(connection.execute(Plain.add))

    monkeypatch.setitem(STEPS, "add", add_during_the_stop)
    connection.serve()
    node = worker_state(connection).node
    core = core_of(node)
    connection.execute(Plain.begin, "add")
    assert is_running.wait(120)

    if steps_down_first:
        connection._opener.dispatcher().call_soon(worker_state(connection).leave.set)
        until(core.stopped.is_set)
    connection.close()

    assert counts == [1]
    assert not is_open(connection)


# Serving


def test_only_the_last_call_of_serve_that_ends_stops_the_node_and_its_tasks(new, monkeypatch):
    connection = new(Plain)
    has_run = threading.Event()
    monkeypatch.setitem(STEPS, "note", has_run.set)

    with connection.serve():
        node = worker_state(connection).node
        assert node.status().running
        with connection.serve():
            pass

        connection.execute(Plain.begin, "note")
        assert has_run.wait(120)
        assert worker_state(connection).node is node

    assert not is_open(connection)


@pytest.mark.parametrize("has_own_block", [False, True])
def test_serve_outlasts_the_block_of_a_connection_only_with_a_block_of_its_own(new, has_own_block):
    connection = new()

    with ExitStack() as stack:
        with connection:
            serving = connection.serve()
            if has_own_block:
                stack.enter_context(serving)

        assert is_open(connection) is has_own_block


def test_only_the_outermost_block_closes_the_connection(new):
    connection = new()

    with connection:
        connection.serve()
        with connection:
            pass
        assert is_open(connection)

    assert not is_open(connection)


def test_a_command_that_waits_for_a_service_is_run_by_the_serve_of_its_own_connection(
    new, monkeypatch
):
    # The close of the client's dispatcher would spare the command too, but only for a while.
    monkeypatch.setattr(router, "FINISH_S", 0)
    monkeypatch.setattr(dispatcher_module, "FINISH_S", 0)
    monkeypatch.setattr(dispatcher_module, "_REACH_S", 120)
    connection = new(timeout_s=120)
    of_client = connection._opener.dispatcher()

    with ThreadPoolExecutor() as threads:
        adding = threads.submit(connection.execute, b"add 1")
        until(lambda: of_client.router.has_calls, interval_s=0.001)
        connection.serve()

        assert adding.result() == b"1"

    assert not of_client.is_alive()


def test_a_close_that_waits_for_tasks_spares_a_serve_that_begins_meanwhile(new, monkeypatch):
    connection = new()
    closing = connection._opener.dispatcher()
    monkeypatch.setattr(closing, "finish_tasks", connection.serve)  # as another thread would

    connection.close()

    assert not closing.is_alive()
    assert is_open(connection)
    assert worker_state(connection).node.status().running


def test_a_serve_that_cannot_open_is_not_in_effect(new, monkeypatch):
    def fail(machine):
        raise MemoryError

    connection = new()
    with monkeypatch.context() as patch:
        patch.setattr(type(connection._opener._machine), "describe", fail)
        with pytest.raises(MemoryError):
            connection.serve()

    assert not connection._opener.is_serving


@pytest.mark.parametrize(("start_timeout_s", "is_handled"), [(None, False), (600, True)])
async def test_sigterm_is_handled_only_in_a_start_that_may_wait_for_other_hosts(
    new, monkeypatch, start_timeout_s, is_handled
):
    monkeypatch.setattr(opener, "start_timeout_of", lambda section: start_timeout_s)
    handler = signal.getsignal(signal.SIGTERM)

    with new()._opener.interruptible():
        assert (signal.getsignal(signal.SIGTERM) is not handler) is is_handled

    with new(where="127.0.0.1:1")._opener.interruptible():
        assert signal.getsignal(signal.SIGTERM) is handler


def test_a_start_that_may_wait_for_other_hosts_is_awaited(new, monkeypatch):
    monkeypatch.setattr(opener, "start_timeout_of", lambda section: 600)

    with pytest.raises(DEngineError, match="create=False"):
        new(create=False).serve()


# Sandboxes


def test_a_sandbox_closes_the_connections_to_its_directory_when_it_begins_and_ends(new, tmp_path):
    connection = new(Plain)
    elsewhere = new(where=tmp_path / "other")
    elsewhere.serve()
    connection.serve()
    connection.execute(Plain.add)

    with sandbox(connection) as clock:
        connection.execute(Plain.add_later, 60)
        assert connection.query(Plain.read) == 0
        clock.advance(timedelta(seconds=60))
        assert connection.query(Plain.read) == 1

    assert not is_open(connection)
    assert is_open(elsewhere)
    with pytest.raises(RuntimeError, match="the sandbox has ended"):
        clock.advance(timedelta(seconds=1))


def add_after_next_close(connection, monkeypatch):
    """Reopen a closed connection, as the last step of another connection's task would."""

    def close_and_add():
        monkeypatch.setattr(connection._opener, "close", close)
        close()
        connection.serve()
        connection.execute(Plain.add)

    close = connection._opener.close
    monkeypatch.setattr(connection._opener, "close", close_and_add)


def test_a_command_while_a_sandbox_begins_stays_outside_it(new, monkeypatch):
    connection = new(Plain)
    add_after_next_close(connection, monkeypatch)

    with sandbox(connection):
        assert connection.query(Plain.read) == 0

    assert serving(connection).query(Plain.read) == 1


def test_a_command_while_a_sandbox_ends_stays_inside_it(new, monkeypatch):
    connection = new(Plain)

    with sandbox(connection):
        add_after_next_close(connection, monkeypatch)

    assert not is_open(connection)
    assert serving(connection).query(Plain.read) == 0


def test_a_child_cannot_use_the_sandbox_of_its_parent(new, process):
    connection = new(Plain)

    with sandbox(connection):
        process.fork()

        with pytest.raises(ConfigError, match="a forked process cannot use a sandbox"):
            connection.open()


# Calls from the machine itself


def test_a_close_that_interrupts_a_local_query_does_not_wait_for_that_query(new):
    class Interrupted(Sum):
        def query(self, query):
            if self.total:  # not in the loader's trial
                connection.close()  # as a signal handler would
            return b"%d" % self.total

    connection = serving(new(Interrupted, local_queries=True))
    connection.execute(b"add 7")
    dispatcher = connection._opener.dispatcher()

    assert connection.query(b"") == b"7"

    until(lambda: not dispatcher.is_alive())


def test_a_machine_may_open_and_close_only_what_does_not_wait_for_it(new):
    calls = []

    class Calling(Sum):
        def query(self, query):
            if calls:
                calls.pop()()
            return b""

    own = new(Calling)
    unopened = new(Calling)
    standby = new(Calling)
    own.serve()
    standby.serve()

    for call in (own.open, unopened.close, standby.close):
        calls.append(call)
        own.query(b"")

    for call in (own.close, lambda: unopened.query(b"")):
        calls.append(call)
        with pytest.raises(QueryError, match="cannot call its own node"):
            own.query(b"")


# The cells of a notebook


def cell():
    machine = program(CELL).Cell
    machine.__module__ = "notebook"
    return machine


def test_a_cell_that_runs_again_closes_only_its_earlier_runs(new, tmp_path):
    earlier = new(cell())
    elsewhere = new(cell(), tmp_path / "other")
    machine = cell()
    same_run = new(machine)
    connection = new(machine)
    for other in (earlier, elsewhere):
        other.serve()

    same_run.serve()
    assert not is_open(earlier)

    connection.serve()
    earlier._opener.dispatcher()
    assert all(map(is_open, [elsewhere, same_run, connection]))


def test_a_client_in_a_later_cell_leaves_the_service_open(new):
    service = new(cell())
    service.serve()

    new(cell())._opener.dispatcher()

    assert is_open(service)


# Forks


@pytest.mark.parametrize(("machine", "may_run_node"), [(Sum, True), (OnDisk, False)])
def test_a_child_forgets_its_parents_node_and_runs_none_on_inherited_storage(
    new, process, machine, may_run_node
):
    connection = new(machine)
    connection.serve()
    parents = connection._opener.dispatcher()

    process.fork()

    assert not is_open(connection)
    assert not connection._opener.is_serving
    assert process.never_finalized == [parents]
    assert worker_state(connection).own.may_run_node is may_run_node
    assert bool(opener._INHERITED) is not may_run_node
    connection.close()
    assert parents.worker.node.status().running


@pytest.mark.parametrize(
    "use",
    [
        lambda connection: connection._opener.dispatcher(),
        lambda connection: connection._opener.enter(),
        lambda connection: connection._opener.begin_serving("another call"),
        lambda connection: connection._opener.end_serving("a call"),
        lambda connection: connection.close(),
        lambda connection: connect(Sum, "127.0.0.1:1"),
    ],
    ids=["call", "with", "serve", "end of serve", "close", "another connection"],
)
def test_the_first_use_notices_a_fork_that_has_run_no_hooks(new, process, use):
    connection = new()
    parents = connection._opener.dispatcher()
    process.fork(runs_hooks=False)
    assert not is_open(connection)

    use(connection)

    assert process.never_finalized == [parents]
    assert process.dropped_descriptors == 1
    assert parents.is_alive()


def test_a_child_leaves_its_parents_connection_to_a_shared_log_alone(new, process, url):
    connection = new(Counter, url, readonly=True)
    parents = connection._opener.reader()

    process.fork(runs_hooks=False)

    assert connection._opener.reader() is not parents
    assert process.never_finalized == [parents]
    assert not opener._INHERITED


@pytest.mark.parametrize("runs_hooks", [False, True])
def test_a_reader_lets_go_of_its_storage_before_a_fork_or_else_the_child_runs_no_node(
    new, process, tmp_path, runs_hooks
):
    serving(new(Counter, backend="sqlite")).execute(Counter.add)
    reading = new(Counter, readonly=True)
    beside = new(Counter)
    elsewhere = new(where=tmp_path / "other")
    assert reading.query(Counter.read) == 1
    parents = reading._opener.reader()

    process.fork(runs_hooks=runs_hooks)

    assert worker_state(beside).own.may_run_node is runs_hooks
    assert worker_state(elsewhere).own.may_run_node
    assert (parents in process.never_finalized) is not runs_hooks


def test_a_child_does_not_share_the_storage_that_its_parents_reader_had_open(
    new, process, tmp_path
):
    with new(Counter, backend="sqlite").serve() as writing:
        writing.execute(Counter.add)
        reading = new(Counter, readonly=True)
        assert reading.query(Counter.read) == 1

    process.fork(runs_hooks=False)
    reading.close()

    assert {tmp_path / "data"} == opener._INHERITED


def test_local_queries_let_go_of_the_storage_before_a_fork_and_at_a_close(new, process):
    serving(new(Counter, backend="sqlite")).execute(Counter.add)
    standby = new(Counter)
    standby.serve()
    reading = new(Counter, readonly=True)
    for connection in (standby, reading):
        assert connection.query(Counter.read) == 1
    local = standby._opener.dispatcher().local
    reader = reading._opener.reader()
    assert local.has_plugin_open
    assert reader.has_plugin_open

    reading.close()
    process.fork()

    assert not local.has_plugin_open
    assert not reader.has_plugin_open


def test_a_child_keeps_a_connection_that_its_parent_closes_from_being_finalized(
    new, process, tmp_path
):
    class Forking(Sum):
        def save(self, path):
            if self.total and not process.never_finalized:
                process.fork()
            super().save(path)

    with new(where=tmp_path / "closed before").serve():
        pass
    connection = serving(new(Forking))
    connection.execute(b"add 1")
    parents = connection._opener.dispatcher()

    connection.close()

    assert process.never_finalized == [parents]
    process.never_finalized.clear()  # it is closed already


def test_a_child_forgets_both_dispatchers_of_a_serve_that_is_beginning(new, process):
    connection = new()
    of_client = connection._opener.dispatcher()
    connection._opener.begin_serving("a call")
    of_service = connection._opener.dispatcher()

    process.fork()

    assert process.never_finalized == [of_service, of_client]


def test_a_child_forgets_its_parents_connection_to_servers(new, process):
    connection = new(where="127.0.0.1:1")
    parents = connection._opener.dispatcher()

    process.fork()

    assert process.never_finalized == [parents]
    assert connection._opener.dispatcher() is not parents


@pytest.mark.parametrize(
    ("has_gevent", "is_primary", "warns"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_a_child_warns_only_if_its_parent_runs_the_node_under_gevent(
    new, process, monkeypatch, caplog, has_gevent, is_primary, warns
):
    monkeypatch.setattr(opener, "is_patched", lambda: has_gevent)
    connection = new()
    connection._opener.dispatcher()
    if is_primary:
        connection.serve()

    process.fork()
    connection._opener.dispatcher()

    assert ("forked under gevent" in caplog.text) is warns
