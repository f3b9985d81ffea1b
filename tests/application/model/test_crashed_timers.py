"""A one-off timer that crashes is kept with its arguments, until it is retried or cancelled."""

from __future__ import annotations

import json
import uuid
from contextlib import suppress
from datetime import timedelta
from typing import Annotated

import pytest
from releases.processes import unpacked
from support.applications import application_of, builder, node_of, program, rows_of
from support.cli import cli, cli_json
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.shared_nodes import Cluster

from dengine_sm import Machine, ManualClock, Rejected, Secret, Timer, command, connect, query
from dengine_sm.application._model import failed_timers
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._model.timers import Timers
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.application._tasks import admin
from dengine_sm.application.failures import CommandFailed
from dengine_sm.cli import _tasks_timers
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Purpose, Role
from dengine_sm.storage._overlay import Overlay

errors = {}
"""What the timer of an account raises."""


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(admin, "_PAGE_ITEMS", 4)
    monkeypatch.setattr(_tasks_timers, "_IDS_PER_COMMIT", 7)
    errors.clear()
    errors["ann"] = KeyError


class Billing(Machine):
    invoices: list[str]

    @command
    def plan(self, accounts: list[str]) -> list[Timer]:
        return [self.call_later(timedelta(), Billing.bill, one, "1234") for one in accounts]

    @command
    def bill(self, account: str, pin: Annotated[str, Secret]) -> None:
        self.invoices.append(account)
        if account in errors:
            raise errors[account](account)

    @command
    def poll(self) -> None:
        self.call_later(timedelta(hours=1), Billing.poll)
        self.bill("ann", "")

    @command
    def begin_polling(self) -> None:
        self.call_later(timedelta(), Billing.poll)

    @command
    def withdraw(self, timer: Timer, how: str) -> bool:
        if how == "cancel":
            return self.cancel(timer)
        if how == "clear":
            self.timers.clear()
        elif how == "pop":
            return self.timers.pop(timer, False)
        with suppress(KeyError):
            if how == "del":
                del self.timers[timer]
                return True
        return False

    @command
    def withdraw_and_fail(self, timer: Timer) -> None:
        self.cancel(timer)
        raise Rejected("no")

    @command
    def move(self, source: Timer, target: Timer) -> None:
        self.timers[target] = self.timers.pop(source)

    @command
    def plan_for_tomorrow(self, account: str) -> Timer:
        return self.call_later(timedelta(days=1), Billing.bill, account, "")

    @command
    def billed(self) -> list[str]:
        """A command, so that the due timers run first."""
        return self.invoices

    @query
    def pending(self) -> tuple[int, list[int]]:
        return len(self.timers), [*self.timers]


def listed(node):
    found, cursor = [], ""
    with application_of(node).state.reading() as scope:
        while cursor is not None:
            items, cursor = admin.page(scope, "timers", cursor)
            found += items
    return found


def states(node):
    return [(int(one["id"]), one["state"], one["failures"]) for one in listed(node)]


async def order(node, action, *numbers):
    """Return why it was refused, if so."""
    result = await node._core.commit_own(admin.order("timers", action, [*map(str, numbers)]))
    return (result.value or b"").decode()


async def crash(node, *accounts):
    await node.execute(Billing.plan, [*accounts] or ["ann"])
    await node.execute(Billing.billed)


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("is_running", [True, False])
def test_one_command_retries_all_failed_timers(tmp_path, is_running):
    accounts, target = [f"account {n}" for n in range(50)], ("--target", tmp_path)
    errors.update(dict.fromkeys(accounts[20:], KeyError))
    with connect(Billing, tmp_path).serve() as billing:
        billing.execute(Billing.plan, accounts)
        billing.execute(Billing.plan_for_tomorrow, "bob")
        assert billing.execute(Billing.billed) == accounts[:20]
        *failed, later = cli_json("timers", "list", *target)
        assert "1 pending, 30 failed, 0 parked" in cli("status", *target).output
        errors.clear()
        if is_running:
            retried = cli_json("timers", "retry", "--failed", *target)
    if not is_running:
        retried = cli_json("timers", "retry", "--failed", *target)

    with connect(Billing, tmp_path).serve() as billing:
        assert billing.execute(Billing.billed) == accounts
        assert cli_json("timers", "retry", "--failed", *target) == []
        assert "no timer '21'" in cli("timers", "retry", 21, *target, code=5).output
        assert [one["id"] for one in cli_json("timers", "list", *target)] == [later["id"]]
    assert [json.loads(one["arguments"]["account"]) for one in failed] == accounts[20:]
    assert "1234" not in str([one["arguments"] for one in failed])
    assert retried == [{"id": one["id"], "result": "retried"} for one in failed]
    runs = cli_json("history", "--command", "bill", "--limit", 0, *target)
    calls = [call for one in runs for call in one["calls"] if call["kind"] == "timer"]
    last = [one["outcome"] for one in calls if one["arguments"]["account"] == accounts[-1]]
    assert sorted(last) == ["failed", "succeeded"]
    cli("verify", *target)


