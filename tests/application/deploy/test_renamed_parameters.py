"""The warning about stored timers that pass an argument to a parameter of another name."""

import json
import logging
import threading

import pytest
from support.applications import builder, program
from support.cli import cli_async
from support.migrations import deployed, rows_of, served, shop
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import ManualClock, connect_async
from dengine_sm.application._model.timer_records import TimerCall
from dengine_sm.application._model.timers import Timers

CENTS = "id: int, cents: int"
EUROS = "id: int, euros: int"
SET = "self.call_later(timedelta(days=1), Shop.fee, 7, 500)\n"
WARNING = (
    "fee: 2 stored timers pass 'cents' to 'euros', by position. Keep the command's parameters "
    "until its timers have run or are cancelled, and add a new command for the new parameters"
)


def release(parameters, more=""):
    return shop(
        f"""{more}
        @command
        def fee(self, {parameters}) -> None:
            RUNS.append({{name: one for name, one in locals().items() if name != "self"}})""",
        "RUNS = []",
    )


def warned(code, rows):
    return [one.partition(", by position")[0] for one in deployed(code, rows).warnings]


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.WARNING, "dengine_sm")
    return lambda: [one for one in caplog.messages if one.startswith("fee:")]


@pytest.mark.parametrize(
    ("parameters", "passed"),
    [
        (CENTS, ""),
        (f"{CENTS}, note: str = ''", ""),
        ("cents: int, id: int", ""),
        ("id: int, tax: int = 0, cents: int = 0", ""),
        ("id: int, cents: float", ""),
        ("id: int, euros: str", ""),  # The deploy is refused.
        ("id: int, euros: float", "'cents' to 'euros'"),
        ("id: int, tax: int = 0, amount: int = 0", "'cents' to 'tax'"),
        ("cents: int, invoice: int", "'id' to 'cents' and 'cents' to 'invoice'"),
    ],
)
def test_only_an_argument_that_gets_another_name_gives_a_warning(parameters, passed):
    observed = warned(release(parameters), rows_of(release(CENTS), SET))

    assert [f"fee: 1 stored timer passes {passed}"] * bool(passed) == observed


def test_a_new_version_gets_the_arguments_by_position():
    old = release(CENTS)
    new = program(
        f"""
        from {old.__name__} import Shop as First
        class Shop(First, version=2):
            @command
            def fee(self, cents: int, id: int) -> None: ...
        """
    )

    [warning] = warned(new, rows_of(old, SET))

    assert warning.endswith("'id' to 'cents' and 'cents' to 'id'")


def test_counts_the_timers_of_all_releases_until_they_are_gone():
    rows = rows_of(release(CENTS), SET)
    for parameters in (f"{CENTS}, note: str = ''", EUROS):
        found = deployed(release(parameters), rows)
        found.machine.do(SET)
        rows = found.rows
    last = release(f"{EUROS}, note: str = ''")

    assert deployed(last, rows).warnings == [WARNING]
    assert "fee: 1 stored timer passes 'euros' to 'cents'" in warned(release(CENTS), rows)
    found.machine.do("del self.timers[1], self.timers[2]")
    assert warned(last, found.rows) == []


def test_counts_failed_retried_and_quarantined_timers():
    old = release(CENTS).Shop()
    old.do(SET * 3)
    timers = old.__scope__.timers
    for number in (1, 2):
        call = timers.pop(number).call
        timers.crashed.add(number, call, timers.signatures[TimerCall.of(call).signature_id], "", 0)
    timers.retry(2)
    timers.park(3, type(old))

    [warning] = deployed(release(EUROS), old.__scope__.commit()).warnings

    assert "3 stored timers pass 'cents' to 'euros', by position (1 failed, " in warning


def test_a_migration_may_replace_the_timers(tmp_path, log):
    old = release(CENTS, "gone: int = 0")
    new = release(
        EUROS,
        f"""@migration("gone", fills=[])
        def renew(self, old: int): self.timers.clear(); {SET}""",
    )

    served(old, tmp_path, SET)
    served(new, tmp_path)

    assert warned(new, rows_of(old, SET)) == log() == []


async def test_plan_and_the_log_warn_before_overdue_timers_run(tmp_path, log):
    old = release(CENTS).Shop
    new = release(EUROS)
    async with builder(old, tmp_path).clock(ManualClock(1000)).build() as node:
        await node.execute(old.do, SET.replace("call_later(", "call_at(self.now + ") * 2)
    words = "plan", "--machine", f"{new.__name__}:Shop", "--target", str(tmp_path), "--json"

    planned = await cli_async(*words, "--fail-on-warning", code=1)
    for _ in range(2):
        async with connect_async(new.Shop, tmp_path) as db, db.serve():
            await db.execute(new.Shop.do, "")

    assert json.loads(planned.stdout)["warnings"] == log() == [WARNING]
    assert new.RUNS == [{"id": 7, "euros": 500}] * 2
    await cli_async(*words, "--fail-on-warning")


async def test_a_start_counts_the_timers_outside_the_event_loop(tmp_path, log, monkeypatch):
    old = release(CENTS).Shop
    async with builder(old, tmp_path).build() as node:
        await node.execute(old.do, SET * 2)
    count = Timers.counts_by_signature
    threads = []

    def watched(timers):
        threads.append(threading.current_thread())
        return count(timers)

    monkeypatch.setattr(Timers, "counts_by_signature", watched)
    async with builder(release(EUROS).Shop, tmp_path).build():
        assert log() == [WARNING]

    [thread] = threads
    assert thread is not threading.current_thread()


@pytest.mark.usefixtures("virtual_time")
async def test_the_new_node_of_a_cluster_warns_once(tmp_path, log):
    old = release(CENTS).Shop
    new = release(EUROS).Shop

    async with Cluster(tmp_path, VirtualStore) as cluster:
        first = await cluster.start(old)
        await first.execute(old.do, SET * 2)
        second = await cluster.start(new)
        await first.stop()
        await second.execute(new.do, "")

    assert log() == [WARNING]
