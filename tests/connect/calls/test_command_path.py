"""The one path of a command, for both kinds of machine, blocking and async."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from connect.election_clock import worker_state
from connect.variants import HOLD, BytesCounter, Counter, Worker, entered, gate
from connect.variants import connecting as connecting
from connect.variants import machine as machine
from connect.variants import new_worker as new_worker
from support.polling import skip_time, until, until_async
from support.urls import url as url
from support.variants import spread

from dengine_sm import ClientError, connect, connect_async
from dengine_sm._connect.calls import command_socket, sender
from dengine_sm._connect.calls.command_socket import CommandClient
from dengine_sm._rpc.api.node_pb2 import PurgeRequest, PurgeResponse
from dengine_sm.client import Client, _client
from dengine_sm.client._client import call_service
from dengine_sm.errors import ProposalOutcomeUnknown, ResultLostError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of

in_both_places = pytest.mark.parametrize("place", [0, 1], ids=["primary worker", "other worker"])
only_async = pytest.mark.parametrize("connecting", [connect_async])


def spread_over_machines(name, values):
    """Parametrize a test of code that both kinds of machine share; usually, each value gets one."""
    return pytest.mark.parametrize(("machine", name), spread([Counter, BytesCounter], values))


@pytest.fixture
def workers(new_worker):
    """The primary worker and another worker, which has opened a session."""
    primary, other = new_worker().serve(), new_worker().serve()
    other.add(0)
    return primary, other


def after_next_send(monkeypatch, meanwhile, error=None):
    """Let the next batch on the command socket run, and raise an error in place of its answer."""

    def send(*args):
        monkeypatch.undo()
        assert CommandClient.send(*args) is not None
        sent.append(args)
        meanwhile()
        raise error or ProposalOutcomeUnknown("the node has stopped")

    sent = []
    monkeypatch.setattr(CommandClient, "send", send)
    return sent


async def as_one_batch(worker, *amounts):
    """Return the tasks of commands; the background thread is held until all are in the queue."""
    is_held, are_queued = threading.Event(), threading.Event()
    worker.dispatcher.call_soon(lambda: (is_held.set(), are_queued.wait()))
    assert is_held.wait(60)  # until then, the thread may take the first command alone
    calls = [asyncio.create_task(worker.adding(amount)) for amount in amounts]
    await asyncio.sleep(0)
    are_queued.set()
    return calls


@pytest.mark.slow
def test_no_worker_of_a_directory_sends_a_command_over_grpc(workers, monkeypatch):
    with monkeypatch.context() as patch, ThreadPoolExecutor(8) as threads:
        patch.setattr(Client, "_call", None)
        totals = sorted(threads.map(Worker.add, workers * 20))

    assert totals == [*range(1, 41)]


@pytest.mark.slow
@only_async
@spread_over_machines("place", [0, 1])
def test_concurrent_commands_keep_their_order_and_share_appends(workers, place):
    async def add_all():
        return await asyncio.gather(*(workers[place].adding(1) for _ in range(1500)))

    chunks = []
    core_of(worker_state(workers[0].connection).node).applier.on_applied = chunks.append

    assert [*map(int, asyncio.run(add_all()))] == [*range(1, 1501)]
    assert len(chunks) < 300


@only_async
@pytest.mark.parametrize("machine", [Counter])
@in_both_places
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_command_does_not_wait_for_the_slow_rest_of_its_batch(
    workers, monkeypatch, place, is_lost
):
    async def calls():
        first, slow = await as_one_batch(worker, 1, HOLD)
        assert (await first, slow.done()) == (1, False)
        gate.set()
        return await slow

    def send_batch(client, prefix, commands):
        if is_lost and not commands:  # a new connection knows nothing of the rest
            client.close()
        return usual(client, prefix, commands)

    worker, usual = workers[place], sender.send_batch
    monkeypatch.setattr(sender, "send_batch", send_batch)
    monkeypatch.setattr("dengine_sm.application._runtime.executor._LONGEST_BATCH_S", -1)

    assert (asyncio.run(calls()), worker.total()) == (HOLD + 1, HOLD + 1)


@only_async
@pytest.mark.parametrize("machine", [Counter])
def test_a_command_is_sent_to_a_server_while_another_waits_there(workers, new_worker):
    async def calls():
        [slow] = await as_one_batch(client, HOLD)
        await until_async(entered.is_set)
        [second] = await as_one_batch(client, 1)
        await until_async(lambda: not client.queue._waiting)
        gate.set()
        return await slow, await second

    client = new_worker(f"unix:{workers[0].dispatcher.worker.directory.socket}")

    assert asyncio.run(calls()) == (HOLD, HOLD + 1)


@pytest.mark.slow
@only_async
@pytest.mark.parametrize("machine", [Counter])
@in_both_places
def test_commands_reach_a_waiting_node_of_a_shared_log_in_order(
    new_worker, url, place, monkeypatch
):
    monkeypatch.setattr("dengine_sm._connect.calls.command_queue._STALLED_S", 60)

    async def calls():
        await asyncio.gather(*await as_one_batch(worker, *[0] * 60))  # opens the sessions
        tasks = await as_one_batch(worker, HOLD)
        await until_async(entered.is_set)
        for count in 40, 1, 10, 1:
            tasks += await as_one_batch(worker, *[1] * count)
        await until_async(lambda: committer.pending >= len(tasks), timeout_s=20)
        gate.set()
        return await asyncio.gather(*tasks)

    workers = new_worker(url).serve(), new_worker(url).serve()
    worker, committer = workers[place], core_of(workers[0].dispatcher.worker.node).committer

    assert asyncio.run(calls()) == [*range(HOLD, HOLD + 53)]


@pytest.mark.slow
@only_async
@pytest.mark.parametrize("machine", [Counter])
def test_a_batch_commits_once_if_the_answer_to_its_handover_is_lost(new_worker, url, monkeypatch):
    _, other = new_worker(url).serve(), new_worker(url).serve()
    other.add(0)
    sent = after_next_send(monkeypatch, lambda: sent[0][0].close())

    assert (other.add(5), other.add(0), len(sent)) == (5, 5, 1)


@pytest.mark.slow
@only_async
def test_concurrent_commands_outlast_a_frozen_clock(workers, monkeypatch):
    async def calls():
        for amounts in (1, 1, 1), (1,):
            await asyncio.gather(*await as_one_batch(workers[0], *amounts))

    with monkeypatch.context() as patch:
        patch.setattr("time.monotonic", lambda: 1e9)
        asyncio.run(calls())

    assert workers[0].add() == 5


# Exceptions that `except Exception` misses


class Panic(BaseException):
    """What an extension module in Rust raises."""


def raise_once(monkeypatch, owner, name, kind):
    def panic(*args, **kwargs):
        monkeypatch.undo()
        raise kind("out of bounds")

    monkeypatch.setattr(owner, name, panic)


@only_async
@spread_over_machines("kind", [Panic, SystemExit, asyncio.CancelledError])
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_panic_fails_only_its_attempt(workers, monkeypatch, caplog, kind, is_sent):
    place = (command_socket, "decode") if is_sent else (sender.Sender, "route")
    raise_once(monkeypatch, *place, kind)

    with pytest.raises(ClientError, match="out of bounds") as raised:
        workers[1].add(5)

    assert raised.value.outcome_known != is_sent
    assert workers[1].add(1) == 1 + 5 * is_sent
    assert "a command has failed on its way" in caplog.text


@only_async
@pytest.mark.parametrize("machine", [Counter])
@in_both_places
def test_a_panic_in_the_check_of_a_command_spares_its_batch(workers, monkeypatch, place):
    async def calls():
        await asyncio.gather(*await as_one_batch(workers[place], 0, 0))  # opens the sessions
        raise_once(monkeypatch, Node, "submit", Panic)
        batch = await as_one_batch(workers[place], 5, 1)
        return await asyncio.gather(*batch, return_exceptions=True)

    error, total = asyncio.run(calls())

    assert (error.code, error.outcome_known, total) == ("INTERNAL", True, 1)


@pytest.mark.parametrize("connecting", [connect])
@pytest.mark.parametrize("is_batch", [False, True])
def test_a_panic_in_the_answer_of_a_server_leaves_the_outcome_unknown(
    workers, new_worker, monkeypatch, is_batch
):
    client = new_worker(f"unix:{workers[0].dispatcher.worker.directory.socket}")
    rows = (Counter.add, [(5,)]) if client.is_typed else ([b"5"],)
    client.add(0)
    raise_once(monkeypatch, _client, "apply_result", Panic)

    if is_batch:
        [error] = client.connection.execute_many(*rows, return_exceptions=True)
    else:
        with pytest.raises(ClientError) as raised:
            client.add(5)
        error = raised.value

    assert (error.code, error.outcome_known, client.add(1)) == ("INTERNAL", False, 6)


# Lost answers


@pytest.mark.parametrize("takes_over", [False, True])
def test_a_command_whose_answer_is_lost_commits_once(workers, monkeypatch, takes_over):
    primary, other = workers
    sent = after_next_send(monkeypatch, primary.close if takes_over else lambda: None)

    assert (other.add(5), other.total(), len(sent)) == (5, 5, 1)
    assert bool(worker_state(other.connection).node) == takes_over


def test_a_lost_answer_that_a_purge_has_erased_is_no_reason_to_repeat(
    workers, monkeypatch, tmp_path
):
    async def purge():
        async with Client(f"unix:{tmp_path}/data/.connect/node") as client:
            await call_service(client, PurgeRequest(), PurgeResponse)

    after_next_send(monkeypatch, lambda: asyncio.run(purge()))
    other = workers[1]

    with pytest.raises(ClientError if other.is_typed else ResultLostError, match="purge") as raised:
        other.add(5)
    assert not getattr(raised.value, "outcome_known", False)
    assert other.add(1) == 6


@pytest.mark.slow
def test_a_lost_answer_without_a_node_ends_as_unknown(new_worker, monkeypatch):
    monkeypatch.setattr("dengine_sm._base.concurrency.loop_thread._GRACE_S", 30)
    primary, client = new_worker().serve(), new_worker(timeout_s=0.2)
    until(lambda: succeeds(client))
    after_next_send(monkeypatch, primary.close)

    with pytest.raises(ClientError, match="may or may not have run") as raised:
        client.add(5)

    assert (raised.value.code, raised.value.outcome_known) == ("DEADLINE_EXCEEDED", False)
    assert primary.serve().total() == 5


def test_a_command_without_a_session_is_not_repeated(workers, monkeypatch):
    async def lose(node, commands):
        await usual(node, commands)
        return [ProposalOutcomeUnknown("the state is rebuilt")]

    primary = workers[0]
    usual = primary.queue.sender.commit_here
    monkeypatch.setattr(primary.queue.sender, "commit_here", lose)

    with pytest.raises(ClientError, match="the state is rebuilt") as raised:
        primary.add(5)

    assert (raised.value.outcome_known, primary.total()) == (False, 5)


# Sessions


def test_expired_sessions_are_replaced_at_once(workers):
    other = workers[1]
    for session_id in range(1, 500):  # the node has never heard of them
        other.queue.add_session(session_id)

    assert other.add(2) == 2
    assert len(other.queue.session_ids) == 1


@only_async
def test_a_call_that_is_cancelled_while_sessions_open_leaves_its_session_idle(workers, monkeypatch):
    async def open_sessions(node, count):
        is_opening.set()
        await until_async(is_cancelled.is_set)
        return await usual(node, count)

    async def calls():
        kept, cancelled = await as_one_batch(other, 1, 1)
        await until_async(is_opening.is_set)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        is_cancelled.set()
        return int(await kept)

    other, is_opening, is_cancelled = workers[1], threading.Event(), threading.Event()
    usual = other.queue.sender.open_sessions
    monkeypatch.setattr(other.queue.sender, "open_sessions", open_sessions)

    assert (asyncio.run(calls()), other.total()) == (1, 1)
    assert len(other.queue._idle_sessions) == len(other.queue.session_ids) == 2


@pytest.mark.parametrize("connecting", [connect])
def test_an_interrupted_caller_keeps_its_session(workers, monkeypatch):
    other = workers[1]
    for total in 2, 4, 6:
        until(lambda: other.queue.is_idle)
        after_next_send(monkeypatch, lambda: None, KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            other.add()

        assert other.add() == total
    assert len(other.queue.session_ids) == 1


@pytest.mark.parametrize("machine", [Counter])
def test_a_close_releases_the_sessions_that_a_machine_stores(workers):
    primary, other = workers
    evaluator = core_of(worker_state(primary.connection).node).committer.evaluator

    assert len(evaluator._evaluation.sessions.table) == 1
    other.close()
    assert len(evaluator._evaluation.sessions.table) == 0


# Time limits


def succeeds(worker):
    with suppress(ClientError):
        worker.add(0)
        return True


@only_async
@spread_over_machines("place", [0, 1])
def test_a_call_that_ends_in_the_queue_is_never_sent(workers, place):
    async def calls():
        sent = asyncio.create_task(worker.adding(HOLD))
        await until_async(entered.is_set)
        cancelled, late = (asyncio.create_task(worker.adding(1)) for _ in range(2))
        await asyncio.sleep(0)
        cancelled.cancel()
        skip_time(31)
        return await asyncio.gather(sent, late, return_exceptions=True)

    worker = workers[place]
    errors = asyncio.run(calls())
    gate.set()

    assert [(one.code, one.outcome_known) for one in errors] == [
        ("DEADLINE_EXCEEDED", False),
        ("DEADLINE_EXCEEDED", True),
    ]
    assert worker.add(10) == HOLD + 10


@spread_over_machines("place", [0, 1])
def test_a_slow_command_times_out_with_an_unknown_outcome(new_worker, monkeypatch, place):
    monkeypatch.setattr("dengine_sm._base.concurrency.loop_thread._GRACE_S", 0)
    if place:
        new_worker().serve()
    worker = new_worker(timeout_s=0.1)
    until(lambda: place or try_to_serve(worker))
    until(lambda: succeeds(worker))

    while not entered.is_set():  # on a busy computer, the time may end before the command is sent
        with pytest.raises(ClientError, match=r"no result within 0\.1 s") as raised:
            worker.add(HOLD)
        if not raised.value.outcome_known:
            entered.wait()
    gate.set()

    assert (raised.value.code, raised.value.outcome_known) == ("DEADLINE_EXCEEDED", False)
    assert until(lambda: succeeds(worker))


def try_to_serve(worker):
    with suppress(ClientError):
        return worker.serve()


# Closing and serving


@spread_over_machines("place", [0, 1])
def test_a_close_lets_a_command_finish(workers, place):
    worker = workers[place]
    with ThreadPoolExecutor() as threads:
        total = threads.submit(worker.add, HOLD)
        entered.wait()
        threads.submit(worker.close)
        until(lambda: worker.connection._opener._closing or not place)
        gate.set()

    assert total.result() == HOLD


@pytest.mark.parametrize(("call", "expected"), [(Worker.add, 1), (Worker.total, 0)])
def test_a_call_that_waits_for_the_service_runs_when_its_connection_serves(
    new_worker, monkeypatch, call, expected
):
    monkeypatch.setattr(
        "dengine_sm._connect.calls.dispatcher.FINISH_S", 0
    )  # any start takes longer
    new_worker().serve().close()
    worker = new_worker(**{"local_queries": False} if new_worker().is_typed else {})
    router = worker.dispatcher.router
    until(lambda: not router.has_calls)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(call, worker)
        until(lambda: router.has_calls)

        worker.serve()

        assert waiting.result() == expected


def test_a_failed_serve_does_not_wait_for_the_calls_that_needed_it(
    new_worker, monkeypatch, tmp_path
):
    monkeypatch.setattr("dengine_sm._connect.calls.dispatcher.FINISH_S", 0)
    (tmp_path / "data").mkdir()
    worker = new_worker(timeout_s=1000)
    router = worker.dispatcher.router
    until(lambda: not router.has_calls)
    (tmp_path / "data" / "foreign.txt").write_text("a file of another program")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(worker.add)
        until(lambda: router.has_calls)

        with pytest.raises(Exception, match=r"foreign\.txt"):
            worker.serve()

        assert (waiting.exception().code, waiting.exception().outcome_known) == ("CLOSED", True)


def test_serve_waits_only_briefly_for_a_call_that_its_node_does_not_end(new_worker, monkeypatch):
    async def refuse(node, commands):
        return [ClientError("not yet", code="UNAVAILABLE")] * len(commands)

    for name in "FINISH_S", "_REACH_S":
        monkeypatch.setattr(f"dengine_sm._connect.calls.dispatcher.{name}", 0)
    new_worker().serve().close()
    worker = new_worker(timeout_s=1000)
    router = worker.dispatcher.router
    monkeypatch.setattr(worker.queue.sender, "send", refuse)
    until(lambda: not router.has_calls)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(worker.add)
        until(lambda: router.has_calls)

        assert worker.serve().total() == 0
        assert (waiting.exception().code, waiting.exception().outcome_known) == ("CLOSED", True)
