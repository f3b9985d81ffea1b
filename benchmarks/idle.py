"""What an open connection costs while nobody calls it.

    python benchmarks/idle.py [--connections 20] [--seconds 5] [--logs directory postgres]

One process runs the nodes of all partitions, and a second one stands by. Each has sent a command
and a query to each partition. Figures are for one connection; the CPU time is the whole process's,
divided by their number. The file imports no other benchmark, so `PYTHONPATH` can select another
release. `postgres` needs PostgreSQL's programs.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import socket
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

import psutil

from dengine_sm import Machine, command, connect, query

_SETTLE_S = 3.0


class Shop(Machine):
    """The smallest partition."""

    sold: int = 0

    @command
    def sell(self) -> None:
        """Count a sale."""
        self.sold += 1

    @query
    def total(self) -> int:
        """Return the number of sales."""
        return self.sold


def _usage() -> tuple[float, ...]:
    own = psutil.Process()
    return own.num_threads(), own.num_fds(), own.memory_info().rss / 2**20


def _serve(pipe: Pipe, places: Sequence[str], cache: Path) -> None:
    """Open the partitions, and measure for as many seconds as the pipe asks for."""
    os.environ["XDG_CACHE_HOME"] = str(cache)
    with ExitStack() as stack:
        usages = []
        for place in places:
            shop = stack.enter_context(connect(Shop, place).serve())
            shop.execute(Shop.sell)
            shop.query(Shop.total)
            if not usages:
                time.sleep(_SETTLE_S)  # some imports follow a start in the background
            usages.append(_usage())
        pipe.send(None)
        seconds, began_s = pipe.recv(), time.process_time()
        time.sleep(seconds)
        cpu_ms = (time.process_time() - began_s) * 1000 / seconds / len(places)
        # The first connection also pays for the imports.
        pairs = zip(usages[0], _usage(), strict=True)
        pipe.send((cpu_ms, *((last - first) / (len(places) - 1) for first, last in pairs)))
        pipe.recv()


def _server_cpu_s(pid: int) -> float:
    total_s = 0.0
    for one in psutil.Process(pid).children():
        with suppress(psutil.NoSuchProcess):
            total_s += sum(one.cpu_times()[:2])
    return total_s


def _measure(log: str, root: Path, count: int, seconds: float) -> None:
    with ExitStack() as stack:
        places, server = [f"{root}/shop-{one}" for one in range(count)], None
        if log == "postgres":
            from dengine_sm_postgres._local import LocalServer

            root.chmod(0o711)  # under root, the server runs as another user
            with socket.create_server(("127.0.0.1", 0)) as probe:
                server = LocalServer(root / "postgres", probe.getsockname()[1])
            server.create()
            server.start(max_connections=str(10 * count))
            stack.callback(server.stop)
            places = [f"{server.dsn()}?schema=shop_{one}" for one in range(count)]
        pipes, context = {}, multiprocessing.get_context("spawn")
        for role in ("primary worker", "standby"):
            pipes[role], theirs = context.Pipe()
            worker = context.Process(target=_serve, args=(theirs, places, root / "cache"))
            worker.start()
            theirs.close()
            stack.callback(worker.join)
            stack.callback(pipes[role].send, None)
            pipes[role].recv()
        time.sleep(_SETTLE_S)
        pid = server.process.pid if server and server.process else 0
        before_s = pid and _server_cpu_s(pid)
        for pipe in pipes.values():
            pipe.send(seconds)
        for role, pipe in pipes.items():
            text = "CPU: {:.2f} ms/s | Threads: {:.0f} | Descriptors: {:.0f} | Memory: {:.1f} MiB"
            print(f"[partitions] {log}: {role} | {text.format(*pipe.recv())}", flush=True)
        if server:
            cpu_ms = (_server_cpu_s(pid) - before_s) * 1000 / seconds / count
            sql = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
            sessions = int(server.sql(sql)) / count
            text = f"CPU: {cpu_ms:.2f} ms/s | Connections: {sessions:.1f}"
            print(f"[partitions] {log}: server | {text}")


def main() -> None:
    """Print the figures of the logs that the command line names."""
    logs = ["directory", "postgres"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--connections", type=int, default=20, help="at least 2")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--logs", nargs="+", choices=logs, default=logs)
    options = parser.parse_args()
    if options.connections < 2 or options.seconds <= 0:
        parser.error("expected at least 2 connections, and a positive number of seconds")
    for log in options.logs:
        with tempfile.TemporaryDirectory(prefix="dengine-sm-idle-") as root:
            _measure(log, Path(root), options.connections, options.seconds)


if __name__ == "__main__":
    main()
