"""One PostgreSQL server on a free port, without a standby."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from dengine_sm_postgres._local import LocalServer


@contextmanager
def postgres(directory: Path, *names: str) -> Iterator[list[str]]:
    """Start a server, and yield the URLs of some new databases in it."""
    directory.chmod(0o711)  # under root, the server runs as another user
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    server = LocalServer(directory / "postgres", port)
    server.create()
    server.start()
    try:
        server.sql(*(f"CREATE DATABASE {name}" for name in names))
        yield [urlsplit(server.dsn())._replace(path=name).geturl() for name in names]
    finally:
        server.stop()
