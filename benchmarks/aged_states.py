"""The two states of `aged.py`, a key-value store and a `Machine`, and the calls that it measures.

Each state has four groups of rows: a queue, expiring keys, leases and overwritten values. A
generation replaces, renews or overwrites every row of a group. An aged state goes through all
generations, and a young state only through the last, so both end with the same rows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from hashlib import shake_128
from itertools import count, cycle
from typing import Protocol

from dengine_sm import Machine, ManualClock, Node, Table, Timer, command, query, table
from dengine_sm.kv import Command, Delete, GrantLease, KeepAlive, Put, encode_command

GROUPS = 4
_BATCH = 250
_PAGE = 20
_MANY = 2000
"""A read of so many rows lasts long enough for writes to commit while its view is open."""

_SESSION = timedelta(days=1)
_LEASE = timedelta(hours=1)
_RENEWAL = timedelta(seconds=10)
_BRIEF = timedelta(milliseconds=1)

Call = Callable[[], Awaitable[object]]


class State(Protocol):
    """A workload on a node."""

    async def fill(self, generations: range) -> None:
        """Take each group of rows through the generations."""

    async def contents(self) -> object:
        """Return the rows, as far as they are the same in a young and an aged state."""

    def reads(self) -> dict[str, Call]:
        """Return the reads by their titles."""

    def writes(self) -> dict[str, Call]:
        """Return the writes by their titles; none of them adds to the live rows."""

    async def write(self) -> None:
        """Overwrite one row."""


def _text(number: int) -> str:
    """Return 100 characters that differ for each number."""
    return shake_128(b"%d" % number).hexdigest(50)


def _batches(generation: int, size: int) -> Iterator[range]:
    """Split the numbers of a generation's rows into batches."""
    numbers = range(generation * size, (generation + 1) * size)
    return (numbers[at : at + _BATCH] for at in range(0, size, _BATCH))


def _in_ms(duration: timedelta) -> int:
    return duration // timedelta(milliseconds=1)


def _key(group: str, number: int) -> bytes:
    return f"{group}/{number:09}".encode()


def _put(group: str, number: int, ttl_ms: int | None = None) -> Put:
    return Put(_key(group, number), _text(number).encode(), ttl_ms=ttl_ms)


class KeyValueState:
    """The workload on the key-value store, with `size` rows in each group."""

    def __init__(self, node: Node, clock: ManualClock, size: int) -> None:
        self._node = node
        self._clock = clock
        self._size = size
        self._head = 0
        """The number of the queue's first job."""
        self._writes = count()

    async def _send(self, commands: Iterable[Command]) -> None:
        results = await self._node.propose_many([*map(encode_command, commands)])
        assert all(result.succeeded for result in results)

    async def fill(self, generations: range) -> None:
        size = self._size
        await self._send(_put("config", number) for number in range(_PAGE))

        for generation in generations:
            self._clock.advance(_SESSION.total_seconds())
            for numbers in _batches(generation, size):
                await self._send(_put("queue", n) for n in numbers)
                if generation != generations[0]:
                    await self._send(Delete(_key("queue", n - size)) for n in numbers)
                await self._send(_put("session", n, _in_ms(_SESSION)) for n in numbers)
                await self._send(Put(_key("value", n % size), _text(n).encode()) for n in numbers)
        self._head = generations[-1] * size

        for numbers in _batches(0, size):
            await self._send(GrantLease(_in_ms(_LEASE), n + 1) for n in numbers)
            await self._send(Put(_key("worker", n), b"alive", lease=n + 1) for n in numbers)
        for _ in generations[1:]:
            self._clock.advance(_RENEWAL.total_seconds())
            for numbers in _batches(0, size):
                await self._send(KeepAlive(n + 1) for n in numbers)

    async def contents(self) -> object:
        return [*(await self._node.scan()).entries], sorted(await self._node.leases())

    def reads(self) -> dict[str, Call]:
        node = self._node
        live = cycle([_key("value", number) for number in range(self._size)])
        deleted = [_key("queue", number % self._head) for number in range(_MANY)]
        next_deleted = cycle(deleted)
        done = _key("queue", self._head - 1)

        return {
            "`get`": lambda: node.read(next(live)),
            "`get` of a deleted key": lambda: node.read(next(next_deleted)),
            "many deleted keys in one read": lambda: node.read_many(deleted),
            "a scan beside deleted keys": lambda: node.scan(b"config/"),
            "a page of the queue": lambda: node.scan(b"queue/", start_after=done, limit=_PAGE),
            "a lease with its keys": lambda: node.lease(1),
            "a scan across deleted keys": lambda: node.scan(b"queue/", limit=_PAGE),
        }

    def writes(self) -> dict[str, Call]:
        return {"a put": self.write, "a key that expires": self._expire}

    async def write(self) -> None:
        await self._send([_put("value", next(self._writes) % self._size)])

    async def _expire(self) -> None:
        await self._send([_put("brief", 0, _in_ms(_BRIEF))])
        self._clock.advance(_BRIEF.total_seconds())
        await self._node.tick()


