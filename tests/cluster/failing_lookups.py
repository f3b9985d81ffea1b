"""Lets each client give up on a name whose lookup fails later. Run it under `ISOLATED`.

It fails if the event loop reports an error, as it does for an exception that nobody retrieved.
"""

from __future__ import annotations

import asyncio
import gc
import ssl
import sys
import tempfile
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import uvloop
from namespaces import Network
from resolver import Resolver

from dengine_sm import ClientError
from dengine_sm._base.system import lookups
from dengine_sm.client import Client
from dengine_sm.plugin_support import log_options
from dengine_sm.plugins import LogBackend, find

sys.path.append(str(Path(__file__).parents[1]))
from support.polling import until_async

URLS = {
    "etcd": "etcd://etcd.test",
    "nats": "nats://nats.test",
    "postgres": "postgresql://postgres.test/shop",
}


async def call_node():
    async with Client("node.test:9081") as client:
        with suppress(ClientError):
            await client.get(b"key")


async def greet_keeper():
    from dengine_sm_etcd._peers.greeting import ask

    await ask("keeper.test:9379", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), 60)


async def open_log(log, directory):
    store = find(LogBackend, log).factory(directory / log, log_options(log, URLS[log])).store
    try:
        await store.open("")
    finally:
        await store.close()


async def give_up_on_all(resolver, directory):
    """Return what the event loop has reported."""
    reports = []
    loop = asyncio.get_running_loop()

    clients = {"node.test": call_node}
    for log in URLS:
        if find_spec(f"dengine_sm_{log}"):
            clients[f"{log}.test"] = lambda log=log: open_log(log, directory)
    if "etcd.test" in clients:
        clients["keeper.test"] = greet_keeper

    for name, client in clients.items():
        loop.set_exception_handler(lambda _, report, name=name: reports.append((name, report)))
        resolver.may_answer.clear()
        task = asyncio.create_task(client())
        await until_async(lambda name=name: name in resolver.asked, f"a lookup of {name}")
        task.cancel()
        await asyncio.wait([task])

        # The lookup tells its waiters in order, so the failure reaches this one last.
        failure = asyncio.wrap_future(lookups._latest[name].answer)
        resolver.may_answer.set()
        await asyncio.wait([failure])
        assert isinstance(failure.exception(), OSError)

        # The lookup would keep an earlier waiter alive, and only a collected one is reported.
        del task, failure, lookups._latest[name]
        gc.collect()
    return reports


def main():
    Network()
    with tempfile.TemporaryDirectory() as directory:
        reports = uvloop.run(give_up_on_all(Resolver(), Path(directory)))
    if reports:
        sys.exit("\n".join(map(str, reports)))


if __name__ == "__main__":
    main()
