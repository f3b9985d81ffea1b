"""How soon writes resume after a log has lost its leader.

    python -m benchmarks.failover [--logs etcd postgres nats] [--rounds 3] [--scratch DIR]

Three nodes in this process write without a pause, and the leader is frozen. Like a dead host,
and unlike a killed process, it then closes no connection.

On PostgreSQL, the synchronous standby is promoted a second later, and then commits without a
standby of its own.

On etcd, a client sends a put to each remaining member every 10 ms without waiting for the last.
Its first success ends etcd's own pause, so both pauses are those of the same election.

On NATS, the fault hits the server that leads the log's stream.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import socket
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

from dengine_sm_etcd._local import LocalCluster
from dengine_sm_nats._local import ThreeServers
from dengine_sm_nats.servers import monitor
from dengine_sm_postgres._local import LocalServer

from benchmarks.measure import command_line, report, spread
from benchmarks.servers import own
from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import LogSection, NodeSection, ServerSection
from dengine_sm.kv import Put, encode_command

_ROUNDS = 3
_PORT = 19_181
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


async def _resumes(node: Node, is_down: asyncio.Event) -> float:
    """Return when the write that waited for a leader was acknowledged."""
    while not is_down.is_set():
        await node.propose(_PUT)
    return time.monotonic()


async def _start_writers(
    stack: AsyncExitStack, directory: Path, log: LogSection, is_down: asyncio.Event
) -> list[asyncio.Task[float]]:
    writers = []
    for name in "abc":
        section = NodeSection(name=name, data_dir=directory / name)
        config = NodeConfig(node=section, log=log, server=ServerSection(enabled=False))
        node = await stack.enter_async_context(NodeBuilder(config).build())
        writers.append(asyncio.create_task(_resumes(node, is_down)))
    return writers


async def _fail_over(directory: Path, primary: LocalServer, standby: LocalServer) -> float:
    """Return the seconds from the promote command until all nodes write."""
    async with AsyncExitStack() as stack:
        is_down, log = asyncio.Event(), LogSection("postgres", {"dsn": primary.dsn(standby)})
        writers = await _start_writers(stack, directory, log, is_down)
        await asyncio.sleep(1)
        primary.send(signal.SIGSTOP)
        await asyncio.sleep(random.uniform(1, 1.5))  # out of step with the nodes' retries
        is_down.set()
        commanded_s = time.monotonic()
        await asyncio.to_thread(standby.promote)
        return max(await asyncio.gather(*writers)) - commanded_s


def _round(directory: Path) -> float:
    with ExitStack() as stack:
        primary = _start(stack)
        primary.sql("CREATE TABLE probe ()")
        standby = _start(stack, primary)
        primary.require_standby()
        while primary.sql("SELECT sync_state FROM pg_stat_replication") != "sync":
            time.sleep(0.05)
        stack.callback(lambda: primary.process.poll() is None and primary.send(signal.SIGKILL))
        return asyncio.run(_fail_over(directory, primary, standby))


async def _etcd_accepts_writes(channels: Sequence[Channel]) -> float:
    """Return when the first put was acknowledged."""
    request, times_s = pb.PutRequest(key=b"probe").SerializeToString(), []

    async def put(channel: Channel) -> None:
        with suppress(RpcError):
            await channel.call("/etcdserverpb.KV/Put", request, 0.5)
            times_s.append(time.monotonic())

    async with asyncio.TaskGroup() as group:
        while not times_s:
            for channel in channels:
                group.create_task(put(channel))
            await asyncio.sleep(0.01)
    return times_s[0]


async def _elect(directory: Path) -> tuple[float, float]:
    """Return the seconds until all nodes write, and until etcd does."""
    async with AsyncExitStack() as stack:
        etcd, is_down = LocalCluster(directory, _PORT), asyncio.Event()
        for number, _ in enumerate(etcd.start()):
            stack.callback(etcd.kill, number)
        log = LogSection("etcd", etcd.options())
        writers = await _start_writers(stack, directory, log, is_down)
        await asyncio.sleep(random.uniform(1, 1.5))
        leader = etcd.leader()
        channels = [
            await stack.enter_async_context(Channel(address))
            for number, address in enumerate(etcd.options()["endpoints"])
            if number != leader
        ]
        etcd.processes[leader].send_signal(signal.SIGSTOP)
        began_s = time.monotonic()
        await asyncio.sleep(0.3)  # for the writes that were committed; no election is so quick
        is_down.set()
        own_s, *resumed_s = await asyncio.gather(_etcd_accepts_writes(channels), *writers)
        return max(resumed_s) - began_s, own_s - began_s


async def _elect_in_nats(directory: Path) -> float:
    """Return the seconds until all nodes write."""
    async with AsyncExitStack() as stack:
        nats, is_down = ThreeServers(directory, _PORT), asyncio.Event()
        owner = stack.enter_context(ExitStack())
        servers = {about["name"]: own(owner, process) for process, about in nats.start()}
        writers = await _start_writers(
            stack, directory, LogSection("nats", nats.options()), is_down
        )
        await asyncio.sleep(random.uniform(1, 1.5))
        [account] = monitor(nats.options()["monitoring"][0], "/jsz?streams=true")["account_details"]
        [stream] = [one for one in account["stream_detail"] if one["name"] == "dengine"]
        (leader := servers[stream["cluster"]["leader"]]).send_signal(signal.SIGSTOP)
        stack.callback(leader.kill)  # or the nodes' stop may wait for it
        began_s = time.monotonic()
        await asyncio.sleep(0.3)  # for the writes that were committed
        is_down.set()
        return max(await asyncio.gather(*writers)) - began_s


def _run_nats(directory: Path, rounds: int) -> None:
    times_s = [asyncio.run(_elect_in_nats(directory / str(one))) for one in range(rounds)]
    _report("`nats`, from the fault", times_s)


def _run_etcd(directory: Path, rounds: int) -> None:
    pairs = [asyncio.run(_elect(directory / str(one))) for one in range(rounds)]
    _report("`etcd`, from the fault", [ours_s for ours_s, _ in pairs])
    _report("etcd itself, in the same election", [own_s for _, own_s in pairs])


def _run_postgres(directory: Path, rounds: int) -> None:
    times_s = [_round(directory / str(one)) for one in range(rounds)]
    _report("`postgres`, from the promote command", times_s)


def _report(title: str, times_s: Sequence[float]) -> None:
    report("failover", title, {"Writes pause for": spread(times_s, " s")})


_LOGS = {"etcd": _run_etcd, "postgres": _run_postgres, "nats": _run_nats}


def run(directory: Path, logs: Sequence[str] = tuple(_LOGS), rounds: int = _ROUNDS) -> None:
    """Print the median and the range of the seconds until all three nodes write again."""
    for log in logs:
        _LOGS[log](directory / log, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--logs", nargs="+", choices=_LOGS, default=tuple(_LOGS))
    parser.add_argument("--rounds", type=int, default=_ROUNDS, help="on each log")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.logs, asked.rounds)
