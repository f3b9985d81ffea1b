"""Three nodes and three NATS servers on loopback, in a temporary directory."""

import json
import random
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress

PORTS = 40
"""`cluster up` puts its nodes and servers on ports in `[port, port + 40)`."""


def free_ports() -> int:
    """Return the start of an unused range, below the ports of outgoing connections."""
    for first in random.sample(range(10_000, 32_000, PORTS), 100):
        with suppress(OSError):
            for port in range(first, first + PORTS):
                socket.create_server(("127.0.0.1", port)).close()
            return first
    raise SystemExit(f"found no {PORTS} consecutive free ports on 127.0.0.1")


@contextmanager
def local_cluster(backend: str) -> Iterator[list[str]]:
    """Run `dengine-sm cluster up` with a backend, and yield the addresses of the nodes."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-Pm", "dengine_sm.cli", "cluster", "up", "--json"]
        command += ["--backend", backend, "--dir", directory, "--port", str(free_ports())]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as cluster:
            try:
                yield _wait_until_ready(cluster)
            finally:
                cluster.terminate()
                cluster.communicate()


def _wait_until_ready(cluster: subprocess.Popen[bytes]) -> list[str]:
    addresses = []
    for line in cluster.stdout or ():
        match json.loads(line):
            case {"event": "node", "listen": address}:
                addresses.append(address)
            case {"event": "ready"}:
                return sorted(addresses)
            case {"event": "ended"}:
                break
    raise SystemExit("the cluster did not start; see the errors above")
