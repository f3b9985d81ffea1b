"""One real server of each shared log, which a test can take down for a while."""

import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from dengine_sm import ConfigError
from support.etcd import run_etcd
from support.ports import free_port
from support.postgres import new_server, skip_without_postgres

LOGS = "postgres", "etcd", "nats"


class LogServer(ExitStack):
    """It runs inside its `with` block, at `url`."""

    def __init__(self, log, directory):
        super().__init__()
        self._directory, self._port, self._postgres = directory, free_port(), None
        self._start, self._running = getattr(self, f"_start_{log}"), ExitStack()

    def __enter__(self):
        self.url = self._start()
        self.push(self._running)
        return self

    @contextmanager
    def down(self):
        self._running.close()
        try:
            yield
        finally:
            self._start()

    def _start_postgres(self):
        if self._postgres is None:
            skip_without_postgres()
            # Not pytest's directory, which another user cannot enter.
            root = self.enter_context(tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-"))
            self._postgres = new_server(Path(root), self._port)
        self._postgres.start()
        self._running.callback(self._postgres.stop)
        return self._postgres.dsn()

    def _start_etcd(self):
        running = run_etcd(self._directory / "etcd", self._port)
        return f"etcd://{self._running.enter_context(running)}"

    def _start_nats(self):
        spawn, root = pytest.importorskip("dengine_sm_nats._local").spawn, self._directory
        (config := root / "nats.conf").write_text(
            f'listen: "127.0.0.1:{self._port}"\n'
            f'jetstream {{ store_dir: "{root}/nats", max_file_store: 32GB }}'
        )
        program = Path(sys.executable).with_name("nats-server")
        server = self._running.enter_context(spawn([program, "-c", config], root / "nats.log"))
        self._running.callback(server.kill)
        return f"nats://127.0.0.1:{self._port}?replicas=1&require_sync=false"


@contextmanager
def location(name, directory):
    """Yield the URL of one of `LOGS`, or a path for "directory"."""
    if name == "directory":
        yield directory / "data"
    else:
        with LogServer(name, directory) as server:
            yield server.url


PLACES = [
    "directory",
    *(pytest.param(one, marks=[pytest.mark.slow, pytest.mark.exhaustive]) for one in LOGS),
]
"""The names for `location`, where a shared log only repeats what a directory shows."""


def skip_without_servers(log):
    if log == "peers":
        pytest.importorskip("cryptography")
        log = "etcd"

    plugin = pytest.importorskip(f"dengine_sm_{log}._local")
    if log != "nats":
        try:
            plugin.program() if log == "etcd" else plugin.programs()
        except ConfigError as exc:
            pytest.skip(str(exc))
