"""A PostgreSQL server for tests, on a free port of the loopback interface."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest


def _programs() -> Path:
    found = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=""
    )
    if not found:
        pytest.skip("PostgreSQL is not installed; on Debian: apt-get install postgresql")
    return Path(found).resolve().parent


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@pytest.fixture(scope="module")
def postgres_dsn() -> Iterator[str]:
    """Start a server with an empty database; yield its connection string."""
    pytest.importorskip("psycopg")
    programs, port, password = _programs(), _free_port(), secrets.token_hex()
    # Not pytest's directory, which another user cannot enter.
    with tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as root:
        Path(root, "password").write_text(password)
        account: dict[str, Any] = {}
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("nobody")
            account = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            for path in (root, Path(root, "password")):
                os.chown(path, user.pw_uid, user.pw_gid)

        def run(program: str, *arguments: str) -> None:
            command = [programs / program, "-D", "data", *arguments]
            done = subprocess.run(command, cwd=root, capture_output=True, text=True, **account)
            log = "".join(path.read_text() for path in Path(root).glob("log"))
            assert done.returncode == 0, done.stderr + log

        run(
            "initdb",
            "-U",
            "test",
            "-A",
            "password",
            "--pwfile=password",
            "--no-sync",
            "--no-locale",
            "-E",
            "UTF8",
        )
        options = f"-h 127.0.0.1 -p {port} -k '' -c fsync=off"
        run("pg_ctl", "start", "--wait", "-l", "log", "-o", options)
        try:
            yield f"host=127.0.0.1 port={port} user=test password={password} dbname=postgres"
        finally:
            run("pg_ctl", "stop", "--wait", "-m", "immediate")
