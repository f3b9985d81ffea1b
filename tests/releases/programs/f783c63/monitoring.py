"""Dashboards and alerts: each metric with its type and labels, and each key of the status.

`monitoring.json` has those that the release gave; with `--record`, it wrote that file.
"""

import json
import sys
from pathlib import Path

from common import served
from prometheus_client.parser import text_string_to_metric_families
from scripts import http, lines
from strict_shop import SENT, Shop
from support.polling import until
from urls import url_of

from dengine_sm import connect

FILE = Path(__file__).with_suffix(".json")
KINDS = {bool: "boolean", int: "number", float: "number", str: "text"}


def keys_in(value, path=""):
    """Yield each key, and the kind of each value that is no null."""
    yield path
    if isinstance(value, dict):
        for key, one in value.items():
            yield from keys_in(one, f"{path}.{key}")
    elif isinstance(value, list):
        for one in value:
            yield from keys_in(one, f"{path}[]")
    elif value is not None:
        yield f"{path}: {KINDS[type(value)]}"


def metrics_in(text):
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            yield f"{sample.name}: {family.type}"
            yield from (f"{sample.name}: {label}" for label in sample.labels)


def use(shop):
    SENT.clear()
    shop.execute(Shop.place, "chair")
    shop.execute(Shop.remind, 7)
    until(lambda: shop.status()["machine"]["timers"]["states"]["failed"])
    until(lambda: SENT and not shop.status()["machine"].get("tasks", {}).get("pending"))


seen = {}
Path("copy").mkdir()
with connect(Shop, "data/", backup="copy/") as shop:
    use(shop)
    seen["directory"] = {*keys_in(shop.status()), *metrics_in(shop.metrics())}
seen["stopped"] = {*keys_in(*lines("status", "--target", "./data"))}
with served("--target", "./data", "--machine", "strict_shop:Shop") as address:
    seen["server"] = {*keys_in(*lines("status", "--target", address))}
    seen["server"] |= {*metrics_in(http(f"http://{address}/metrics")[1].decode())}
    for path in ("livez", "readyz", "status"):
        assert http(f"http://{address}/{path}")[0] == 200, path
with url_of("postgres") as url, connect(Shop, url) as shop:
    use(shop)
    until(lambda: shop.status()["shared_log"]["nodes"])
    seen["url"] = {*keys_in(shop.status()), *metrics_in(shop.metrics())}

if sys.argv[1:] == ["--record"]:
    FILE.write_text(json.dumps({key: sorted(one) for key, one in seen.items()}, indent=0) + "\n")
for place, expected in json.loads(FILE.read_text()).items():
    lost = sorted({*expected} - seen[place])
    assert not lost, f"{place} has lost {', '.join(lost)}"