@dataclass(frozen=True)
class Job:
    owner: int
    payload: str


class Office(Machine):
    jobs: Table[int, Job] = table(indexes=["owner"])
    sessions: dict[int, str]
    leases: dict[int, Timer]
    values: dict[int, str]

    @command
    def enqueue(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.jobs[number] = Job(number % 10, _text(number))

    @command
    def finish(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            del self.jobs[number]

    @command
    def log_in(self, start: int, stop: int, duration: timedelta) -> None:
        for number in range(start, stop):
            self.sessions[number] = _text(number)
            self.call_later(duration, Office.log_out, number)

    @command
    def log_out(self, number: int) -> None:
        del self.sessions[number]

    @command
    def renew(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            if number in self.leases:
                self.cancel(self.leases[number])
            self.leases[number] = self.call_later(_LEASE, Office.revoke, number)

    @command
    def revoke(self, number: int) -> None:
        del self.leases[number]

    @command
    def overwrite(self, start: int, stop: int, size: int) -> None:
        for number in range(start, stop):
            self.values[number % size] = _text(number)

    @query
    def count_jobs(self, start: int, stop: int) -> int:
        return sum(self.jobs.get(number) is not None for number in range(start, stop))

    @query
    def next_jobs(self) -> list[Job]:
        return [job for _, job in self.jobs.range().page(_PAGE).items]

    @query
    def jobs_of(self, owner: int) -> list[Job]:
        return [job for _, job in self.jobs.index("owner").find(owner).page(_PAGE).items]

    @query
    def contents(self) -> tuple[list[Job], dict[int, str], list[int], dict[int, str]]:
        return [*self.jobs.values()], self.sessions.copy(), [*self.leases], self.values.copy()


class MachineState:
    """The workload on a `Machine`, with `size` rows in each group."""

    def __init__(self, node: Node, clock: ManualClock, size: int) -> None:
        self._node = node
        self._clock = clock
        self._size = size
        self._head = 0
        """The number of the queue's first job."""
        self._writes = count()

    async def fill(self, generations: range) -> None:
        execute = self._node.execute
        size = self._size

        for generation in generations:
            self._clock.advance(_SESSION.total_seconds())
            for numbers in _batches(generation, size):
                await execute(Office.enqueue, numbers.start, numbers.stop)
                if generation != generations[0]:
                    await execute(Office.finish, numbers.start - size, numbers.stop - size)
                await execute(Office.log_in, numbers.start, numbers.stop, _SESSION)
                await execute(Office.overwrite, numbers.start, numbers.stop, size)
        self._head = generations[-1] * size

        for _ in generations:
            self._clock.advance(_RENEWAL.total_seconds())
            for numbers in _batches(0, size):
                await execute(Office.renew, numbers.start, numbers.stop)

    async def contents(self) -> object:
        return await self._node.query(Office.contents)

    def reads(self) -> dict[str, Call]:
        ask = self._node.query
        head = self._head
        many = min(_MANY, head)

        return {
            "a query by key": lambda: ask(Office.count_jobs, head, head + 1),
            "a query for a deleted row": lambda: ask(Office.count_jobs, 0, 1),
            "a query for many deleted rows": lambda: ask(Office.count_jobs, 0, many),
            "a query for a page": lambda: ask(Office.next_jobs),
            "a query by index": lambda: ask(Office.jobs_of, 0),
        }

    def writes(self) -> dict[str, Call]:
        return {"a command": self.write, "a timer": self._expire}

    async def write(self) -> None:
        number = next(self._writes)
        await self._node.execute(Office.overwrite, number, number + 1, self._size)

    async def _expire(self) -> None:
        await self._node.execute(Office.log_in, -1, 0, _BRIEF)
        self._clock.advance(_BRIEF.total_seconds())
        await self._node.tick()
