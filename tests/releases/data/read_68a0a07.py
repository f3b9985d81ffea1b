"""Prints what a case of release 0.9.0 in the working directory holds.

    python read_68a0a07.py CASE all [URL OF THE LOG]

`expected.json` is what `read` returned for a twin that got the same commands, and was never
stopped.

| A word in the case's name | Meaning |
|---|---|
| `invoices` | tasks run, wait for a slot, have raised `RetryAfter`, or have failed for good |
| `array` | `load` has stored its bookmark in the middle of a JSON array |
| `killed` | the process was killed while 150 tasks ran |
| `backup` | only the continuous backup is kept |

The archive has a shared log in the same forms as that of 0.4.0.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

import invoices
from invoices import Invoices
from support.cli import cli, cli_async
from support.polling import until

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm.client import Client
from dengine_sm.config import BackupSection, LogSection, NodeSection, ServerSection
from dengine_sm.server import NodeServer

FAILED = {"collect failed 1": 3}


def config_of(case, url):
    sections = {"node": NodeSection(data_dir=Path("data"), require_data=True)}
    if url:
        sections["node"] = NodeSection("one", Path("cache/one").resolve())
        sections["log"] = LogSection(url=url, create=False)
    if "backup" in case:
        sections["backup"] = BackupSection("./backup", auto_restore=True, interval_s=0.05)
    return NodeConfig(server=ServerSection(listen="127.0.0.1:0"), **sections)


def read_invoices(config):
    target = "--target", str(config.node.data_dir)
    with connect(Invoices, config).serve() as service:
        seen = {"tasks": service.query(Invoices.tasks), "reviews": service.query(Invoices.reviewed)}
        seen["failed timers"] = service.status()["machine"]["timers"]["states"]["failed"]
        service.execute(Invoices.repair)
        cli("timers", "retry", "--failed", *target)
        until(lambda: len(service.query(Invoices.reviewed)) == 3)

        invoices.RELEASED.set()
        until(lambda: service.query(Invoices.tasks) == FAILED | {"collect failing 0": 2})
        seen["mails"] = len({*invoices.ENDED})

        invoices.ENDED.clear()
        cli("tasks", "retry", *service.query(Invoices.postponed), *target)
        until(lambda: service.query(Invoices.tasks) == FAILED)
        seen["postponed"] = sorted(invoices.ENDED)

        cli("tasks", "retry", "--failed", *target)
        until(lambda: len(service.query(Invoices.reviewed)) == 6)
        return seen | {"later reviews": service.query(Invoices.reviewed)}


async def read_array(config):
    node = NodeBuilder(config).build()
    async with node, NodeServer(node) as server, Client(server.address) as client:
        done = await cli_async("load", "items.json", "--json", "--target", server.address, code=1)
        first, *_, last = map(json.loads, done.stdout.splitlines())
        return {
            "first": [first["event"], first["lines"]],
            "last": [last["lines"], last["refused"]],
            "values": str([await client.get(b"key %d" % number) for number in range(10)]),
            "keys": len((await client.scan(b"")).entries),
        }


def read(case, _extent, url=None):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    config = config_of(case, url)
    return asyncio.run(read_array(config)) if "array" in case else read_invoices(config)


if __name__ == "__main__":
    print(json.dumps(read(*sys.argv[1:])))
