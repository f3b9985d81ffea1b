"""Machines that note numbers, and connections that send them with `execute_many`."""

import threading
import time
from contextlib import ExitStack

import pytest
from connect.election_clock import worker_state
from connect.variants import finished

from dengine_sm import (
    BatchError,
    DeployPending,
    Machine,
    Rejected,
    SimpleStateMachine,
    command,
    query,
)
from dengine_sm._connect.calls import pace
from dengine_sm.node._internal import core_of

HOLD, SLOW, EARLY = 10**6, 10**6 + 1, 10**6 + 2
entered, gate = threading.Event(), threading.Event()


class Clock:
    """Stands in for the module `time` in the queue."""

    skipped_s = 0

    @classmethod
    def monotonic(cls):
        return time.monotonic() + cls.skipped_s


def check(number):
    if number == HOLD:
        entered.set()
        gate.wait(60)
    elif number == SLOW:
        Clock.skipped_s += 10
    elif number == EARLY and not gate.is_set():
        entered.set()
        raise DeployPending("not yet")
    elif number < 0:
        raise Rejected(f"{number} is negative")


class Journal(Machine):
    numbers: list[int]

    @command
    def note(self, number: int) -> int:
        check(number)
        self.numbers.append(number)
        return len(self.numbers)

    @query
    def read(self) -> list[int]:
        return list(self.numbers)


class BytesJournal(SimpleStateMachine):
    def __init__(self):
        self.numbers = []

    def apply(self, command):
        check(number := int(command))
        self.numbers.append(number)
        return b"%d" % len(self.numbers)

    def query(self, query):
        return " ".join(map(str, self.numbers)).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.numbers = [*map(int, path.read_bytes().split())]


class Writer:
    """One blocking interface to the four connections, whose commands are numbers."""

    def __init__(self, connection, is_typed):
        self.connection, self._is_typed = connection, is_typed

    def item(self, number):
        if not isinstance(number, int):
            return number
        return (number,) if self._is_typed else b"%d" % number

    def begin(self, items, **options):
        method = [Journal.note] if self._is_typed else []
        return self.connection.execute_many(*method, items, **options)

    def note(self, numbers, **options):
        return plain(finished(self.begin(map(self.item, numbers), **options)))

    def failing(self, numbers, **options):
        with pytest.raises(BatchError) as raised:
            self.note(numbers, **options)
        return raised.value

    def read(self):
        found = finished(self.connection.query(Journal.read if self._is_typed else b""))
        return found if self._is_typed else [*map(int, found.split())]

    def serve(self):
        self.connection.serve()
        return self

    def close(self):
        finished(self.connection.close())

    @property
    def queue(self):
        return self.connection._opener.dispatcher().router.queue

    @property
    def core(self):
        return core_of(worker_state(self.connection).node)


def plain(outcomes):
    return [one if isinstance(one, Exception) else int(one) for one in outcomes]


def counting(count):
    return [*range(1, count + 1)]


@pytest.fixture(params=[Journal, BytesJournal], ids=["Machine", "custom"])
def machine(request):
    return request.param


@pytest.fixture
def new_writer(machine, connecting, tmp_path):
    def new(where=tmp_path / "data", **options):
        writer = Writer(connecting(machine, where, **options), machine is Journal)
        stack.callback(writer.close)
        return writer

    entered.clear()
    gate.clear()
    with ExitStack() as stack:
        yield new
        gate.set()


@pytest.fixture
def steady_sizes(monkeypatch):
    """Keep attempts growing on a busy computer, too."""
    monkeypatch.setattr(pace, "_TURN_S", 1000)
