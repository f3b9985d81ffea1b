"""An idle key-value node, on uvloop as under `dengine-sm run`.

    python follower.py URL DIRECTORY

It makes no call, and prints the index of the last entry whenever it has applied some.
"""

from __future__ import annotations

import asyncio
import logging
import sys

import uvloop

from dengine_sm import NodeBuilder
from dengine_sm.config import load_config


async def follow(url, directory):
    settings = {"log.url": url, "node.data_dir": directory, "server.enabled": False}
    async with NodeBuilder(load_config(None, overrides=settings)).build() as node:
        printed = None
        while True:
            if node.last_applied.index != printed:
                printed = node.last_applied.index
                print(printed, flush=True)
            await asyncio.sleep(0.1)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    uvloop.run(follow(*sys.argv[1:]))
