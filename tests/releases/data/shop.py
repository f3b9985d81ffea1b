"""An application that runs on release 6286cdb and later ones; prints JSON.

shop.py write DIRECTORY          fills a data directory, and is killed
shop.py overflow DIRECTORY       logs a call that ends in RecursionError
shop.py trade TARGET PREFIX      calls a server
shop.py read TARGET              prints the state that a server has
"""

from __future__ import annotations

import asyncio
import enum
import json
import os
import sys
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import attrs

from dengine_sm import Machine, NodeBuilder, Rejected, command, query
from dengine_sm.client import Client
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.errors import DEngineError


class Extra(enum.Flag):
    GIFT = 1
    EXPRESS = 2


@attrs.frozen
class Charge:
    amount: Decimal
    extras: Extra


@attrs.frozen
class Refund:
    amount: Decimal


class Taken(Rejected):
    entry: Charge | Refund


class Shop(Machine):
    entries: dict[str, Charge | Refund]
    lucky: dict[str, int]
    reminded: list[str]

    @command
    def book(self, key: str, entry: Charge | Refund) -> Charge | Refund | None:
        if key in self.entries:
            raise Taken(entry=self.entries[key])
        self.entries[key] = entry
        self.draw(key)
        return entry

    def draw(self, key):
        self.lucky[key] = self.random.randrange(10**9)

    @command
    def remind_in(self, key: str, seconds: int) -> None:
        self.call_later(timedelta(seconds=seconds), Shop.remind, key, Refund(Decimal(seconds)))

    @command
    def remind(self, key: str, entry: Charge | Refund) -> None:
        self.reminded.append(f"{key}: {entry}")

    @command
    def overflow(self) -> None:
        self.reminded.append("overflow")
        self.overflow()

    @query
    def entry(self, key: str) -> Charge | Refund | None:
        return self.entries.get(key)

    @query
    def state(self) -> str:
        return repr([[*self.entries.items()], [*self.lucky.items()], [*self.reminded]])

    @query
    def waiting(self) -> int:
        return len(self.timers)


class Second(Shop, version=2):
    lucky: dict[str, str]

    @staticmethod
    def convert_lucky(number: int) -> str:
        return hex(number)

    def draw(self, key):
        self.lucky[key] = str(self.random.randrange(10**9))


class Edited(Shop, version=2):
    """In place of `Second`: replaying a call with it would give another state."""

    lucky: dict[str, str]

    @staticmethod
    def convert_lucky(number: int) -> str:
        return "edited"

    def draw(self, key):
        self.lucky[key] = "edited"


async def trade(shop, prefix):
    """Use unions and flags as arguments, results and errors; leave a timer."""
    charge, refund = Charge(Decimal("1.50"), Extra.GIFT | Extra.EXPRESS), Refund(Decimal(2))
    for key, entry in ((f"{prefix}/charge", charge), (f"{prefix}/refund", refund)):
        assert await shop.execute(Shop.book, key, entry) == entry
        assert await shop.query(Shop.entry, key) == entry
        try:
            await shop.execute(Shop.book, key, refund)
        except Taken as exc:
            assert exc.entry == entry
        else:
            raise AssertionError("booked twice")
    assert await shop.query(Shop.entry, "none") is None
    await shop.execute(Shop.remind_in, prefix, 3600)
    await shop.execute(Shop.remind_in, prefix, 0)
    await shop.execute(Shop.book, f"{prefix}/last", refund)


async def state_of(shop):
    return [await shop.query(Shop.state), await shop.query(Shop.waiting)]


def node_in(directory, machine):
    config = NodeConfig(node=NodeSection(data_dir=Path(directory)))
    return NodeBuilder(config).state_machine(machine).build()


async def main(action, place, *rest):
    if action in ("trade", "read"):
        async with Client(place, timeout_s=60) as client:
            if action == "trade":
                await trade(client, *rest)
            print(json.dumps(await state_of(client)))
        return
    async with node_in(place, Shop) as node:
        await trade(node, "in a snapshot")
        await node.take_snapshot()
        await trade(node, "in the log")
    async with node_in(place, Second) as node:
        await trade(node, "of version 2")
        print(json.dumps(await state_of(node)), flush=True)
        if action == "overflow":
            with suppress(DEngineError):
                await node.execute(Shop.overflow)
        os._exit(0)


if __name__ == "__main__":
    import shop

    asyncio.run(shop.main(*sys.argv[1:]))
