"""A primary and its standbys on loopback, and nodes that use them."""

from __future__ import annotations

import asyncio
import subprocess
import tempfile
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import pytest
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._local import LocalServer, programs
from dengine_sm_postgres._store import PostgresStore
from support import polling
from support.effort import EFFORT
from support.ports import reserved_ports

from dengine_sm import ConfigError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

AWKWARD_SETTINGS = {
    "default_transaction_isolation": "serializable",
    "default_transaction_deferrable": "on",
    "client_min_messages": "error",
    "lock_timeout": "1ms",
    "synchronous_commit": "off",
    "search_path": "nowhere",
    "bytea_output": "escape",
    "client_encoding": "LATIN1",
    "plan_cache_mode": "force_generic_plan",
    "enable_indexscan": "off",
}


until = partial(polling.until, timeout_s=60)


class Database:
    """Servers, of which the first begins as the primary."""

    def __init__(self, servers, spare_ports):
        self.spare_ports = spare_ports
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

    @contextmanager
    def defaults(self, **settings):
        """Give new sessions some settings."""
        self.primary.sql(*(f"ALTER ROLE dengine SET {k} = '{v}'" for k, v in settings.items()))
        try:
            yield
        finally:
            reset = "SET default_transaction_read_only = off", "SET lock_timeout = 0"
            self.primary.sql(*reset, "ALTER ROLE dengine RESET ALL")

    def set(self, name, value):
        """Change a setting of the primary, and wait until it is in force."""
        self.primary.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        until(lambda: self.primary.sql(f"SHOW {name}") == value)


@asynccontextmanager
async def opened(**options):
    """Yield an open store."""
    store = PostgresStore(PostgresLogOptions(**options))
    try:
        await store.open("")
        yield store
    finally:
        await store.close()


@contextmanager
def giving_up_after(timeout_s, node):
    """Limit the calls of a running node to its log; its start and its stop get the usual time."""
    retry = node._core.log._client.retry
    usual_s, retry.timeout_s = retry.timeout_s, timeout_s
    try:
        yield
    finally:
        retry.timeout_s = usual_s


async def write_together(database, directory, **options):
    """Let three nodes write at once and take snapshots; no statement may fail on the server."""
    log = database.primary.directory / "log"
    start = log.stat().st_size
    async with (
        database.node(directory, "a", **options) as one,
        database.node(directory, "b", **options) as two,
        database.node(directory, "c", **options) as three,
    ):

        async def write(node, prefix):
            for number in range(10 * EFFORT):
                await node.propose(encode_command(Put(b"%s%d" % (prefix, number), b"\\\0\xff")))

        await asyncio.gather(write(one, b"a"), write(two, b"b"), write(three, b"c"))
        await one.take_snapshot()
        assert [value for _, value in (await two.scan()).entries] == [b"\\\0\xff"] * 30 * EFFORT
    errors = [one for one in log.read_text()[start:].splitlines() if "ERROR" in one]
    assert [one for one in errors if "due to user request" not in one] == []


async def levels_of_commits(database, directory, **options):
    """Return each `synchronous_commit` with which a node commits to an existing log."""
    s = database.schema
    database.primary.sql(
        f"CREATE TABLE {s}.levels (level text)",
        f"CREATE FUNCTION {s}.note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$BEGIN "
        f"INSERT INTO {s}.levels SELECT current_setting('synchronous_commit'); RETURN NULL; END$$",
        *(
            f"CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON {s}.{table} "
            f"INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {s}.note()"
            for table in ("log", "records", "blobs", "members")
        ),
    )
    async with database.node(directory, "noted", **options) as node:
        for _ in range(3):  # the last snapshot trims
            await node.propose(encode_command(Put(b"k", b"v")))
            await node.take_snapshot()
    return database.primary.sql(f"SELECT DISTINCT level FROM {s}.levels").split()


@contextmanager
def server_directory():
    """Yield a new directory; not pytest's, which another user cannot enter."""
    try:
        programs()
    except ConfigError as exc:
        pytest.skip(str(exc))
    with tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as root:
        yield Path(root)


@contextmanager
def databases(standbys, template=None):
    """Yield a `Database`; commits wait for one standby if there is any.

    Args:
        template: the directory of a server that never ran; the primary begins as its copy.
    """
    with ExitStack() as stack:
        servers, port = [], stack.enter_context(reserved_ports())
        for number in range(standbys + 1):
            root = stack.enter_context(server_directory())
            if template and not servers:  # unlike shutil, cp keeps the owner
                subprocess.run(["cp", "-a", f"{template}/.", root], check=True)
            servers.append(server := LocalServer(root, port + number))
            server.create(servers[0] if len(servers) > 1 else None)
            stack.callback(server.stop)
            server.start()
        database = Database(servers, range(port + 10, port + 20))
        if standbys:
            database.set("synchronous_standby_names", "*")
            # Commits wait only after the checkpointer has read that setting.
            database.primary.sql("CHECKPOINT")
        yield database
