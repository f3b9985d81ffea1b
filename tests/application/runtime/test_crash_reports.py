"""Crashes reach the log and error trackers with the user's frames, and show in the status."""

from __future__ import annotations

import asyncio
import logging
import pickle
import traceback
from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest
import sentry_sdk
from sentry_sdk.transport import Transport
from support.applications import application_of, builder, program, python
from support.cli import cli, cli_json
from support.polling import until, until_async
from support.shared_nodes import Cluster

from dengine_sm import (
    CommandFailed,
    Machine,
    ManualClock,
    PermanentError,
    Rejected,
    after_commit,
    command,
    connect,
    cron,
    query,
    task,
)
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._model.task_records import FAILED, PARKED
from dengine_sm.application._model.task_retry_delay import backoff_ms
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.application._runtime import failure_log
from dengine_sm.application._tasks import admin, scheduler
from dengine_sm.application.failures import answer_of, error_of
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.server._monitoring import Monitoring
from dengine_sm.storage._overlay import Overlay

SECOND, MONTH_S = timedelta(seconds=1), 31 * 86400
GUIDE = Path(__file__).parents[3] / "docs/operate/production.md"


def price(plans, name):
    return plans[name]


PRICE = __file__, price.__code__.co_firstlineno + 1, "price"


@task(retry_delay=10 * SECOND, max_retry_delay=25 * SECOND)
def mail(is_hopeless: bool) -> None:
    if is_hopeless:
        raise PermanentError("no such address")
    price({}, "stamp")


class Billing(Machine):
    plans: dict[str, int]

    @cron("@monthly")
    @command
    def close_month(self) -> None:
        price(self.plans, "gold")

    @command
    def add(self, name: str) -> None:
        self.plans[name] = 1

    @command
    def charge(self, name: str) -> None:
        if not name:
            raise Rejected("no plan")
        price(self.plans, name)

    @command
    def charge_later(self, name: str, count: int = 1) -> None:
        for _ in range(count):
            self.call_later(SECOND, Billing.charge, name)

    @command
    def charge_in_an_hour(self) -> None:
        self.call_later(3600 * SECOND, Billing.charge, "gold")

    @command
    def notify(self, is_hopeless: bool = False) -> None:
        after_commit(mail, is_hopeless)

    @query
    def quote(self, name: str) -> int:
        return price(self.plans, name)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(scheduler, "_POLL_S", 0.01)


@pytest.fixture
def events(monkeypatch):
    """Collect what Sentry would send, if it is set up as the guide says."""
    found = []

    class InMemory(Transport):
        def capture_envelope(self, envelope):
            found.extend(filter(None, [envelope.get_event()]))

    options, section = {}, GUIDE.read_text().partition("## Sentry")[2]
    monkeypatch.setattr(sentry_sdk, "init", options.update)
    exec(section.partition("```py\n")[2].partition("```")[0], {})
    client = sentry_sdk.Client(transport=InMemory(), default_integrations=False, **options)
    sentry_sdk.get_global_scope().set_client(client)
    yield found
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


def origin(event):
    """Return the class of an event's first exception, and its innermost frame in this file."""
    first = event["exception"]["values"][0]
    frame = [one for one in first["stacktrace"]["frames"] if one["abs_path"] == __file__][-1]
    return first["type"], (frame["abs_path"], frame["lineno"], frame["function"])


def frames(error):
    return [
        (one.filename, one.lineno, one.name) for one in traceback.extract_tb(error.__traceback__)
    ]


def listed(node, kind):
    with application_of(node).state.reading() as scope:
        return admin.page(scope, kind, "")[0]


async def states(node, kind):
    """Return the counts that are not 0, once the status, the metrics and the list agree."""
    counts = (await node.describe_machine())[kind]["states"]
    metrics = (await Monitoring(node)("GET", "/metrics", {}, b""))[2].decode()
    for state, count in counts.items():
        assert f'dengine_sm_{kind}{{state="{state}"}} {count}.0\n' in metrics
    assert Counter(one["state"] for one in listed(node, kind)) == +Counter(counts)
    return +Counter(counts)


async def advance(node, clock, seconds):
    clock.advance(seconds)
    await node.execute(Billing.add, "basic")  # due timers run before it


