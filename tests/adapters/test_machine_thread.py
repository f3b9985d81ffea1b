"""A machine's thread runs one call at a time, in order, and lets a guest in only between calls."""

from __future__ import annotations

import asyncio
import decimal
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from support.polling import until

from dengine_sm import CorruptionError, NotRunningError, StorageError
from dengine_sm._adapters.simple.thread import MachineThread, current

LONG_S = 60


@pytest.fixture
def thread():
    thread = MachineThread("Mine")
    thread.start()
    thread.call(lambda: None)
    yield thread
    thread.stop(lambda: None)


@contextmanager
def busy(thread, then=lambda: None):
    """Keep the thread in a call until the block ends."""
    has_begun = threading.Event()
    may_end = threading.Event()

    def wait():
        has_begun.set()
        may_end.wait(LONG_S)
        then()

    thread.begin(wait, lambda _: None)
    assert has_begun.wait(LONG_S)
    try:
        yield
    finally:
        may_end.set()


def ask(thread, answer, timeout_s=LONG_S):
    return thread.call_as_guest(answer, b"query", time.monotonic() + timeout_s)


def test_a_call_from_the_thread_or_its_guest_runs_at_once(thread):
    def nested(_query=b""):
        return thread.call(threading.current_thread)

    assert thread.call(nested) is thread.call(threading.current_thread)
    assert ask(thread, nested) is threading.current_thread()
    assert not thread.is_current
    assert current.guest_of is None


@pytest.mark.parametrize(
    ("failure", "refusal"), [(ValueError(), NotRunningError), (StorageError(""), CorruptionError)]
)
def test_after_a_failure_neither_a_queued_call_nor_a_guest_runs(thread, failure, refusal):
    def fail():
        thread.failure = failure

    outcomes = queue.SimpleQueue()
    with busy(thread, then=fail):
        thread.begin(lambda: "has run", outcomes.put)

    assert type(outcomes.get(timeout=LONG_S)) is refusal
    with pytest.raises(refusal, match="Mine has failed"):
        thread.begin(lambda: "has run", outcomes.put)
    with pytest.raises(refusal, match="Mine has failed"):
        ask(thread, bytes)


def test_a_stop_refuses_the_queued_calls_and_runs_its_own_call_last(thread):
    events = []
    machine_thread = thread.call(threading.current_thread)

    with ThreadPoolExecutor(1) as pool:
        with busy(thread, then=lambda: events.append("running call")):
            thread.begin(lambda: "has run", lambda outcome: events.append(type(outcome)))
            stopping = pool.submit(thread.stop, lambda: events.append("last"))
            until(lambda: not thread.is_started, interval_s=0.001)
        stopping.result()

    assert events == ["running call", NotRunningError, "last"]
    assert not machine_thread.is_alive()
    with pytest.raises(NotRunningError, match="Mine is stopped"):
        thread.call(lambda: None)


def test_a_stop_raises_the_error_of_its_call_and_a_second_stop_does_nothing(thread):
    def fail():
        raise OSError("cannot close")

    with pytest.raises(OSError, match="cannot close"):
        thread.stop(fail)
    thread.stop(fail)


def test_a_guest_does_not_run_during_a_call(thread):
    queries = []

    with busy(thread):
        assert ask(thread, queries.append, timeout_s=0) is None

    assert queries == []


def test_a_guest_overtakes_no_queued_call(thread):
    events = []
    in_reply = threading.Event()
    may_return = threading.Event()

    def reply_slowly(_outcome):
        in_reply.set()
        may_return.wait(LONG_S)

    # During a reply, the thread runs no call, so only the queue can keep the guest out.
    thread.begin(lambda: None, reply_slowly)
    assert in_reply.wait(LONG_S)
    thread.begin(lambda: events.append("queued call"), lambda _: None)
    early_answer = ask(thread, bytes, timeout_s=0)
    may_return.set()

    assert early_answer is None
    assert ask(thread, lambda _: [*events]) == ["queued call"]


def test_a_guest_that_finds_the_thread_busy_is_answered_after_the_call(thread):
    events = []

    with ThreadPoolExecutor(1) as pool:
        with busy(thread, then=lambda: events.append("call")):
            answer = pool.submit(ask, thread, lambda _: [*events])
            until(lambda: not thread._calls.empty(), interval_s=0.001)

        assert answer.result() == ["call"]


def test_a_guest_keeps_other_guests_out_and_lets_them_in_even_if_it_raises(thread):
    other_answers = []

    def ask_and_raise(_query):
        other_answers.append(pool.submit(ask, thread, bytes, 0).result())
        raise ValueError("no answer")

    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(ValueError, match="no answer"):
            ask(thread, ask_and_raise)

        assert other_answers == [None]
        assert pool.submit(ask, thread, bytes).result() == b"query"


def test_a_guest_has_the_decimal_context_of_the_thread(thread):
    thread.call(lambda: decimal.setcontext(decimal.Context(prec=5)))

    assert ask(thread, lambda _: decimal.getcontext().prec) == 5


async def test_a_cancelled_caller_waits_until_its_call_has_ended(thread):
    events = []
    with busy(thread):
        caller = asyncio.ensure_future(thread.run(lambda: events.append("call")))
        await asyncio.sleep(0)
        caller.cancel()
        await asyncio.sleep(0)
        assert not caller.done()

    with pytest.raises(asyncio.CancelledError):
        await caller
    assert events == ["call"]
