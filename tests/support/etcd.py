"""A real etcd to compare with."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from dengine_sm._rpc.etcd import SERVICES
from support.ports import free_port

ETCD = os.environ.get("ETCD") or shutil.which("etcd")
METHODS = {
    method.input_type.name: (f"/{service.full_name}/{method.name}", method)
    for service in SERVICES
    for method in service.methods
    if method.name != "RangeStream"  # it takes the request of Range
}
"""Path and descriptor of a call, by the name of its request."""


@contextmanager
def run_etcd(directory: Path, port: int = 0, flags: Sequence[str] = ()) -> Iterator[str]:
    """Run etcd, and yield its address."""
    if ETCD is None:
        pytest.skip("needs etcd; on Debian: apt-get install etcd-server")
    client, peer = (f"http://127.0.0.1:{one or free_port()}" for one in (port, 0))
    arguments = {
        "data-dir": directory,
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"default={peer}",
        "logger": "zap",  # the default of etcd 3.4 ignores the level
        "log-level": "fatal",
        "bcrypt-cost": 4,
    }
    options = [f"--{name}={value}" for name, value in arguments.items()]
    with subprocess.Popen([ETCD, "--unsafe-no-fsync", *options, *flags]) as process:
        try:
            yield client.removeprefix("http://")
        finally:
            process.kill()
