"""Starts the servers of each shared log on this host. They sync two copies of every write."""

from __future__ import annotations

import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dengine_sm_etcd._local import LocalCluster
from dengine_sm_nats.cluster import configure_server, local_options, start_server
from dengine_sm_postgres._local import LocalServer

PORT = 19_081


def own(stack: ExitStack, process: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def start_etcd(
    stack: ExitStack, directory: Path, port: int = PORT, size: int = 3
) -> dict[str, Any]:
    members = LocalCluster(directory / f"etcd-{port}", port, size)
    for process, _ in members.start():
        own(stack, process)
    while not members.is_ready():
        time.sleep(0.1)
    return dict(members.options())


def _nats(stack: ExitStack, directory: Path) -> dict[str, Any]:
    for number in range(3):
        own(stack, start_server(configure_server(directory, number, 3, PORT)))
    return dict(local_options(PORT))


def _postgres(stack: ExitStack, directory: Path) -> dict[str, Any]:
    directory.chmod(0o711)  # for root, the servers run as another user
    primary, standby = (LocalServer(directory / f"postgres-{n}", PORT + 80 + n) for n in (0, 1))
    for one in (primary, standby):
        one.create(None if one is primary else primary)
        stack.callback(one.stop)
        one.start()
    primary.require_standby()
    return {"dsn": primary.dsn(standby)}


LOGS = {"etcd": start_etcd, "postgres": _postgres, "nats": _nats}
"""Each returns the log's options. The servers end with the stack."""


def start_for_url(stack: ExitStack, directory: Path, log: str) -> str:
    """Start the servers of a log, and return its URL."""
    options = LOGS[log](stack, directory)
    if log == "etcd":
        return f"etcd://{','.join(options['endpoints'])}"
    if log == "nats":
        hosts = ",".join(one.removeprefix("nats://") for one in options["servers"])
        return f"nats://{hosts}/bench?monitoring={','.join(options['monitoring'])}"
    return str(options["dsn"])
