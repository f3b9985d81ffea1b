"""The booking endpoint of examples/tickets, against the same on SQLAlchemy with PostgreSQL.

    python -m benchmarks.services [--workers 1 3] [--bookings 1000] [--scratch DIR]

Both run under uvicorn, sync each commit, and write a receipt after it.
Needs the `dev` and `bench` extras, the PostgreSQL plugin and the server's programs.

A booking stores an idempotency key, a ticket with two indexes and an outbox entry in one synced
commit; its receipt is then written to a file. In each round, 100 clients make 1,000 bookings, and
the round ends with the last receipt.

One worker is also measured as the client of a process that only serves, which runs the node and the
tasks. The peer is the same in that row, with one worker.

uvicorn uses uvloop and httptools. SQLAlchemy has asyncpg and 20 connections for each worker, and
PostgreSQL has its default configuration.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import date, timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import cast

import psutil

from benchmarks.measure import command_line, compare
from dengine_sm.cli._app import run_async
from dengine_sm.errors import ConfigError

_ROOT = Path(__file__).parents[1]
_CLIENTS, _REQUESTS, _SEATS = 100, 1000, 500
_WORKERS = (1, 3)
_PATIENCE_S = 120


def _request(number: int) -> bytes:
    show = date(2030, 1, 1) + timedelta(number // _SEATS)
    email = f"customer{number * 7919 % 10_000}@example.org"
    body = json.dumps({"show": str(show), "seat": number % _SEATS + 1, "email": email})
    return (
        "POST /tickets HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Idempotency-Key: {uuid.uuid4()}\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


class _Buyer(asyncio.Protocol):
    """Sends prepared requests on one connection, each after the response to the last."""

    def __init__(self, requests: Iterator[bytes]) -> None:
        self._requests, self._response = requests, b""
        self.done: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        """Empty if every response was a 201."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def send(self) -> None:
        if request := next(self._requests, None):
            self._response = b""
            self._transport.write(request)
        else:
            self._end(b"")

    def data_received(self, data: bytes) -> None:
        self._response += data
        if not b"HTTP/1.1 201".startswith(self._response[:12]):
            self._end(self._response)
        elif self._response.endswith(b"}"):  # a ticket is a flat object
            self.send()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end(b"the server closed a connection")

    def _end(self, failure: bytes) -> None:
        if not self.done.done():
            self.done.set_result(failure)
        self._transport.close()


async def _load(port: int, requests: Iterator[bytes]) -> None:
    loop, buyers = asyncio.get_running_loop(), []
    for _ in range(_CLIENTS):
        _, buyer = await loop.create_connection(lambda: _Buyer(requests), "127.0.0.1", port)
        buyers.append(buyer)
        buyer.send()
    failures = await asyncio.wait_for(asyncio.gather(*(one.done for one in buyers)), _PATIENCE_S)
    assert not any(failures), max(failures)


class _Service:
    """A running service."""

    def __init__(self, port: int, mail: Path, parents: Sequence[int]) -> None:
        self._port, self._mail, self._parents = port, mail, parents
        self._numbers = itertools.count()
        self._costs: list[tuple[float, float]] = []

    def sell(self, bookings: int) -> float:
        """Run one round, and return its bookings per second."""
        requests = [_request(next(self._numbers)) for _ in range(bookings)]
        cpu_s, own_cpu_s, start = self._cpu_s(), time.process_time(), time.perf_counter()
        run_async(_load(self._port, iter(requests)))
        while len(os.listdir(self._mail)) < bookings:
            assert time.perf_counter() - start < _PATIENCE_S, "receipts are missing"
            time.sleep(0.02)
        rate = bookings / (time.perf_counter() - start)
        served_s, sent_s = self._cpu_s() - cpu_s, time.process_time() - own_cpu_s
        self._costs.append((served_s / bookings, sent_s / bookings))
        for receipt in self._mail.iterdir():
            receipt.unlink()
        return rate

    def _cpu_s(self) -> float:
        total = 0.0
        for parent in map(psutil.Process, self._parents):
            for process in (parent, *parent.children()):
                with suppress(psutil.NoSuchProcess):
                    total += sum(process.cpu_times()[:4])
        return total

    def costs(self) -> str:
        served, sent = (statistics.median(c) for c in zip(*self._costs, strict=True))
        return f"{served * 1e6:,.0f} µs of CPU a booking, and {sent * 1e6:.0f} in the clients"


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@contextmanager
def _python(
    arguments: str, folder: Path, settings: Mapping[str, str], ready: str, count: int = 1
) -> Iterator[int]:
    """Run Python in a folder; yield its process id once it has logged `ready` `count` times."""
    with tempfile.NamedTemporaryFile("a", dir=folder) as file:
        command, log = [sys.executable, *arguments.split()], Path(file.name)
        child = subprocess.Popen(command, cwd=folder, env={**os.environ, **settings}, stderr=file)
        try:
            deadline = time.monotonic() + _PATIENCE_S
            while log.read_text().count(ready) < count:
                assert child.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield child.pid
        finally:
            child.terminate()
            child.wait()