@pytest.mark.parametrize("words", [[], ["1", "--failed"]])
def test_either_ids_or_all_failed_timers_are_named(words, tmp_path):
    result = cli("timers", "cancel", *words, "--target", tmp_path, code=2)

    assert "expected either IDs or --failed" in result.output


async def test_a_timer_that_crashes_again_stays_failed_with_its_count(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        for failures, error in enumerate([OSError, ValueError], 2):
            errors["ann"] = error
            await order(node, "retry", 1)

            assert await node.execute(Billing.billed) == []
            assert states(node) == [(1, "failed", failures)]
            assert listed(node)[0]["error"].startswith(f"{error.__name__}: at {__file__}:")


async def test_a_rejection_ends_a_retried_timer(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        errors["ann"] = Rejected

        await order(node, "retry", 1)

        assert (await node.execute(Billing.billed), states(node)) == ([], [])


async def test_a_retried_timer_keeps_its_count_in_quarantine(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        for error, expected in (KeyboardInterrupt, (1, "parked", 1)), (OSError, (1, "failed", 2)):
            errors["ann"] = error
            await order(node, "retry", 1)
            await node.execute(Billing.billed)

            assert states(node) == [expected]


async def test_one_wrong_id_retries_none(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        errors.clear()

        assert await order(node, "retry", 1, 2) == "no timer '2'; nothing was changed"
        assert await node.execute(Billing.billed) == []


async def test_a_retry_resumes_a_timer_that_schedules_itself(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await node.execute(Billing.begin_polling)
        await node.execute(Billing.billed)
        assert states(node) == [(1, "failed", 1)]
        errors.clear()

        await order(node, "retry", 1)

        assert await node.execute(Billing.billed) == ["ann"]
        assert states(node) == [(2, "pending", 0)]


@pytest.mark.parametrize("how", ["cancel", "pop", "del", "clear"])
async def test_the_program_does_not_see_a_crashed_timer_but_can_cancel_it(tmp_path, how):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        assert await node.query(Billing.pending) == (0, [])
        with pytest.raises(Rejected):
            await node.execute(Billing.withdraw_and_fail, 1)
        assert states(node) == [(1, "failed", 1)]

        assert await node.execute(Billing.withdraw, 1, how) is False

        assert "no timer '1'" in await order(node, "retry", 1)
        assert "timers" not in await node.describe_machine()
        await crash(node)
        assert states(node) == [(2, "failed", 1)]


async def test_a_timer_that_the_program_sets_again_is_not_failed(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)

        await node.execute(Billing.move, await node.execute(Billing.plan_for_tomorrow, "ann"), 1)

        assert states(node) == [(1, "pending", 0)]


SHOP = """
    @dataclasses.dataclass
    class Order:
        {fields}

    class Shop(Machine):
        seen: list[str]

        @command
        def look(self) -> list[str]:
            return self.seen
"""
SHIP = """
        @command
        def plan(self) -> None:
            self.call_later(timedelta(), Shop.ship, Order("chair"), 2)

        @command
        def ship(self, order: Order, {parameters}) -> None:
            {body}
"""
SEEN = "self.seen.append(repr((order, count)))"


def shop_source(body=SEEN, parameters="count: int", fields="item: str"):
    """Without a body, the class has no command `ship`."""
    return (SHOP + (SHIP if body else "")).format(body=body, parameters=parameters, fields=fields)


def shop(*args, **kwargs):
    return program(shop_source(*args, **kwargs)).Shop


def crash_shipping(directory):
    with connect(broken := shop("1 / 0"), directory).serve() as app:
        app.execute(broken.plan)
        app.execute(broken.look)


def look(cls, directory):
    with connect(cls, directory).serve() as app:
        return app.execute(cls.look)


def test_the_arguments_follow_edits_of_their_types(tmp_path):
    crash_shipping(tmp_path)
    fields = 'name: Annotated[str, StoredAs("item")]; rush: bool = False'
    edited = shop(parameters="count: float | None, note: str = ''", fields=fields)
    assert look(edited, tmp_path) == []  # the edit alone does not run it

    cli("timers", "retry", 1, "--target", tmp_path)

    assert look(edited, tmp_path) == ["(Order(name='chair', rush=False), 2.0)"]


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ({"body": ""}, "(there is no command ship)"),
        ({"parameters": "count: int, to: str"}, "missing a required argument: 'to'"),
        ({"parameters": "count: bytes"}, "ship(count) of a timer"),
    ],
)
def test_code_that_cannot_run_a_crashed_timer_starts_and_refuses_the_retry(tmp_path, edit, reason):
    crash_shipping(tmp_path)
    retry = "timers", "retry", "--target", tmp_path
    with connect(other := shop(**edit), tmp_path).serve() as app:
        app.execute(other.look)
        refusal = cli(*retry, 1, code=5).output
        (skipped,) = cli_json(*retry, "--failed", code=1)

    assert "timer 1 cannot run on the service's code" in refusal
    assert reason in refusal
    assert (skipped["result"], reason in skipped["reason"]) == ("skipped", True)
    assert reason in cli(*retry, 1, code=5).output  # without a node, and without the code
    assert look(shop(), tmp_path) == []
    cli(*retry, 1)
    assert look(shop(), tmp_path) == ["(Order(item='chair'), 2)"]


async def test_a_crashed_timer_needs_its_version_until_it_has_run(tmp_path):
    second = """
        class NewShop(Shop, version=2):
            @command
            def ship(self, order: Order, count: int) -> None:
                self.seen.append(order.item)

            @command
            def remind(self) -> None:
                self.call_later(timedelta(days=1), NewShop.look)
    """
    code, clock = program(shop_source("1 / 0"), second), ManualClock()
    async with builder(code.Shop, tmp_path).clock(clock).build() as node:
        await node.execute(code.Shop.plan)
        await node.execute(code.Shop.look)
    async with builder(code.NewShop, tmp_path).clock(clock).build() as node:
        await node.execute(code.NewShop.remind)
        assert (await node.describe_machine())["oldest_needed"] == 1

    temporary = build_as(
        Role(purpose=Purpose.TEMPORARY), builder(code.NewShop, tmp_path).clock(clock)
    )
    async with temporary:
        assert await order(temporary, "retry", 1) == ""
        assert (await temporary.describe_machine())["oldest_needed"] == 1

    async with builder(code.NewShop, tmp_path).clock(clock).build() as node:
        assert await node.execute(code.NewShop.look) == ["chair"]
        assert (await node.describe_machine())["oldest_needed"] == 2


def test_cancelling_and_a_purge_erase_the_arguments(tmp_path):
    def is_on_disk():
        files = [one for one in tmp_path.rglob("*") if one.is_file()]
        return any(b"Ann Onymous" in one.read_bytes() for one in files)

    errors["Ann Onymous"], target = KeyError, ("--target", tmp_path)
    with connect(Billing, tmp_path).serve() as billing:
        billing.execute(Billing.plan, ["Ann Onymous"])
        billing.execute(Billing.billed)
        cli("purge", "--yes", *target)
        assert is_on_disk()
        assert 'bill(account="Ann Onymous"' in cli("timers", "list", *target).output

        cli("timers", "cancel", "--failed", *target)
        cli("purge", "--yes", *target)

    assert not is_on_disk()


async def test_a_cluster_runs_a_retry_once_despite_lost_conflicts(tmp_path, monkeypatch):
    append, lost = Evaluator._append_effect, []

    async def lose_every_other_run(self, effect, **options):
        if self._evaluation.timers.metrics:
            lost.append(len(lost) % 2 == 0)
            if lost[-1]:
                return ApplyResult(0, Outcome.REJECTED, None)
        return await append(self, effect, **options)

    monkeypatch.setattr(Evaluator, "_append_effect", lose_every_other_run)
    async with Cluster(tmp_path) as cluster:
        nodes = [await cluster.start(Billing) for _ in range(2)]
        await crash(nodes[0])
        assert states(nodes[0]) == [(1, "failed", 1)]
        errors.clear()

        assert await order(await cluster.start(Billing, is_temporary=True), "retry", 1) == ""

        for node in nodes:
            assert (await node.execute(Billing.billed), states(node)) == (["ann"], [])
    assert lost.count(True) >= 2


async def test_no_row_is_left_of_the_timers_and_none_grows(tmp_path):
    async with node_of(Billing, tmp_path) as node:
        await crash(node)
        await order(node, "cancel", 1)
        before = rows_of(node)

        await crash(node, *["ann"] * 300)
        assert max(map(len, rows_of(node).values())) < 100 + len(__file__)
        await order(node, "cancel", *range(2, 302))

        assert rows_of(node).keys() == before.keys()


def test_a_crash_and_the_status_read_the_same_however_many_have_crashed(monkeypatch):
    def reads(count):
        timers, keys = Timers(rows := Overlay(OwnRows())), []
        call, error = timers.call_of(Billing.poll, ()), CommandFailed("KeyError", "a.py", 1, "")
        for number in range(1, count):
            failed_timers.record(rows, number, call, error, 0)
        monkeypatch.setattr(rows, "get", lambda key, get=rows.get: keys.append(key) or get(key))
        failed_timers.record(rows, count, call, error, 0)
        assert failed_timers.describe(rows)["states"]["failed"] == count
        assert timers.crashed.versions() == [1]
        return len(keys)

    assert reads(1000) == reads(10)


def look_with(release, source, location, *calls):
    """Start a class on an earlier release; return what `look` does."""
    script = (
        "import dataclasses, json, sys\nfrom datetime import timedelta\n"
        "from dengine_sm import Machine, command, connect\n"
        f"if True:{source}\nwith connect(Shop, sys.argv[1]) as app:\n"
        "    for name in sys.argv[2:]: app.execute(getattr(Shop, name))\n"
        "    print(json.dumps(app.execute(Shop.look)))"
    )
    finished = release.run("-c", script, location, *calls)
    assert finished.returncode == 0, finished.stderr
    return json.loads(finished.stdout)


@pytest.mark.slow
def test_the_timers_that_0_4_0_has_deleted_do_not_hold_up_the_others(tmp_path):
    release, data = unpacked(tmp_path, "117e0d6"), tmp_path / "data"
    look_with(release, shop_source("1 / 0"), data, "plan", "plan")
    crash_shipping(data)
    target = "--target", data

    assert "0.4.0 kept no arguments" in cli("timers", "retry", 1, *target, code=5).output
    retried = cli_json("timers", "retry", "--failed", *target, code=1)

    assert [(one["id"], one["result"]) for one in retried] == [("1", "skipped"), ("3", "retried")]
    assert len(look(shop(), data)) == 1
    assert [one["failures"] for one in cli_json("timers", "list", *target)] == [2]
    cli("timers", "cancel", "--failed", *target)
    assert cli_json("timers", "list", *target) == []


@pytest.mark.slow
def test_a_retry_on_a_shared_log_needs_no_code(tmp_path, request, monkeypatch):
    dsn = request.getfixturevalue("postgres_dsn")
    url = f"{dsn}{'&' if '?' in dsn else '?'}schema=s{uuid.uuid4().hex}"
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    crash_shipping(url)
    assert look(shop(), url) == []

    assert cli_json("timers", "retry", "--failed", "--target", url) == [
        {"id": "1", "result": "retried"}
    ]

    assert len(look(shop(), url)) == 1
    assert cli_json("timers", "list", "--target", url) == []