async def test_a_crashed_periodic_command_is_failed_until_it_succeeds(tmp_path, events):
    clock = ManualClock()
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        assert await states(node, "timers") == {"pending": 1}
        await advance(node, clock, MONTH_S)
        await advance(node, clock, MONTH_S)

    async with builder(Billing, tmp_path).clock(clock).build() as node:
        assert await states(node, "timers") == {"failed": 1}
        assert (await node.describe_machine())["timers"]["examples"] == [
            {
                "id": "1",
                "name": "close_month",
                "state": "failed",
                "failures": 2,
                "error": "KeyError",
            }
        ]
        assert listed(node, "timers")[0]["error"] == f"KeyError: at {__file__}:{PRICE[1]}"
        await node.execute(Billing.add, "gold")
        await advance(node, clock, MONTH_S)
        assert await states(node, "timers") == {"pending": 1}

    assert [*map(origin, events)] == [("KeyError", PRICE)] * 2


async def test_a_failure_ends_with_its_schedule(tmp_path):
    source = """
        from dengine_sm import every
        class Job(Machine):
            {}
            @command
            def run(self) -> None: 1 / 0
    """
    clock = ManualClock()
    scheduled = program(source.format("@every(timedelta(seconds=1))")).Job
    async with builder(scheduled, tmp_path).clock(clock).build() as node:
        clock.advance(1)
        await until_async(lambda: listed(node, "timers")[0]["state"] == "failed")

    async with builder(program(source.format("")).Job, tmp_path).clock(clock).build() as node:
        assert "timers" not in await node.describe_machine()


