"""New servers for shared logs. Each begins with the stored log in the working directory, if any."""

import contextlib
import subprocess
import tempfile
from pathlib import Path

from dengine_sm_nats.cluster import configure_server, local_options, start_server
from dengine_sm_postgres._local import LocalServer, programs
from support.polling import until
from support.ports import free_port, reserved_ports


def _postgres():
    # Not the working directory, which the server's user cannot enter.
    with tempfile.TemporaryDirectory() as directory:
        server = LocalServer(Path(directory), free_port())
        server.create()
        server.start()
        try:
            if Path("postgres.sql").exists():
                load = "-Xq1", "-vON_ERROR_STOP=1", "-fpostgres.sql", server.dsn()
                subprocess.run([programs() / "psql", *load], check=True)
            yield f"{server.dsn()}?schema=club"
        finally:
            server.stop()


def _nats():
    with reserved_ports() as port, start_server(configure_server(Path.cwd(), 0, 1, port)) as server:
        try:
            until(lambda: "Server is ready" in Path("server-0.log").read_text())
            where = local_options(port, 1)
            yield f"{where['servers'][0]}/club?replicas=1&monitoring={where['monitoring'][0]}"
        finally:
            server.kill()


@contextlib.contextmanager
def url_of(log):
    yield from {"postgres": _postgres, "nats": _nats}[log]()