@contextmanager
def _serve(
    app: str,
    workers: int,
    root: Path,
    database_url: str = "",
    others: Sequence[int] = (),
    *,
    serves_apart: bool = False,
) -> Iterator[_Service]:
    """Run an application under uvicorn; with `serves_apart`, beside a process that only serves."""
    with ExitStack() as stack:
        folder, port = (
            Path(stack.enter_context(tempfile.TemporaryDirectory(dir=root))),
            _free_port(),
        )
        (mail := folder / "mail").mkdir()
        paths = [str(_ROOT), str(_ROOT / "examples"), os.environ.get("PYTHONPATH", "")]
        settings = {
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "TICKETS_DATA": "data/",
            "TICKETS_MAIL": "mail",
            "TICKETS_DATABASE": database_url,
        }
        options = f"--port {port} --workers {workers} --loop uvloop --http httptools"
        ready = "Application startup complete"
        if serves_apart:
            service = _python("-m benchmarks.services_process", folder, settings, "serving")
            others = [*others, stack.enter_context(service)]
            # Without its lifespan, the worker does not call `serve()`, and so is a client.
            options, ready = f"{options} --lifespan off", "Uvicorn running"
        uvicorn = f"-m uvicorn {app} --no-access-log {options}"
        pid = stack.enter_context(_python(uvicorn, folder, settings, ready, workers))
        time.sleep(0.1)  # a single worker listens after its startup
        yield _Service(port, mail, [pid, *others])


@contextmanager
def _postgres(root: Path) -> Iterator[tuple[str, int]]:
    """Yield the URL and process id of a new server, whose default settings sync each commit."""
    from dengine_sm_postgres._local import LocalServer

    if os.getuid() == 0:  # the server runs as `nobody`
        root.chmod(0o711)
    with tempfile.TemporaryDirectory(dir=root) as name:
        server = LocalServer(Path(name), _free_port())
        server.create()
        server.start()
        try:
            assert server.process is not None
            yield server.dsn().replace("postgresql:", "postgresql+asyncpg:"), server.process.pid
        finally:
            server.stop()


def run(
    directory: Path, worker_counts: Sequence[int] = _WORKERS, bookings: int = _REQUESTS
) -> None:
    """Print the rates for each number of workers."""
    for name in ("fastapi", "uvicorn", "uvloop", "httptools", "sqlalchemy", "asyncpg"):
        if find_spec(name) is None:
            print(f"{name} is not installed: pip install '.[dev,bench]'")
            return
    if find_spec("dengine_sm_postgres") is None:
        print("the plugin is not installed: pip install plugins/dengine-sm-postgres")
        return
    from dengine_sm_postgres._local import programs

    try:
        programs()
    except ConfigError as exc:
        print(exc)
        return
    rows = [(f"bookings, --workers {one}", one, False) for one in worker_counts]
    if 1 in worker_counts:
        rows.append(("bookings, a process that only serves", 1, True))
    for title, workers, serves_apart in rows:
        with (
            _postgres(directory) as (url, pid),
            _serve("benchmarks.services_postgres:app", workers, directory, url, [pid]) as other,
            _serve("tickets.api:app", workers, directory, serves_apart=serves_apart) as ours,
        ):
            rounds = partial(ours.sell, bookings), partial(other.sell, bookings)
            compare(title, *rounds, "SQLAlchemy on PostgreSQL")
            print(f"  ours: {ours.costs()}\n  PostgreSQL: {other.costs()}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.services", description=__doc__)
    parser.add_argument("--workers", nargs="+", type=int, default=_WORKERS)
    parser.add_argument("--bookings", type=int, default=_REQUESTS, help="of each round")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.workers, asked.bookings)
