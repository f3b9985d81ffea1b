"""A page of 20 rows from a `Table` of a million, against the same from one of 100,000.

Also counting and skipping 50,000 rows, against reading them.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import attrs

from benchmarks.measure import compare
from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, Page, Table, command, query, table
from dengine_sm.config import NodeSection, StateMachineSection

_SMALL, _LARGE = 100_000, 1_000_000
_PER_CUSTOMER, _BATCH, _QUERIES = 100, 5000, 500
_PASSED = 50_000


@attrs.frozen
class Order:
    email: str
    cents: int


def _email(customer: int) -> str:
    return f"customer{customer}@example.org"


class Shop(Machine):
    orders: Table[int, Order] = table(indexes=["email"])

    @command
    def fill(self, customers: int) -> None:
        for number in range(len(self.orders), len(self.orders) + _BATCH):
            self.orders[number] = Order(_email(number % customers), number)

    @query
    def newest(self, email: str | None) -> Page[int, Order]:
        if email is None:
            return self.orders.range(reverse=True).page(20)
        return self.orders.index("email").find(email, reverse=True).page(20)

    @query
    def passed(self, how: str) -> int:
        rows = self.orders.range(1000, 1000 + _PASSED)
        if how == "offset":
            return len(rows.page(1, offset=_PASSED - 1).items) + _PASSED - 1
        return rows.count() if how == "count" else sum(1 for _ in rows)


async def _filled(stack: AsyncExitStack, directory: Path, backend: str, rows: int) -> Node:
    config = NodeConfig(
        node=NodeSection(data_dir=directory / f"{backend}-{rows}"),
        state_machine=StateMachineSection(backend=backend),
    )
    node = await stack.enter_async_context(NodeBuilder(config).state_machine(Shop).build())
    began_s = time.perf_counter()
    for _ in range(rows // _BATCH):
        await node.execute(Shop.fill, rows // _PER_CUSTOMER)
    print(
        f"{backend}: {rows:,} rows at {rows / (time.perf_counter() - began_s):,.0f}/s", flush=True
    )
    await node.take_snapshot()  # so that none runs beside the queries
    return node


async def _rate(node: Node, rows: int, by_index: bool) -> float:
    began_s = time.perf_counter()
    for _ in range(_QUERIES):
        email = _email(random.randrange(rows // _PER_CUSTOMER)) if by_index else None
        assert len((await node.query(Shop.newest, email)).items) == 20
    return _QUERIES / (time.perf_counter() - began_s)


async def _passing_rate(node: Node, how: str) -> float:
    began_s = time.perf_counter()
    assert await node.query(Shop.passed, how) == _PASSED
    return 1 / (time.perf_counter() - began_s)


def run(directory: Path) -> None:
    """Print pages per second at both sizes."""
    for backend in ("file", "rocksdb"):
        with asyncio.Runner() as runner:
            stack = AsyncExitStack()
            nodes = {n: runner.run(_filled(stack, directory, backend, n)) for n in (_SMALL, _LARGE)}

            def rate(by_index: bool, rows: int, nodes: dict[int, Node] = nodes) -> float:
                return runner.run(_rate(nodes[rows], rows, by_index))

            for by_index, what in ((True, "by index"), (False, "by key")):
                large, small = (partial(rate, by_index, rows) for rows in (_LARGE, _SMALL))
                compare(
                    f"{backend}: newest 20 {what}, {_LARGE:,}", large, small, f"{_SMALL:,} rows"
                )

            def passing(how: str, node: Node = nodes[_SMALL]) -> float:
                return runner.run(_passing_rate(node, how))

            for how in ("count", "offset"):
                ours, reading = partial(passing, how), partial(passing, "read")
                compare(f"{backend}: {how} of {_PASSED:,} rows", ours, reading, "reading them")
            runner.run(stack.aclose())
