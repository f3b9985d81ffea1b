"""How soon writes resume after the promotion of a PostgreSQL standby.

Three nodes in this process write without a pause. The primary is killed or frozen, and a second
later its synchronous standby is promoted, which then commits without a standby of its own. A
connection of the benchmark tries a write every 5 ms, to see when the standby accepts one.
"""

from __future__ import annotations

import asyncio
import random
import signal
import socket
import statistics
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import asyncpg
from dengine_sm_postgres._local import LocalServer

from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, ServerSection
from dengine_sm.kv import Put, encode_command

_ROUNDS = 5
_FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
_PUT = encode_command(Put(b"key", b"value"))


def _start(stack: ExitStack, primary: LocalServer | None = None) -> LocalServer:
    # Not in the scratch directory, which the server's user may be unable to enter.
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-"))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        server = LocalServer(Path(directory), probe.getsockname()[1])
    server.create(primary)
    stack.callback(server.stop)
    server.start(dynamic_shared_memory_type="mmap")
    return server


async def _accepts_writes(connection: asyncpg.Connection) -> float:
    """Return when the first write that succeeded was sent."""
    while True:
        sent_s = time.monotonic()
        with suppress(asyncpg.ReadOnlySQLTransactionError):
            await connection.execute("INSERT INTO probe DEFAULT VALUES")
            return sent_s
        await asyncio.sleep(0.005)


async def _resumes(node: Node, is_down: asyncio.Event) -> float:
    """Return when the write that waited for the promotion was acknowledged."""
    while not is_down.is_set():
        await node.propose(_PUT)
    return time.monotonic()


async def _fail_over(
    directory: Path, primary: LocalServer, standby: LocalServer, fault: signal.Signals
) -> tuple[float, float]:
    """Return the seconds until all nodes write: since the standby does, and since the command."""
    async with AsyncExitStack() as stack:
        is_down, writers = asyncio.Event(), []
        for name in "abc":
            config = NodeConfig(
                node=NodeSection(name=name, data_dir=directory / name),
                log=LogSection("postgres", {"dsn": primary.dsn(standby)}),
                server=ServerSection(enabled=False),
            )
            node = await stack.enter_async_context(NodeBuilder(config).build())
            writers.append(asyncio.create_task(_resumes(node, is_down)))
        connection = await asyncpg.connect(standby.dsn())
        stack.push_async_callback(connection.close)
        await asyncio.sleep(1)
        primary.send(fault)
        await asyncio.sleep(random.uniform(1, 1.5))  # out of step with the nodes' retries
        is_down.set()
        accepting, commanded_s = asyncio.create_task(_accepts_writes(connection)), time.monotonic()
        await asyncio.to_thread(standby.promote)
        resumed_s = max(await asyncio.gather(*writers))
        return resumed_s - await accepting, resumed_s - commanded_s


def _round(directory: Path, fault: signal.Signals) -> tuple[float, float]:
    with ExitStack() as stack:
        primary = _start(stack)
        primary.sql("CREATE TABLE probe ()")
        standby = _start(stack, primary)
        primary.require_standby()
        while primary.sql("SELECT sync_state FROM pg_stat_replication") != "sync":
            time.sleep(0.05)
        stack.callback(lambda: primary.process.poll() is None and primary.send(signal.SIGKILL))
        return asyncio.run(_fail_over(directory, primary, standby, fault))


def run(directory: Path) -> None:
    print(f"Seconds until all three nodes write again: median (least to most) of {_ROUNDS}")
    for name, fault in _FAULTS.items():
        rounds = [_round(directory / f"{name}-{number}", fault) for number in range(_ROUNDS)]
        starts = "the standby accepts writes", "the promote command"
        for start, times_s in zip(starts, zip(*rounds, strict=True), strict=True):
            spread = f"({min(times_s):.2f} to {max(times_s):.2f})"
            print(f"primary {name}, from {start:26} {statistics.median(times_s):.2f} {spread}")
