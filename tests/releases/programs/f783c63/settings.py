"""`backend=`, `run_tasks=`, a variable in `[log] url`, and timers that crash and are retried."""

import json
import os
from pathlib import Path

from scripts import has, lines, logged
from strict_shop import SENT, Shop
from support.polling import until
from urls import url_of

from dengine_sm import connect

with connect(Shop, "data/", backend="sqlite", run_tasks=False) as shop:
    shop.execute(Shop.place, "chair")
    assert has(shop.status(), backend="Shop on sqlite")["machine"]["tasks"]["pending"] == 1
os.environ["DENGINE_SM__NODE__RUN_TASKS"] = "false"
with connect(Shop, "data/", run_tasks=True) as shop:
    shop.execute(Shop.place, "desk")
assert SENT == []
del os.environ["DENGINE_SM__NODE__RUN_TASKS"]
with connect(Shop, "data/", readonly=True) as report:
    assert report.query(Shop.items) == ["chair", "desk"]

with connect(Shop, "data/") as shop, logged("dengine_sm.application", "ERROR") as errors:
    has(shop.status(), backend="Shop on sqlite")  # the directory keeps it
    until(lambda: sorted(SENT) == ["chair", "desk"])
    shop.execute(Shop.remind, 3)
    shop.execute(Shop.remind, 4)
    until(lambda: shop.status()["machine"]["timers"]["states"]["failed"] == 2)
    until(lambda: [one.exc_info[0] for one in errors] == [KeyError, KeyError])
    shop.execute(Shop.place, "lamp")
    target = "--target", "./data"
    timers = lines("timers", "list", *target)
    for timer, id in zip(timers, (3, 4), strict=True):
        has(timer, "id error", name="cancel", state="failed", failures=1)
        assert json.loads(timer["arguments"]["id"]) == id and not timer.get("cannot_retry")
    assert len(lines("timers", "retry", "--failed", *target)) == 2
    until(lambda: shop.query(Shop.items) == ["chair", "desk"])
    has(*lines("timers", "cancel", "--failed", *target), id=timers[1]["id"], result="cancelled")

with url_of("postgres") as os.environ["DATABASE_URL"]:
    Path("node.toml").write_text('log.url = "$DATABASE_URL"\nserver.enabled = false\n')
    with connect(Shop, "node.toml", backend="lmdb") as shop:
        assert shop.execute(Shop.place, "chair") == 1
        has(shop.status(), backend="Shop on lmdb")
