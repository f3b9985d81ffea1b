"""What sleeps while a connection is idle wakes up when there is work."""

import asyncio
import threading

import pytest
from support.polling import until

from dengine_sm import Machine, command, connect, query
from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm._connect.application import query_metrics
from dengine_sm._connect.calls import grpc_calls
from dengine_sm.application._runtime import watchdog

RELEASED = threading.Event()


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> None:
        self.sold += 1

    @command
    def stall(self) -> None:
        RELEASED.wait(60)

    @query
    def total(self) -> int:
        return self.sold


async def test_the_ticks_of_a_loop_coincide(monkeypatch):
    loop, ends = asyncio.get_running_loop(), []
    with monkeypatch.context() as patch:
        for now_s in (100.0, 100.3, 107.9):
            patch.setattr(loop, "time", lambda now_s=now_s: now_s)
            assert 0.002 <= until_tick(0.5) <= until_tick(1.0) + 1e-6 <= 1.003
            ends.append(now_s + until_tick(1.0))

    assert all(end - ends[0] == pytest.approx(round(end - ends[0]), abs=1e-6) for end in ends)


@pytest.mark.slow
def test_a_sleeping_watchdog_reports_a_long_command(tmp_path, monkeypatch):
    sleeping = []
    sleep = watchdog.Watchdog._sleep
    monkeypatch.setattr(watchdog.Watchdog, "_sleep", lambda dog: (sleeping.append(dog), sleep(dog)))
    monkeypatch.setattr(watchdog, "_POLL_S", 0.01)
    monkeypatch.setattr(watchdog, "_FIRST_REPORT_S", 0.01)
    reported = []

    def report(text, name, *_, **__):
        reported.append(name)
        if name == "stall":
            RELEASED.set()

    monkeypatch.setattr(watchdog.logger, "error", report)
    RELEASED.clear()
    with connect(Shop, tmp_path, timeout_s=120).serve() as shop:
        shop.execute(Shop.sell)
        until(lambda: sleeping and sleeping[-1].is_asleep)

        shop.execute(Shop.stall)

    assert "stall" in reported


@pytest.mark.slow
def test_a_standby_reports_each_query_that_follows_a_pause(tmp_path, monkeypatch):
    call = grpc_calls.call_service
    monkeypatch.setattr(query_metrics, "_REPORT_S", 0.01)
    monkeypatch.setattr(
        grpc_calls,
        "call_service",
        lambda *args, timeout_s=None, **options: call(*args, **options),
    )

    def counted():
        lines = primary.metrics().splitlines()
        return sum(float(one.split()[-1]) for one in lines if "_count{" in one and '"total"' in one)

    with connect(Shop, tmp_path).serve() as primary, connect(Shop, tmp_path).serve() as standby:
        primary.execute(Shop.sell)
        for count in (1, 2, 3):
            standby.query(Shop.total)

            until(lambda count=count: counted() == count)
