"""NATS servers on loopback, for these tests and for the fault runs in tests/cluster."""

from __future__ import annotations

import asyncio
import http.client
import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Self

import nats
from dengine_sm_nats._link import Link
from dengine_sm_nats.cluster import configure_server, local_options, start_server
from nats.js import JetStreamContext
from support.ports import reserved_ports

from dengine_sm.config import LogSection, NodeConfig, NodeSection
from dengine_sm.node import Node, NodeBuilder


class Servers:
    """nats-servers; all run inside the context."""

    def __init__(self, directory: Path, count: int = 3, port: int | None = None) -> None:
        self.directory = directory
        self._reservation = ExitStack()
        self.port = port or self._reservation.enter_context(reserved_ports())
        self.stream = "dengine"
        self.configs = [configure_server(directory, n, count, self.port) for n in range(count)]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        for number in range(len(self.configs)):
            self.start(number)
        return self

    def __exit__(self, *exc_info: object) -> None:
        for number in list(self._processes):
            self.kill(number)
        self._reservation.close()

    def start(self, number: int) -> None:
        self._processes[number] = start_server(self.configs[number])

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def pause(self, number: int) -> None:
        """Return when a server stands still: its threads go on for a while after the signal."""
        process = self._processes[number]
        process.send_signal(signal.SIGSTOP)
        if process.returncode is None:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self, number: int) -> None:
        self._processes[number].send_signal(signal.SIGCONT)

    def store(self, number: int) -> Path:
        return self.directory / f"server-{number}"

    def wipe(self, number: int) -> None:
        """Kill a server, delete what it has stored, and start it."""
        self.kill(number)
        shutil.rmtree(self.store(number), ignore_errors=True)
        self.start(number)

    def is_healthy(self, number: int) -> bool:
        """Whether a server has copied everything."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port + 20 + number, timeout=1)
        try:
            connection.request("GET", "/healthz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def options(self, **changes: Any) -> dict[str, Any]:
        count = len(self.configs)
        where = local_options(self.port, count)
        return {**where, "max_bytes": 64 << 20, "stream": self.stream, "replicas": count, **changes}

    def config(self, directory: Path, name: str = "node", **changes: Any) -> NodeConfig:
        return NodeConfig(
            node=NodeSection(name=name, data_dir=directory / name),
            log=LogSection("nats", self.options(**changes)),
        )

    def node(self, directory: Path, name: str = "node", **changes: Any) -> Node:
        return NodeBuilder(self.config(directory, name, **changes)).build()


@asynccontextmanager
async def jetstream(servers: Servers) -> AsyncIterator[JetStreamContext]:
    """Yield the client of another program. A node's own would give up a request after 0.2 s."""

    async def ignore(error: Exception) -> None:
        """The servers may not listen yet."""

    addresses = servers.options()["servers"]
    retries = {"reconnect_time_wait": 0.05, "max_reconnect_attempts": 1000}
    async with await nats.connect(addresses, error_cb=ignore, **retries) as client:
        yield client.jetstream(timeout=60)


def give_up_at_the_first_refusal(monkeypatch: Any) -> None:
    """Cancel connecting as its timeout would, but only once there is a reason to report."""
    connect = Link.connect

    async def connect_until_refused(link: Link, *, error_cb: Any, **options: Any) -> None:
        connecting = asyncio.current_task()

        async def note(error: Exception) -> None:
            await error_cb(error)
            if not isinstance(error, TimeoutError):
                connecting.cancel()

        await connect(link, error_cb=note, **options)

    monkeypatch.setattr(Link, "connect", connect_until_refused)