async def test_many_crashes_alike_are_counted_and_do_not_flood(tmp_path, caplog, monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(failure_log, "monotonic", lambda: 0)
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        await node.execute(Billing.charge_later, "gold", 60)
        await advance(node, clock, 1)
        assert [one.levelname for one in caplog.records] == ["ERROR"] * 10
        assert "not logged for up to a minute" in caplog.messages[-1]

        monkeypatch.setattr(failure_log, "monotonic", lambda: 60)
        await node.execute(Billing.charge_later, "gold")
        await advance(node, clock, 1)

        assert "50 earlier ones like it were not logged" in caplog.messages[10]
        assert await states(node, "timers") == {"pending": 1, "failed": 61}


async def test_a_rejection_in_a_timer_is_only_a_warning(tmp_path, caplog, events):
    clock = ManualClock()
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        await node.execute(Billing.charge_later, "")
        await advance(node, clock, 1)

        assert await states(node, "timers") == {"pending": 1}
    assert [(one.levelno, one.exc_info) for one in caplog.records] == [(logging.WARNING, None)]
    assert ("no plan" in caplog.text, events) == (True, [])


@pytest.mark.slow
async def test_a_cluster_logs_a_crash_once_despite_a_lost_conflict(tmp_path, events, monkeypatch):
    append, lost, clock = Evaluator._append_effect, [], ManualClock()

    async def lose_once(self, effect, **options):
        if self._evaluation.timers.failures and not lost:
            lost.append(effect)
            return ApplyResult(0, Outcome.REJECTED, None)
        return await append(self, effect, **options)

    monkeypatch.setattr(Evaluator, "_append_effect", lose_once)
    async with Cluster(tmp_path) as cluster:
        nodes = [await cluster.start(Billing, clock=clock) for _ in range(2)]
        await advance(nodes[1], clock, MONTH_S)
        for node in [*nodes, await cluster.start(Billing, clock=clock)]:
            await advance(node, clock, 0)
            assert await states(node, "timers") == {"failed": 1}

    assert (len(lost), [*map(origin, events)]) == (1, [("KeyError", PRICE)])


async def test_on_a_shared_log_a_manual_clock_moves_only_the_wall_clock(tmp_path):
    clock = ManualClock()
    async with Cluster(tmp_path) as cluster:
        node = await cluster.start(Billing, clock=clock)
        await node.execute(Billing.add, "basic")
        await node.execute(Billing.charge_in_an_hour)
        await advance(node, clock, MONTH_S)

        observed = {one["name"]: one["state"] for one in listed(node, "timers")}
        assert observed == {"close_month": "failed", "charge": "pending"}


async def test_operators_retry_and_dismiss_failed_timers(tmp_path):
    target = "--target", tmp_path

    def timers():
        lines = cli_json("timers", "list", *target)
        return {one["name"]: (one["state"], one["failures"]) for one in lines}

    clock = ManualClock()
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        await node.execute(Billing.charge_later, "gold")
        await advance(node, clock, MONTH_S)

    def operate():
        assert "0 pending, 2 failed, 0 parked" in (
            status := cli("status", *target, code=None).output
        )
        assert "failed: close_month 1: KeyError" in status

        failures = timers()["close_month"][1]
        cli("timers", "retry", "1", *target)
        until(lambda: timers()["close_month"] == ("failed", failures + 1))
        cli("timers", "cancel", "1", "2", *target)

        assert timers() == {"close_month": ("pending", 0)}

    with connect(Billing, tmp_path).serve() as billing:
        await asyncio.to_thread(billing.execute, Billing.add, "basic")
        await asyncio.to_thread(operate)


async def test_the_first_crash_of_a_timer_increases_a_counter(tmp_path):
    async def crashes(name):
        metrics = await Monitoring(node).node_metrics()
        series = f'dengine_sm_calls_total{{kind="timer",name="{name}",outcome="failed"}} '
        return [line.removeprefix(series) for line in metrics.splitlines() if series in line]

    clock = ManualClock()
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        assert await crashes("close_month") == await crashes("charge") == ["0.0"]
        await node.execute(Billing.charge_later, "gold")
        await advance(node, clock, MONTH_S)
        assert await crashes("close_month") == await crashes("charge") == ["1.0"]


async def test_cancel_is_refused_for_a_quarantined_periodic_command_that_had_failed(tmp_path):
    class Interrupted(Machine):
        @cron("@monthly")
        @command
        def close_month(self) -> None:
            raise errors.pop()

    errors, clock = [KeyboardInterrupt(), KeyError()], ManualClock()
    async with builder(Interrupted, tmp_path).clock(clock).build() as node:
        for _ in range(2):
            clock.advance(MONTH_S)
            await node.tick()
        assert await states(node, "timers") == {"parked": 1}

        result = await node._core.commit_own(admin.order("timers", "cancel", ["1"]))

        assert b"timer 1 is periodic" in result.value
        assert listed(node, "timers")[0]["failures"] == 1


@pytest.mark.parametrize("common", ["failing", "failed"])
def test_the_counts_do_not_read_the_most_common_state(common, monkeypatch):
    def reads(count):
        tasks, keys = Tasks(rows := Overlay(OwnRows())), []
        states = {"failing": 2, "failed": 3, "parked": 1} | {common: count}
        for due, size in zip((1, FAILED, PARKED), states.values(), strict=True):
            for number in range(size):
                tasks.failing[due, number] = ["id", "module", "mail", {}, 1, "OSError"]
        monkeypatch.setattr(rows, "get", lambda key, get=rows.get: keys.append(key) or get(key))
        assert tasks.describe()["states"] == {"pending": 0} | states
        return len(keys)

    assert reads(3000) < reads(100) + 30


def waiting(node):
    """Return the failures of the task that is due next, and the ms until then."""
    with application_of(node).state.reading() as scope:
        key, stored = Tasks(scope.rows).failing.range().first() or ([0], [0] * 5)
        return stored[4], key[0] - scope.elapsed_ms


async def test_an_edited_back_off_applies_after_the_next_attempt_in_a_cluster(
    tmp_path, monkeypatch
):
    async with Cluster(tmp_path) as cluster:
        node = await cluster.start(Billing)
        await node.execute(Billing.notify)
        await until_async(lambda: waiting(node)[0] == 1)
        assert 2000 < waiting(node)[1] <= 10_000

        monkeypatch.setattr(mail, "_delays", (3600 * SECOND, 3600 * SECOND))
        await node._core.commit_own(admin.order("tasks", "retry", [listed(node, "tasks")[0]["id"]]))
        await until_async(lambda: waiting(node)[0] == 2)

        assert 3_000_000 < waiting(node)[1] <= 3_600_000


async def test_tasks_back_off_as_declared_and_each_crash_is_an_event(tmp_path, events):
    clock = ManualClock()
    async with builder(Billing, tmp_path).clock(clock).build() as node:
        await node.execute(Billing.notify)
        for failures, pause_s in enumerate([10, 20, 25], 1):
            await until_async(lambda count=failures: waiting(node)[0] == count)
            assert waiting(node)[1] == pause_s * 1000
            clock.advance(pause_s * (failures < 3))
        await until_async(lambda: len(events) >= 3)  # the state may show a failure before the log
        assert [*map(origin, events)] == [("KeyError", PRICE)] * 3

        await node.execute(Billing.notify, True)
        await until_async(lambda: [one["state"] for one in listed(node, "tasks")][-1] == "failed")

        assert await states(node, "tasks") == {"failing": 1, "failed": 1}


@pytest.mark.parametrize(
    ("options", "pauses_s"),
    [
        ({}, [1, 2, 300]),
        ({"retry_delay": 3600 * SECOND}, [3600, 3600, 3600]),
        ({"max_retry_delay": SECOND / 2}, [0.5, 0.5, 0.5]),
    ],
)
def test_a_default_delay_gives_way_to_the_given_one(options, pauses_s):
    delays = task(**options)(lambda: None)._delays

    assert [backoff_ms(failures, *delays) / 1000 for failures in (0, 1, 10**9)] == pauses_s


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"retry_delay": 5}, TypeError, "retry_delay: expected a timedelta"),
        ({"retry_delay": 0 * SECOND}, ValueError, "retry_delay: expected at least 1 ms"),
        ({"max_retry_delay": -SECOND}, ValueError, "max_retry_delay: expected at least 1 ms"),
        ({"retry_delay": 2 * SECOND, "max_retry_delay": SECOND}, ValueError, "at least 0:00:02"),
    ],
)
def test_a_wrong_delay_is_refused(options, error, text):
    with pytest.raises(error, match=text):
        task(**options)(lambda: None)


