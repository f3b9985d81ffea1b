"""The CPU time of large commands and queries through `Client`, beside those through HTTP.

    python -m benchmarks.large_calls [--bytes 100000 1000000]

A server runs a custom state machine that answers a command with the command, and a query with the
latest command. Each time is the sum of the caller's process and the server's. Needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import psutil

from benchmarks.measure import command_line, in_turns, report
from dengine_sm import SimpleStateMachine
from dengine_sm.client import Client

_SIZES = (100_000, 1_000_000)
_ROUNDS = 7
_BYTES_PER_ROUND = 30_000_000


class Echo(SimpleStateMachine):
    latest = b""

    def apply(self, command: bytes) -> bytes:
        self.latest = command
        return command

    def query(self, query: bytes) -> bytes:
        return self.latest

    def save(self, path: Path) -> None:
        path.write_bytes(self.latest)

    def load(self, path: Path) -> None:
        self.latest = path.read_bytes()


@contextmanager
def _server(directory: Path) -> Iterator[tuple[str, psutil.Process]]:
    words = [sys.executable, "-m", "dengine_sm.cli", "run", "--target", str(directory)]
    words += ["--machine", "benchmarks.large_calls:Echo", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            port = process.stdout.readline().partition(b"127.0.0.1:")[2].split()[0].strip(b",;.")
            yield f"127.0.0.1:{port.decode()}", psutil.Process(process.pid)
        finally:
            process.kill()


def _cpu_ms(call: Callable[[], object], count: int, server: psutil.Process) -> float:
    def used_s() -> float:
        times = server.cpu_times()
        return float(time.process_time() + times.user + times.system)

    before_s = used_s()
    for _ in range(count):
        call()
    return 1000 * (used_s() - before_s) / count


def _ask(web: http.client.HTTPConnection, path: str, body: bytes | None = None) -> None:
    web.request("GET" if body is None else "POST", path, body)
    response = web.getresponse()
    assert response.read()
    assert response.status == http.HTTPStatus.OK


def _measure(address: str, server: psutil.Process, size: int) -> None:
    command = b"v" * size
    count = max(1, _BYTES_PER_ROUND // max(size, _SIZES[0]))
    with asyncio.Runner() as runner, closing(http.client.HTTPConnection(address)) as web:
        wait = runner.get_loop().run_until_complete
        client = wait(Client(address).__aenter__())
        pairs: dict[str, list[Callable[[], object]]] = {
            "A command": [
                lambda: wait(client.apply([command])),
                partial(_ask, web, "/command", command),
            ],
            "A query": [
                lambda: wait(client.query_bytes(b"latest")),
                partial(_ask, web, "/query?q=latest"),
            ],
        }
        for title, calls in pairs.items():
            programs = [partial(_cpu_ms, call, count, server) for call in calls]
            client_ms, http_ms = map(statistics.median, in_turns(programs, _ROUNDS))
            cells = {
                "`Client`": f"{client_ms:.2f} ms",
                "HTTP": f"{http_ms:.2f} ms",
                "Ratio": f"{client_ms / http_ms:.2f}",
            }
            report("large_calls", f"{title} of {size:,} bytes", cells)

        wait(client.__aexit__())


def run(directory: Path, sizes: Sequence[int] = _SIZES) -> None:
    """Print the rows of a command and of a query, for each size."""
    with _server(directory / "data") as (address, server):
        for size in sizes:
            _measure(address, server, size)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_calls", description=__doc__)
    parser.add_argument("--bytes", type=int, nargs="+", default=_SIZES)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.bytes)
