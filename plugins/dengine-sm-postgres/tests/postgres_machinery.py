"""A primary and its standbys on loopback, and nodes that use them."""

from __future__ import annotations

import socket
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from dengine_sm_postgres._local import LocalServer, programs

from dengine_sm import ConfigError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, StateMachineSection


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def until(is_reached):
    deadline_s = time.monotonic() + 60
    while not is_reached():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)


class Database:
    """Servers, of which the first begins as the primary."""

    def __init__(self, servers):
        self.servers, self.primary, self.schema = servers, servers[0], "dengine"

    def options(self, **changes):
        return {"dsn": self.servers[0].dsn(*self.servers[1:]), "schema": self.schema, **changes}

    def config(self, directory, name="node", backend="file", **changes):
        return NodeConfig(
            node=NodeSection(name=name, data_dir=directory / name),
            state_machine=StateMachineSection(backend),
            log=LogSection("postgres", self.options(**changes)),
        )

    def node(self, directory, name="node", backend="file", **changes):
        return NodeBuilder(self.config(directory, name, backend, **changes)).build()

    def set(self, name, value):
        """Change a setting of the primary, and wait until it is in force."""
        self.primary.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        until(lambda: self.primary.sql(f"SHOW {name}") == value)


@contextmanager
def databases(standbys):
    """Yield a `Database`; commits wait for one standby if there is any."""
    try:
        programs()
    except ConfigError as exc:
        pytest.skip(str(exc))
    with ExitStack() as stack:
        servers = []
        for _ in range(standbys + 1):
            # Not pytest's directory, which another user cannot enter.
            root = stack.enter_context(tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-"))
            servers.append(server := LocalServer(Path(root), free_port()))
            server.create(servers[0] if len(servers) > 1 else None)
            stack.callback(server.stop)
            server.start()
        database = Database(servers)
        if standbys:
            database.set("synchronous_standby_names", "*")
        yield database