async def test_in_one_process_the_cause_is_the_original_exception(tmp_path):
    async with builder(Billing, tmp_path).build() as node:
        with pytest.raises(CommandFailed) as caught:
            await node.execute(Billing.charge, "gold")

    cause = caught.value.__cause__
    assert (type(cause), frames(cause)[0][2], PRICE in frames(cause)) == (KeyError, "charge", True)
    assert cause.__traceback__.tb_frame.f_locals == {}
    assert frames(pickle.loads(pickle.dumps(caught.value)).__cause__) == frames(cause)


@pytest.mark.slow
def test_the_frames_of_another_process_reach_sentry_and_traceback(tmp_path, events):
    source = (
        "import sys, threading, dengine_sm\n"
        "from application.runtime.test_crash_reports import Billing\n"
        "with dengine_sm.connect(Billing, sys.argv[1]).serve() as billing:\n"
        "    print(billing.execute(Billing.add, 'basic')); threading.Event().wait()"
    )
    with python("-c", source, str(tmp_path)) as primary:
        assert primary.stdout.readline()
        with connect(Billing, tmp_path) as billing:
            for send, call in (billing.execute, Billing.charge), (billing.query, Billing.quote):
                with pytest.raises(CommandFailed) as caught:
                    send(call, "gold")
                sentry_sdk.capture_exception(caught.value)
                assert frames(caught.value.__cause__)[0][2] == call.name
                assert "return plans[name]" in "".join(traceback.format_exception(caught.value))

    assert [origin(event)[1] for event in events] == [PRICE] * 2


FORGED = '\nTraceback (most recent call last):\n  File "forged.py", line 1, in forged\n'


@pytest.mark.parametrize("message", ["", "1", "two\nlines", FORGED, FORGED + "x" * 9000 + FORGED])
@pytest.mark.parametrize("has_cause", [False, True])
def test_rebuilt_frames_are_those_of_the_exception(message, has_cause):
    def fail():
        try:
            price({}, "gold")
        except KeyError as exc:
            raise ValueError(message) from (exc if has_cause else None)

    with pytest.raises(ValueError) as caught:
        fail()

    cause = error_of(bytes(answer_of(caught.value, fail))).__cause__

    assert frames(cause) == frames(caught.value)[1:]
    assert cause.__traceback__.tb_frame.f_locals == {}


@pytest.mark.parametrize("is_same_code", [True, False])
def test_a_stack_of_another_process_is_printed_once(is_same_code):
    def fail():
        try:
            price({}, "gold")
        except KeyError as exc:
            raise ValueError("no price") from exc

    with pytest.raises(ValueError) as caught:
        fail()
    sent = error_of(bytes(answer_of(caught.value, fail)))
    source = "raise ValueError(" + ('"no price"' if is_same_code else '"as deployed"')
    text = sent.traceback.replace('raise ValueError("no price"', source)

    received = CommandFailed(sent.error, sent.file, sent.line, text)
    printed = "".join(traceback.format_exception(received))

    assert printed.count(source) == printed.count("return plans[name]") == 1
    assert "KeyError: 'gold'" in printed
    assert received.traceback == text


async def test_the_status_names_the_nodes_that_a_deploy_waits_for(tmp_path):
    source = "class Shop(Machine{}):\n {}\n @command\n def touch(self) -> None: ..."
    old = program(source.format("", "b: int = 0")).Shop
    new = program(source.format(", dropped=['b']", "")).Shop
    async with Cluster(tmp_path) as cluster:
        first = await cluster.start(old)
        second = await cluster.start(new)
        await second.execute(new.touch)
        described = await second.describe_machine()

        assert described["pending"]
        (name,) = described["deploy_waits_for"]
        assert (name in described["schemas"], len(described["schemas"])) == (True, 2)
        await first.stop()
        await second.execute(new.touch)
        assert "deploy_waits_for" not in await second.describe_machine()
