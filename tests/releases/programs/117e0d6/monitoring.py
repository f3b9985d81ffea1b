"""The metrics that alerts use, the status, a failed timer, and the dashboard."""

import asyncio
import json
import subprocess

from common import DENGINE_SM
from prometheus_client import CollectorRegistry
from scripts import has, http, lines, raises
from shop import Shop
from support.polling import until

from dengine_sm import CommandFailed, Rejected, connect, connect_async

registry = CollectorRegistry()


def metric(metric_name, /, **labels):
    return registry.get_sample_value(f"dengine_sm_{metric_name}", labels)


async def awaited():
    async with connect_async(Shop, "data/") as shop:
        assert "\netcd_server_has_leader 1" in await shop.metrics()
        assert (await shop.status())["last_applied"]["index"] > 0


with connect(Shop, "data/") as shop:
    registry.register(shop.collector())
    shop.execute(Shop.place, "chair")
    shop.execute(Shop.remind, 7)
    raises(Rejected, shop.execute, Shop.place, "")
    assert raises(CommandFailed, shop.execute, Shop.cancel, 7).__cause__
    shop.query(Shop.items)

    until(lambda: metric("calls_total", kind="query", name="items", outcome="ok") == 1)
    until(lambda: metric("timers", state="failed") == 1)
    for kind, name, outcome in (
        ("command", "place", "ok"),
        ("command", "place", "rejected"),
        ("command", "cancel", "failed"),
        ("timer", "cancel", "failed"),
    ):
        assert metric("calls_total", kind=kind, name=name, outcome=outcome) == 1, (name, outcome)
    assert metric("call_duration_seconds_count", kind="command", name="place") == 2
    assert metric("command_duration_seconds_bucket", le="+Inf") > 0
    assert metric("up") == 1 and metric("free_bytes") > 0
    for state in ("pending", "failing", "failed", "parked"):
        assert metric("tasks", state=state) == 0, state
    assert metric("tasks_pending") == metric("tasks_failing") == 0
    assert "\ndengine_sm_up 1" in shop.metrics()

    target = "--target", "./data"
    for status in (shop.status(), *lines("status", *target)):
        timers = has(status, running=True, failure=None, backup=None)["machine"]["timers"]
        has(timers["states"], pending=0, failed=1, parked=0)
        has(*timers["examples"], "id", name="cancel", state="failed", failures=1, error="KeyError")
    timer = has(*lines("timers", "list", *target), name="cancel", state="failed", failures=1)
    assert "KeyError" in timer["error"], timer
    has(*lines("timers", "cancel", timer["id"], *target), result="cancelled")
    until(lambda: metric("timers", state="failed") == 0)

    command = [*DENGINE_SM, "dashboard", *target, "--listen", "127.0.0.1:0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dashboard:
        try:
            assert http(json.loads(dashboard.stdout.readline())["url"])[0] == 200
        finally:
            dashboard.kill()

asyncio.run(awaited())
