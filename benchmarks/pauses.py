"""How long the callers of a large `Machine` wait, during a snapshot and during an upgrade."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs

from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, command
from dengine_sm.cli._app import run_async
from dengine_sm.config import NodeSection

_RECORDS = 1_000_000
_AT_ONCE = 10_000
_IDLE_S = 10
_IDLE = """
import time
while True:
    start = time.monotonic()
    time.sleep(0.001)
    end = time.monotonic()
    if end - start > 0.003:
        print(end, end - start, flush=True)
"""


@attrs.frozen
class Item:
    """A record."""

    name: str
    price: int


@attrs.frozen
class NewItem(Item):
    """A record with one more field."""

    color: str = "red"


class Shop(Machine, version=1):
    """Stores records."""

    items: dict[str, Item]

    @command
    def put(self, key: str, price: int) -> None:
        """Store one record."""
        self.items[key] = Item(key, price)

    @command
    def fill(self, first: int, count: int) -> None:
        """Store many records."""
        for number in range(first, first + count):
            self.items[f"key-{number}"] = Item("chair", number)


class NewShop(Shop, version=2):
    """Stores other records."""

    items: dict[str, NewItem]  # type: ignore[assignment]  # the new type

    @staticmethod
    def convert_items(item: Item) -> NewItem:
        """Return a record of the new type."""
        return NewItem(item.name, item.price)

    @command
    def put(self, key: str, price: int) -> None:
        """Store one record."""
        self.items[key] = NewItem(key, price)


def _builder(machine: type[Machine], directory: Path) -> NodeBuilder:
    return NodeBuilder(NodeConfig(node=NodeSection(data_dir=directory))).state_machine(machine)


@contextmanager
def _idle_process(path: Path) -> Iterator[None]:
    """Run a process that only sleeps, and writes how long the machine keeps it from waking up."""
    with (
        open(path, "w") as file,
        subprocess.Popen([sys.executable, "-c", _IDLE], stdout=file) as it,
    ):
        try:
            yield
        finally:
            it.kill()


async def _print_pauses(title: str, node: Node, work: Awaitable[object]) -> None:
    """Execute a command every millisecond while something else is done."""
    pauses_s, delays_s, began_s = [], [0.0], time.monotonic()

    async def execute(number: int) -> None:
        start = time.perf_counter()
        await node.execute(Shop.put, f"key-{number * 7919 % _RECORDS}", number)
        delays_s.append(time.perf_counter() - start)

    working = asyncio.ensure_future(work)
    async with asyncio.TaskGroup() as commands:
        while not working.done():
            commands.create_task(execute(len(delays_s)))
            start, start_cpu = time.perf_counter(), time.process_time()
            await asyncio.sleep(0.001)
            pause_s = time.perf_counter() - start
            pauses_s.append((pause_s, min(pause_s, time.process_time() - start_cpu)))
    await working
    pause_ms, computing_ms = (max(column) * 1000 for column in zip(*pauses_s, strict=True))
    lines = (node.config.node.data_dir.parent / "idle").read_text().splitlines()
    idle = [tuple(map(float, line.split())) for line in lines]
    idle_ms = max((pause_s for at_s, pause_s in idle if at_s > began_s), default=0) * 1000
    print(
        f"{title:30} {max(delays_s) * 1000:9.0f} {pause_ms:16.0f} {computing_ms:20.0f} "
        f"{idle_ms:17.0f}",
        flush=True,
    )


async def _converted(node: Node) -> None:
    while "converting" in (await node.describe_machine() or {}):
        await asyncio.sleep(0.5)


async def _measure_pauses(directory: Path) -> None:
    async with _builder(Shop, directory).build() as node:
        for first in range(0, _RECORDS, _AT_ONCE):
            await node.execute(Shop.fill, first, _AT_ONCE)
        await _print_pauses("a million records", node, asyncio.sleep(_IDLE_S))
        await _print_pauses("a snapshot of them", node, node.take_snapshot())
    async with _builder(NewShop, directory).build() as node:
        await _print_pauses("an upgrade of them", node, _converted(node))
        await _print_pauses("a million records", node, asyncio.sleep(_IDLE_S))


def run(directory: Path) -> None:
    """Print every figure."""
    titles = ("a command", "the event loop", "its CPU time alone", "an idle process")
    print("longest pause in ms of        ", "   ".join(titles))
    with _idle_process(directory / "idle"):
        run_async(_measure_pauses(directory / "large"))
