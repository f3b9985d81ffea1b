"""A `Machine` with timers and tasks, and its clients.

Commands store the true time, so that only the evaluations that have committed are judged.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import count, pairwise

from simulation import faults, world
from simulation.promises import Promise
from simulation.workload import Workload
from simulation.world import current, dice, now

from dengine_sm import (
    Machine,
    Part,
    RateLimit,
    Rejected,
    RetryAfter,
    after_commit,
    command,
    current_task,
    every,
    migration,
    on_failure,
    query,
    task,
)
from dengine_sm.application import cancel_task, pending_tasks

SECOND = timedelta(seconds=1)
HOLD_S, RETRY_S, KEY_S, PERIOD_S, SPACING_S = 5, 3, 6, 10, 0.25


def _clients():
    return current().world.shop


@task(
    concurrency=2,
    rate_limit=RateLimit(1, per=SPACING_S * SECOND),
    attempts=2,
    retry_delay=RETRY_S * SECOND,
)
def charge_order(order: int) -> None:
    """Declines every fourth order, and puts every third off once."""
    clients, pending = _clients(), current_task()
    Promise.TASK_COMMITTED.check(order > 0, f"a charge of order {order}")
    Promise.ATTEMPTS.check(pending.failures < 2, f"a third attempt for order {order}")
    # A takeover may repeat an attempt, so the pause counts from its earliest end.
    ended, stage = clients.ended[order], (pending.failures, pending.error)
    if earlier := [one for one in ended if one < stage]:
        Promise.RETRY_NOT_EARLY.check_wait(RETRY_S, ended[max(earlier)], now())
    clients.check_rate()
    with clients.running("charge_order", most=2):
        world.sleep(dice().expovariate(2))
    ended.setdefault(stage, now())
    if order % 3 == 0 and not pending.error:
        raise RetryAfter(RETRY_S * SECOND)
    if order % 4 == 0:
        clients.declined[order] += 1
        raise OSError("declined")


@task(attempts=1, timeout=SECOND)
async def ship_order(order: int) -> None:
    """Times out if its command waits in a busy host."""
    _clients().shipped[order] += 1
    service = current().process
    await service.node.execute(service.machine.note_shipment, order)


@task(concurrency=1, timeout=timedelta(hours=2))
async def sync_catalog() -> None:
    with _clients().running("sync_catalog", most=1):
        while not _clients().may_end_sync():
            await asyncio.sleep(1)


@task
def exhaust_memory() -> None:
    _clients().exhausted += 1
    current().process.host.kill()
    world.sleep(1)


class Orders(Part):
    placed: dict[int, tuple[int, float]]
    events: list[tuple[str, int, float]]
    deadlines: dict[int, float]

    def _note(self, what, number):
        self.events.append((what, number, now()))

    @command
    def place(self, order: int) -> int:
        overdue = [one for one, at in self.deadlines.items() if at <= self.now.timestamp()]
        if not current().world.cluster.jumps:  # such a jump can set the elapsed time back
            Promise.TIMERS_FIRST.check(not overdue, f"overdue timers of the orders {overdue}")
        if order not in self.placed:
            self.placed[order] = len(self.placed) + 1, now()
            self._set_price(order)
            self.call_later(HOLD_S * SECOND, Orders.release, order)
            self.cancel(self.call_later(SECOND, Orders.release, -order))
            if order % 2:
                self.deadlines[order] = (at := self.now + HOLD_S * SECOND).timestamp()
                self.call_at(at, Orders.remind, order)
                after_commit(ship_order, order)
            else:
                self.deadlines[order] = 0.0
                self.call_later(timedelta(), Orders.remind, order)
                after_commit(charge_order, order)
            cancel_task(self, after_commit(charge_order, -order))
        return self.placed[order][0]

    @command
    def refuse(self, order: int) -> None:
        after_commit(charge_order, -order)
        raise Rejected("refused")

    @command
    def draw(self, key: int) -> float:
        self._note("draw", key)
        return now()

    @command
    def release(self, order: int) -> None:
        self._note("release", order)

    @command
    def remind(self, order: int) -> None:
        early_s = self.deadlines.pop(order, 0) - self.now.timestamp()
        Promise.TIMER_NOT_EARLY.check(early_s <= 0, f"call_at {early_s} s early")
        self._note("remind", order)

    @on_failure(charge_order)
    @command
    def give_up(self, order: int) -> None:
        self._note("give up", order)

    @command
    def note_shipment(self, order: int) -> None:
        self._note("shipped", order)

    @on_failure(ship_order)
    @command
    def refund(self, order: int) -> None:
        self._note("refund", order)

    @every(PERIOD_S * SECOND)
    @command
    def close_period(self) -> None:
        self._note("period", int(self.now.timestamp() // PERIOD_S))

    @command
    def compute(self, seconds: float) -> None:
        world.sleep(seconds)

    @command
    def sync(self) -> None:
        after_commit(sync_catalog)

    @command
    def exhaust(self) -> None:
        after_commit(exhaust_memory)

    @query
    def count(self) -> int:
        return len(self.placed)

    @query
    def history(self) -> tuple[dict[int, tuple[int, float]], list[tuple[str, int, float]]]:
        return dict(self.placed), list(self.events)

    @query
    def jobs(self) -> list[tuple[str, str]]:
        return [(one.name, one.state) for one in pending_tasks(self) if one.state != "failed"]


_OPTIONS = {"data_name": "Shop", "key_retention": KEY_S * SECOND}


class InEuros(Orders, Machine, **_OPTIONS):
    euros: dict[int, int]

    def _set_price(self, order):
        self.euros[order] = order

    @query
    def prices(self) -> dict[int, int]:
        return {order: 100 * euros for order, euros in self.euros.items()}


class InCents(Orders, Machine, **_OPTIONS):
    cents: dict[int, int]

    @migration("euros", fills="cents")
    def to_cents(self, order: int, old: int) -> None:
        world.sleep(0.2)  # so that faults can meet the migration
        self.cents[order] = self.cents.get(order, 0) + 100 * old

    def _set_price(self, order):
        self.cents[order] = 100 * order

    @query
    def prices(self) -> dict[int, int]:
        return dict(self.cents)


def tasks_on(host):
    return host.service.node._core.manager.machine.state.tasks


class Shop(Workload):
    releases = InEuros, InCents
    strains = faults.burst, faults.burst, faults.outage
    pause_s = 4

    def __init__(self, cluster):
        super().__init__(cluster)
        current().world.shop = self
        self.ended, self.declined, self.shipped = defaultdict(dict), Counter(), Counter()
        self.exhausted, self.attempts, self._starts = 0, [], {}
        self._orders, self._answers, self._is_finishing = count(1), {}, False

    # In the tasks

    @contextmanager
    def running(self, name, most):
        self.attempts.append(attempt := (name, service := current().process, now()))
        self.cluster.note(f"{service.host.name} begins {name}")
        hosts = [
            one.host.name
            for other, one, began_s in self.attempts
            if other == name and not one.is_gone
            if one is service
            or not any(each.may_seem_dead_since(began_s - 10) for each in (one, service))
        ]
        Promise.CONCURRENCY.check(len(hosts) <= most, f"{name} on the hosts {hosts}")
        try:
            yield
        finally:
            self.attempts.remove(attempt)

    def check_rate(self):
        service = current().process
        for other, began_s in self._starts.items():
            if other.is_gone and other.host is service.host:
                continue  # the guide allows one more start after a restart
            if other is service or max(other.host.troubled_s, service.host.troubled_s) < 0:
                gap_s = now() - began_s
                Promise.RATE_LIMIT.check(gap_s > SPACING_S - 0.01, f"a gap of {gap_s:.3f} s")
        self._starts[service] = now()

    def may_end_sync(self):
        # After two crashes, the task may run alone while all others wait for it.
        return self._is_finishing or self.cluster.kills > 1

    # In the clients

    async def begin(self):
        if dice().random() < 0.7:
            await self.cluster.hosts[0].execute("sync")
        elif dice().random() < 0.3:
            with suppress(ConnectionError):
                await self.cluster.hosts[0].execute("exhaust")

    async def step(self):
        ask, order = self.cluster.ask, next(self._orders)
        self._answers[order] = await ask(lambda host: host.execute("place", order))
        known = max(self._answers.values())
        seen = await ask(lambda host: host.query("count"))
        Promise.FRESH_READ.check(seen >= known, f"{seen} of {known} orders")
        if order % 3 == 0:
            await ask(lambda host: self._refuse(host, order))
        elif order % 3 == 1:
            for _ in range(2):
                await ask(lambda host: host.execute("draw", order, key=str(order)))
                await asyncio.sleep(dice().uniform(0, 2))

    async def _refuse(self, host, order):
        with suppress(Rejected):
            await host.execute("refuse", order)

    async def write(self, host, seconds=0.0):
        await host.execute("compute", seconds)

    async def finish(self):
        await asyncio.sleep(12)  # a former holder of the task lease waits before it reports
        await self.cluster.ask(self.check_crash_counts)
        self._is_finishing = True
        for _ in range(50):
            await asyncio.sleep(4)
            jobs = await self.cluster.ask(lambda host: host.query("jobs"))
            placed, events = await self.cluster.ask(lambda host: host.query("history"))
            are_released = len(placed) * 2 <= sum(e[0] in ("release", "remind") for e in events)
            if are_released and {state for _, state in jobs} <= {"parked"}:
                break
        is_parked = ("exhaust_memory", "parked") in jobs
        Promise.QUARANTINE.check(is_parked or not self.exhausted, f"{self.exhausted} crashes")
        Promise.TASK_RUNS.check({state for _, state in jobs} <= {"parked"}, jobs)
        await asyncio.sleep(1)
        await self.check_history(are_tasks_done=len(jobs) == is_parked)

    async def check_crash_counts(self, host):
        await host.query("count")
        # A running task is charged with one crash in advance.
        most = max((deaths - 1 for _, deaths, _ in tasks_on(host).deaths()), default=0)
        kills = self.cluster.kills
        Promise.ONLY_CRASHES_COUNT.check(most <= kills, f"{most} crashes after {kills} kills")

    async def check_history(self, *, are_tasks_done):
        placed, events = None, []
        for host in self.cluster.hosts:
            later = await self.cluster.ask(lambda _, host=host: host.query("history"))
            is_same = placed in (None, later[0]) and later[1][: len(events)] == events
            Promise.SAME_STATE.check(is_same, f"another state on {host.name}")
            placed, events = later
        Promise.DURABLE.check_equal(self._answers, {k: one[0] for k, one in placed.items()})
        prices = await self.cluster.ask(lambda host: host.query("prices"))
        Promise.DEPLOY.check_equal({order: 100 * order for order in placed}, prices)
        times = defaultdict(lambda: defaultdict(list))
        for what, number, at_s in events:
            times[what][number].append(at_s)
        counts = defaultdict(dict, {w: {k: len(v) for k, v in t.items()} for w, t in times.items()})

        for what in "release", "remind":
            Promise.TIMER_ONCE.check_equal(dict.fromkeys(placed, 1), counts[what])
        for order in placed.keys() & times["release"]:
            Promise.TIMER_NOT_EARLY.check_wait(HOLD_S, placed[order][1], times["release"][order][0])
        # The odd orders have `call_at`, which follows the wall clocks.
        for order in (order for order in placed.keys() & times["remind"] if order % 2):
            least_s = HOLD_S - self.cluster.time_error_s
            Promise.TIMER_NOT_EARLY.check_wait(least_s, placed[order][1], times["remind"][order][0])
        Promise.PERIODIC_ONCE.check({*counts["period"].values()} == {1}, counts["period"])
        for draws in times["draw"].values():
            for pair in pairwise(draws):
                Promise.KEY_KEPT.check_wait(KEY_S, *pair)
        for order in (order for order, attempts in self.shipped.items() if attempts == 1):
            steps = [e[0] for e in events if e[1] == order and e[0] in ("shipped", "refund")]
            Promise.OUTCOME_LAST.check(steps != ["refund", "shipped"], f"{steps} for {order}")
        if are_tasks_done:
            missing = placed.keys() - self.ended.keys() - self.shipped.keys()
            Promise.TASK_RUNS.check(not missing, f"no task for the orders {missing}")
            declined = {order: 1 for order in placed if order % 4 == 0}
            Promise.ATTEMPTS.check(all(self.declined[one] >= 2 for one in declined), self.declined)
            Promise.ON_FAILURE_ONCE.check_equal(declined, counts["give up"])
