"""What a dispatcher does for a caller that waits, gives up, or closes the connection."""

import asyncio
import socket
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from connect.calls.scripted_dispatcher import TIMEOUT_S, PlainCall, applied
from connect.calls.scripted_dispatcher import dispatcher as dispatcher
from connect.calls.scripted_dispatcher import node as node
from support.polling import until

from dengine_sm import ClientError
from dengine_sm._base.concurrency.unawaited import TASK_CALLS, TaskCalls
from dengine_sm._connect.calls import command_queue, unreachable_log
from dengine_sm._connect.calls import dispatcher as dispatcher_module
from dengine_sm._connect.calls.command_socket import SocketPool
from dengine_sm._connect.calls.router import FINISH_S
from dengine_sm._connect.calls.series_caller import SeriesCaller


@pytest.fixture(params=["blocking", "async"])
def execute(request, dispatcher):
    if request.param == "blocking":
        return dispatcher.execute
    return lambda call: asyncio.run(dispatcher.execute_async(call))


def test_each_caller_raises_its_own_copy_of_an_error(execute, node):
    error = ClientError("broken", code="INTERNAL", outcome_known=False, is_lasting=True)
    error.__cause__ = OSError("the cause")
    node.outcomes[b"add"] = error

    with pytest.raises(ClientError, match=r"^broken$") as raised:
        execute(PlainCall(b"add"))

    copy = raised.value
    assert copy is not error
    assert (copy.code, copy.outcome_known, copy.is_lasting) == ("INTERNAL", False, True)
    assert copy.__cause__ is error.__cause__


def test_an_answered_call_no_longer_holds_back_the_outcome_of_its_task(execute):
    task = TaskCalls(print)
    call = PlainCall(b"add")
    call.is_spared = True

    token = TASK_CALLS.set(task)
    try:
        assert execute(call) == applied(b"add")
    finally:
        TASK_CALLS.reset(token)

    assert call.sending is task.sending
    assert not task.sending


@pytest.fixture
async def busy(dispatcher, node):
    """Keeps the node busy with a command, so that later ones stay in the queue."""

    async def release():
        node.may_answer.set()
        await slow
        await dispatcher.execute_async(PlainCall(b"later"))
        return node.received

    node.may_answer.clear()
    slow = asyncio.create_task(dispatcher.execute_async(PlainCall(b"slow")))
    await asyncio.to_thread(node.has_received.wait)
    return SimpleNamespace(release=release)


async def test_a_blocking_call_that_times_out_in_the_queue_is_never_sent(dispatcher, busy):
    late = PlainCall(b"late")
    late.began_s -= TIMEOUT_S + 1

    with pytest.raises(ClientError, match="no result within") as raised:
        dispatcher.execute(late)

    assert (raised.value.code, raised.value.outcome_known) == ("DEADLINE_EXCEEDED", True)
    assert await busy.release() == [b"slow", b"later"]


async def test_a_call_that_is_cancelled_in_the_queue_is_never_sent(dispatcher, busy):
    cancelled = asyncio.create_task(dispatcher.execute_async(PlainCall(b"cancelled")))
    await asyncio.sleep(0)

    cancelled.cancel()
    await asyncio.wait([cancelled])

    assert await busy.release() == [b"slow", b"later"]


@pytest.fixture
def worker(dispatcher):
    """The state of a worker that has found the primary worker."""
    own = SimpleNamespace(primary="its code", is_starting=False)
    dispatcher.worker = SimpleNamespace(
        own=own, has_looked=asyncio.Event(), is_start_interrupted=False
    )
    dispatcher.worker.has_looked.set()
    yield dispatcher.worker

    dispatcher.worker = None


@pytest.mark.parametrize(
    ("obstacle", "answer"),
    [
        ("none", b"directly"),
        ("no primary worker", b"queued"),
        ("other code", b"queued"),
        ("a batch to join", b"queued"),
        ("a batch, but further sockets", b"directly"),
    ],
)
def test_a_blocking_call_skips_the_queue_only_if_nothing_speaks_against_it(
    dispatcher, node, worker, monkeypatch, obstacle, answer
):
    monkeypatch.setattr(command_queue, "send_batch", lambda *_: [applied(b"directly")])
    monkeypatch.setattr(command_queue.CommandQueue, "is_idle", "batch" not in obstacle)
    dispatcher._command_socket = SocketPool("socket", TIMEOUT_S, 1)
    node.may_send_directly = lambda primary: obstacle != "other code"
    if obstacle == "no primary worker":
        worker.own.primary = None
    if obstacle == "a batch, but further sockets":
        node.direct_sockets = 2
    call = PlainCall(b"queued")
    call.has_key = True

    result = dispatcher.execute(call)
    monkeypatch.undo()  # a close waits until the queue is idle

    assert result.value == answer
    assert node.received == ([] if answer == b"directly" else [b"queued"])
    assert not dispatcher._command_socket.is_in_use


def test_the_error_of_a_call_says_why_the_log_is_out_of_reach(dispatcher, tmp_path, monkeypatch):
    monkeypatch.setattr(unreachable_log, "noted_cause", lambda _: "the log: no route")
    dispatcher._directory = SimpleNamespace(has_own_log=False, path=tmp_path)
    error = ClientError("no result", code="DEADLINE_EXCEEDED")

    assert str(dispatcher.for_caller(error)) == "no result; the log: no route"
    assert str(error) == "no result"

    dispatcher.note_failure(error)
    assert str(error) == "no result; the log: no route"


