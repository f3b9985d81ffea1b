"""A `Machine` whose commands are not safe to repeat, and whose effects may need several entries."""

import asyncio
from collections import Counter
from contextlib import aclosing, suppress
from datetime import timedelta
from functools import partial
from itertools import count

from simulation import faults, world
from simulation.promises import Promise
from simulation.workload import Workload, in_session
from simulation.world import current, dice, now

from dengine_sm import DEngineError, Machine, Part, command, migration, query
from dengine_sm.application import result_of

DELAY_S = 5
_PAGES = 6
_PAGE_BYTES = 6000


class Bookings(Part):
    booked: list[tuple[int, float]]
    cleared: list[tuple[int, float]]
    pages: dict[int, bytes]

    @command
    def book(self, number: int) -> int:
        self.booked.append((number, now()))
        self.call_later(timedelta(seconds=DELAY_S), Bookings.clear, number)
        if number % 3 == 0:
            self._credit(number % 7)
        if number % 8 == 0:
            for page in range(_PAGES):
                self.pages[page] = (b"%d" % number).ljust(_PAGE_BYTES)
        return len(self.booked)

    @command
    def clear(self, number: int) -> None:
        self.cleared.append((number, now()))

    @command
    def compute(self, seconds: float) -> None:
        world.sleep(seconds)

    @query
    def count(self) -> int:
        numbers = [int(one) for one in self.pages.values()]
        Promise.ATOMIC.check(numbers == numbers[:1] * _PAGES, f"pages of {numbers}")
        return len(self.booked)

    @query
    def history(self) -> tuple[list[tuple[int, float]], list[tuple[int, float]]]:
        return list(self.booked), list(self.cleared)


class Euros(Bookings, Machine, data_name="Ledger"):
    euros: dict[int, int]

    def _credit(self, account):
        self.euros[account] = self.euros.get(account, 0) + 1

    @query
    def total(self) -> int:
        return 100 * sum(self.euros.values())


class Cents(Bookings, Machine, data_name="Ledger"):
    cents: dict[int, int]
    receipts: dict[int, bytes]

    @migration("euros", fills=["cents", "receipts"])
    def to_cents(self, account: int, old: int) -> None:
        current().world.cluster.compute()
        self.cents[account] = self.cents.get(account, 0) + 100 * old
        self.receipts[account] = bytes(_PAGE_BYTES)

    def _credit(self, account):
        self.cents[account] = self.cents.get(account, 0) + 100

    @query
    def total(self) -> int:
        return sum(self.cents.values())


class Ledger(Workload):
    releases = Euros, Cents
    strains = faults.interrupt_a_rollout, faults.interrupt_a_rollout, faults.race_snapshots
    store_bytes = 600_000

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.snapshot_bytes = 60_000
        self._numbers = count(1)
        self._positions = {}
        self._watched = 0

    async def begin(self):
        self._watching = asyncio.create_task(self._watch(self.cluster.hosts[0]))

    async def _watch(self, host):
        async def follow(node):
            async with aclosing(node.watch(node.machine_class.count)) as counts:
                async for seen in counts:
                    Promise.WATCH.check(seen >= self._watched, f"{seen} after {self._watched}")
                    self._watched = seen

        while True:
            with suppress(DEngineError, ConnectionError):
                await host.call(follow)
            await asyncio.sleep(1)

    async def step(self):
        async def book_in_session(node):
            book = node.machine_class.book
            encode = partial(book.to_bytes, (number,), {})
            return result_of(book, await in_session(node, lambda session: session.send(encode)))

        number = next(self._numbers)
        with self.sending(number) as host:
            if dice().random() < 0.2:
                self._positions[number] = await host.call(book_in_session)
            else:
                key = dice().choice([None, None, str(number)])
                self._positions[number] = await host.execute("book", number, key=key)

        known = max(self._positions.values(), default=0)
        with self.sending() as host:
            seen = await host.query("count")
            Promise.FRESH_READ.check(seen >= known, f"{seen} of {known} bookings")

    async def write(self, host, seconds=0.0):
        await host.execute("compute", seconds)

    async def finish(self):
        await asyncio.sleep(8)  # the last late requests arrive
        first, *others = self.cluster.hosts
        for _ in range(60):
            booked, cleared = history = await first.query("history")
            if len(cleared) >= len(booked):
                break
            await asyncio.sleep(1)
        for host in others:
            Promise.SAME_STATE.check(await host.query("history") == history, host.name)

        numbers = [number for number, _ in booked]
        self.check_applied(numbers)
        stored = {one: at for at, one in enumerate(numbers, 1) if one in self._positions}
        Promise.DURABLE.check_equal(self._positions, stored)

        total = await self.cluster.ask(lambda host: host.query("total"))
        Promise.DEPLOY.check(total == 100 * sum(one % 3 == 0 for one in numbers), f"{total} cents")

        Promise.TIMER_ONCE.check_equal(Counter(numbers), Counter(number for number, _ in cleared))
        for number, cleared_s in cleared:
            Promise.TIMER_NOT_EARLY.check_wait(DELAY_S, dict(booked)[number], cleared_s)

        self._watching.cancel()
        Promise.WATCH.check(self._watched == len(booked), f"{self._watched} of {len(booked)}")
