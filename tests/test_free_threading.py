"""What differs on free-threaded Python: threads run at once, and inherit context variables."""

from __future__ import annotations

import asyncio
import decimal
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import ContextVar

import pytest
from support.effort import EFFORT
from support.wallets import node_of

from dengine_sm import Machine, SimpleStateMachine, Table, command, connect, query
from dengine_sm._base.concurrency.loop_thread import LoopThread
from dengine_sm._base.concurrency.threads import Worker
from dengine_sm._base.system.platform import IS_FREE_THREADED
from dengine_sm.storage._memory import MemoryEngine

pytestmark = [pytest.mark.kernel, pytest.mark.free_threaded]

free_threaded = pytest.mark.skipif(not IS_FREE_THREADED, reason="needs free-threaded Python")

ACCOUNTS, THREADS, ROUNDS = 8, 12, 20 * EFFORT
REQUEST = ContextVar("request", default=None)

TWO_WORKERS = """
import subprocess, sys
from dengine_sm import Machine, SimpleStateMachine, command, connect, query

class Typed(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def total(self) -> int:
        return self.count

class Custom(SimpleStateMachine):
    def __init__(self): self.text = b""
    def apply(self, command): self.text += command
    def query(self, query): return self.text
    def save(self, path): path.write_bytes(self.text)
    def load(self, path): self.text = path.read_bytes()

with connect(Typed, "typed/") as typed, connect(Custom, "custom/") as custom:
    with typed.serve(), custom.serve():
        typed.execute(Typed.add), custom.execute(b"x")
        if not sys.argv[1:]:
            subprocess.run([sys.executable, __file__, "second"], check=True)
        typed.status(), custom.status()
        answers = typed.query(Typed.total), custom.query(b"")
print(*answers, sys._is_gil_enabled())
"""


@free_threaded
def test_two_workers_keep_the_gil_off_and_print_no_warning(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHON_GIL", raising=False)
    (program := tmp_path / "program.py").write_text(TWO_WORKERS)

    ended = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True)

    assert ended.stderr == ""
    assert ended.stdout == "2 b'xx' False\n" * 2


class Bank(Machine):
    accounts: Table[int, list[int]]

    @command
    def move(self, source: int, target: int) -> int:
        self.accounts.setdefault(source, []).append(-1)
        self.accounts.setdefault(target, []).append(1)
        return self.audit()[1]

    @query
    def audit(self) -> tuple[int, int]:
        entries = [entry for account in self.accounts.values() for entry in account]
        return sum(entries), len(entries) // 2


class CustomBank(SimpleStateMachine):
    def __init__(self):
        self.entries = []

    def apply(self, command):
        self.entries.append(-1)
        self.entries.append(1)
        return b"%d" % (len(self.entries) // 2)

    def query(self, query):
        return json.dumps([sum(self.entries), len(self.entries) // 2]).encode()

    def save(self, path):
        path.write_text(json.dumps(self.entries))

    def load(self, path):
        self.entries = json.loads(path.read_text())


def move_and_audit(bank, cls, number):
    if cls is Bank:
        moves = bank.execute(Bank.move, number % ACCOUNTS, number * 3 % ACCOUNTS)
        return moves, *bank.query(Bank.audit)
    return int(bank.execute(b"move")), *json.loads(bank.query(b""))


@free_threaded
@pytest.mark.parametrize("cls", [Bank, CustomBank])
def test_many_threads_of_two_workers_see_each_command_once_and_whole(cls, tmp_path):
    def call(number):
        moves, balance, seen = move_and_audit(banks[number % 2], cls, number)
        assert balance == 0
        assert seen >= moves
        return moves

    with ExitStack() as stack:
        banks = [stack.enter_context(connect(cls, tmp_path).serve()) for _ in range(2)]
        threads = stack.enter_context(ThreadPoolExecutor(THREADS))

        results = sorted(threads.map(call, range(THREADS * ROUNDS)))

    assert results == [*range(1, THREADS * ROUNDS + 1)]


@free_threaded
@pytest.mark.parametrize("method", ["get", "value"])
def test_the_engine_in_memory_shows_no_half_of_a_write(method, tmp_path):
    def write():
        for value in values:
            engine.write(dict.fromkeys(keys, value))

    engine, keys = MemoryEngine(tmp_path), [b"row %d" % number for number in range(50_000)]
    # The reader makes the values, because Python locks a dict to read another thread's new object.
    values = [bytes(32) + b"%09d" % number for number in range(10 * EFFORT)]
    engine.write(dict.fromkeys(keys, bytes(33)))
    read, torn = getattr(engine, method), set()

    (writer := threading.Thread(target=write)).start()
    while writer.is_alive():
        if (first := read(keys[0])) > read(keys[-1]):
            torn.add(first)

    assert not torn


def inherited():
    return REQUEST.get(), decimal.getcontext().prec


async def test_a_pool_does_not_keep_the_context_of_its_first_caller():
    worker = Worker("test")
    REQUEST.set("first")
    with decimal.localcontext(prec=3):
        seen = await worker.run(inherited)
    worker.close()

    assert seen == (None, decimal.DefaultContext.prec)


async def test_a_background_loop_does_not_keep_the_context_of_its_first_caller():
    async def last():
        seen.append(inherited())

    thread, seen = LoopThread("closed"), []
    REQUEST.set("first")
    with decimal.localcontext(prec=3):
        thread.start()
    await asyncio.to_thread(thread.stop, last())

    assert seen == [(None, decimal.DefaultContext.prec)]


class Observer(CustomBank):
    def apply(self, command):
        return repr(inherited()).encode()


async def test_a_custom_machine_does_not_inherit_the_context_of_its_start(tmp_path):
    """Otherwise the same log would give another state on another build of Python."""
    REQUEST.set("first")
    with decimal.localcontext(prec=3):
        async with node_of(Observer, tmp_path) as node:
            result = await node.propose(b"look")

    assert result.value == repr((None, decimal.DefaultContext.prec)).encode()
