"""One counter as both kinds of machine, and one blocking interface to all four connections."""

import asyncio
import inspect
import threading
from contextlib import ExitStack

import pytest

from dengine_sm import Machine, SimpleStateMachine, command, connect, connect_async, query

HOLD = 1000
"""Adding this amount blocks the machine until the test sets `gate`."""
entered, gate = threading.Event(), threading.Event()


def hold_if_asked(amount):
    if amount == HOLD:
        entered.set()
        gate.wait(60)


class Counter(Machine):
    total: int = 0

    @command
    def add(self, amount: int) -> int:
        hold_if_asked(amount)
        self.total += amount
        return self.total

    @query
    def read(self) -> int:
        return self.total


class BytesCounter(SimpleStateMachine):
    total = 0

    def apply(self, command):
        hold_if_asked(int(command))
        self.total += int(command)
        return self.query(b"")

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


def finished(result):
    return asyncio.run(result) if inspect.iscoroutine(result) else result


class Worker:
    """A connection of any variant. Each awaited call runs in a new event loop."""

    def __init__(self, machine, connecting, where, **options):
        self.is_typed, self.is_async = machine is Counter, connecting is connect_async
        self.connection = connecting(machine, where, **options)

    def adding(self, amount):
        """Return what `execute` returns, which is a coroutine for an async connection."""
        call = (Counter.add, amount) if self.is_typed else (b"%d" % amount,)
        return self.connection.execute(*call)

    def add(self, amount=1):
        return int(finished(self.adding(amount)))

    def total(self):
        return int(finished(self.connection.query(Counter.read if self.is_typed else b"")))

    def serve(self):
        self.connection.serve()
        return self

    def close(self):
        finished(self.connection.close())

    @property
    def dispatcher(self):
        return self.connection._opener.dispatcher()

    @property
    def queue(self):
        return self.dispatcher.router.queue


@pytest.fixture(params=[Counter, BytesCounter], ids=["Machine", "custom"])
def machine(request):
    return request.param


@pytest.fixture(params=[connect, connect_async], ids=["blocking", "async"])
def connecting(request):
    return request.param


@pytest.fixture
def new_worker(machine, connecting, tmp_path):
    """Return a function that connects a `Worker`; by default, all of them share a directory."""

    def new(where=tmp_path / "data", **options):
        stack.callback((worker := Worker(machine, connecting, where, **options)).close)
        return worker

    entered.clear()
    gate.clear()
    with ExitStack() as stack:
        yield new
        gate.set()