def run_command(dispatcher):
    dispatcher.execute(PlainCall(b"add"))


def run_async_command(dispatcher):
    asyncio.run(dispatcher.execute_async(PlainCall(b"add")))


def run_series(dispatcher):
    SeriesCaller(dispatcher, PlainCall, id).run([b"add"], False)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (run_command, KeyboardInterrupt),
        (run_async_command, asyncio.CancelledError),
        (run_series, KeyboardInterrupt),
    ],
)
@pytest.mark.parametrize("stage", ["looking", "starting", "running"])
def test_an_interruption_during_the_start_lets_a_close_abandon_that_start(
    dispatcher, worker, monkeypatch, call, error, stage
):
    def interrupt(*_):
        raise error

    monkeypatch.setattr(dispatcher.router.queue, "add", interrupt)
    monkeypatch.setattr(dispatcher.router.queue, "add_to", interrupt)
    worker.own.is_starting = stage == "starting"
    if stage == "looking":
        worker.has_looked.clear()

    with pytest.raises(error):
        call(dispatcher)

    assert worker.is_start_interrupted == (stage != "running")


# Closing


@pytest.fixture
def clock(monkeypatch):
    """The clock of a dispatcher that polls. Each poll takes a second, and runs what is `due`."""

    def sleep(_):
        clock.now_s += 1
        clock.due.get(clock.now_s, list)()

    clock = SimpleNamespace(now_s=0, due={}, sleep=sleep, monotonic=time.monotonic)
    monkeypatch.setattr(dispatcher_module, "time", clock)
    monkeypatch.setattr(dispatcher_module, "unfrozen_s", lambda: clock.now_s)
    return clock


def begin_series(dispatcher):
    dispatcher.running_series.add("a series")
    return dispatcher.running_series.clear


def borrow(pool):
    client = pool.take()
    return lambda: pool.put_back(client)


def begin_command(dispatcher):
    dispatcher._command_socket = SocketPool("socket", TIMEOUT_S, 1)
    return borrow(dispatcher._command_socket)


def begin_query(dispatcher):
    dispatcher.query_sockets = SocketPool("socket", TIMEOUT_S, 1)
    return borrow(dispatcher.query_sockets)


@pytest.mark.parametrize("begin", [begin_series, begin_command, begin_query])
@pytest.mark.parametrize("duration_s", [2, 100])
def test_a_close_waits_a_while_for_a_call_in_another_thread(dispatcher, clock, begin, duration_s):
    clock.due[duration_s] = begin(dispatcher)

    dispatcher.close()

    assert clock.now_s == min(duration_s, FINISH_S)
    assert not dispatcher.is_alive()


@pytest.mark.parametrize(
    ("running_node", "is_start_interrupted", "commands"),
    [("a node", False, [b"of a task"]), ("a node", True, [b"of a task"]), (None, True, [])],
)
def test_running_tasks_may_still_send_commands_unless_the_start_was_interrupted(
    dispatcher, node, worker, monkeypatch, running_node, is_start_interrupted, commands
):
    async def finish_tasks():
        await dispatcher.execute_async(PlainCall(b"of a task"))

    monkeypatch.setattr(dispatcher.router, "election", SimpleNamespace(finish_tasks=finish_tasks))
    worker.node = running_node
    worker.other_primary = None
    worker.is_start_interrupted = is_start_interrupted

    dispatcher.finish_tasks()

    assert node.received == commands


def test_a_close_disconnects_from_the_primary_worker(dispatcher, node):
    dispatcher._command_socket = SocketPool("socket", TIMEOUT_S, 1)
    dispatcher.query_sockets = SocketPool("socket", TIMEOUT_S, 1)
    clients = [node._socket, *dispatcher._command_socket._idle, *dispatcher.query_sockets._idle]
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in clients]
        for client, connection in zip(clients, connections, strict=True):
            client._socket = connection

        dispatcher.close()

        assert [connection.fileno() for connection in connections] == [-1, -1, -1]


@pytest.fixture
def successor():
    """Stands for the dispatcher of `serve()`, whose node is still starting."""
    worker = SimpleNamespace(node=None, own=SimpleNamespace(primary=None, failure=None))
    return SimpleNamespace(worker=worker, is_alive=lambda: True)


@pytest.mark.parametrize(
    ("event", "waited_s"),
    [
        ("nothing", TIMEOUT_S + 1),
        ("the call ends", 2),
        ("the start fails", 2),
        ("the successor is closed", 2),
        ("the node runs", 6),
        ("another worker serves", 6),
    ],
)
def test_serve_waits_for_a_call_while_its_node_may_still_answer_it(
    dispatcher, successor, clock, event, waited_s
):
    until(lambda: not dispatcher.router.has_calls, interval_s=0.001)
    end_call = begin_series(dispatcher)
    clock.due[2] = {
        "nothing": list,
        "the call ends": end_call,
        "the start fails": lambda: setattr(successor.worker.own, "failure", OSError()),
        "the successor is closed": lambda: setattr(successor, "is_alive", bool),
        "the node runs": lambda: setattr(successor.worker, "node", "a node"),
        "another worker serves": lambda: setattr(successor.worker.own, "primary", "its code"),
    }[event]

    dispatcher.wait_for_calls(successor)
    end_call()

    assert clock.now_s == waited_s
