"""Retained history fills the servers of each shared log, and is freed as their READMEs say."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager, nullcontext, suppress
from itertools import count, product
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.cli import cli_async
from support.etcd import run_etcd
from support.polling import until_async
from support.ports import free_port
from support.postgres import postgres_dsn as postgres_dsn

from dengine_sm import DEngineError, Machine, NodeBuilder, NodeConfig, command, connect_async, query
from dengine_sm.config import HistorySection, LogSection, NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._internal import core_of
from dengine_sm.node._node import Node
from dengine_sm.server._monitoring import Monitoring

pytestmark = pytest.mark.slow

PLUGINS = Path(__file__).parents[2] / "plugins"
MONTH, LOWER = HistorySection("30d"), HistorySection("30d", "1MB")
LIMIT, VALUE_BYTES = 16 << 20, 250_000


class Album(Machine):
    picture: bytes = b""

    @command
    def put(self, picture: bytes) -> None:
        self.picture = picture

    @query
    def get(self) -> bytes:
        return self.picture


class Frame:
    snapshot_format = "frame/1"

    def __init__(self):
        self.picture = b""

    def apply(self, command):
        self.picture = command

    def query(self, query):
        return self.picture

    def save(self, path):
        path.write_bytes(self.picture)

    def load(self, path):
        self.picture = path.read_bytes()


def steps(plugin, program, **variables):
    """Return a function that runs the README's commands for reclaiming space."""
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    text = (PLUGINS / f"dengine-sm-{plugin}/README.md").read_text()
    script = re.search(r"^### [\w ]+ is full\n.*?```sh\n(.*?)```", text, re.S | re.M)[1]
    return lambda: subprocess.run(["sh", "-ec", script], env=os.environ | variables, check=True)


def etcd(request, path):
    flags = f"--quota-backend-bytes={LIMIT}", "--backend-batch-limit=1"
    with run_etcd(path / "etcd", flags=flags) as at:
        yield f"etcd://{at}?quota_bytes={LIMIT}", steps("etcd", "etcdctl", ETCDCTL_ENDPOINTS=at)


def postgres(request, path):
    """A full disk takes a mount, so a trigger raises its error."""
    dsn = request.getfixturevalue("postgres_dsn")
    with pytest.importorskip("psycopg").connect(dsn, autocommit=True) as database:
        database.execute("DROP SCHEMA IF EXISTS dengine CASCADE")
        request.node.limit = lambda: database.execute(f"""
            CREATE FUNCTION dengine.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
              IF (SELECT sum(length(data)) FROM (SELECT data FROM dengine.records
                  UNION ALL SELECT data FROM dengine.blobs) AS rows) > {LIMIT // 4} THEN
                RAISE disk_full;
              END IF;
              RETURN NEW;
            END $$;
            CREATE TRIGGER a BEFORE INSERT ON dengine.records EXECUTE FUNCTION dengine.refuse();
            CREATE TRIGGER a BEFORE INSERT ON dengine.blobs EXECUTE FUNCTION dengine.refuse()""")
        yield dsn, steps("postgres", "psql", DATABASE_URL=dsn)


def nats(request, path, stream=LIMIT // 4, account="1GB", server="2GB"):
    spawn = pytest.importorskip("dengine_sm_nats._local").spawn
    address, monitoring = (f"127.0.0.1:{free_port()}" for _ in range(2))
    account = f"{{ max_file: {account} }}" if account else "enabled"
    (config := path / "nats.conf").write_text(
        f'listen: "{address}"\nhttp: "{monitoring}"\nno_auth_user: a\n'
        f'jetstream {{ store_dir: "{path}/nats", max_file_store: {server} }}\n'
        f"accounts {{ A {{ jetstream: {account}, users: [{{ user: a, password: a }}] }} }}"
    )
    options = f"replicas=1&require_sync=false&max_bytes={stream}&monitoring=http://{monitoring}"
    with spawn([Path(sys.executable).with_name("nats-server"), "-c", config], path / "out") as one:
        yield f"nats://{address}?{options}", lambda: None
        one.kill()


def nats_account(request, path):
    yield from nats(request, path, LIMIT * 7 // 8, account=LIMIT)


def nats_server(request, path):
    yield from nats(request, path, LIMIT * 7 // 8, account=None, server=LIMIT)


@pytest.fixture
def store(request, tmp_path):
    for url, reclaim in request.param(request, tmp_path):
        yield SimpleNamespace(url=url, reclaim=reclaim, kind=request.param)


@pytest.fixture
def serving(store, machine, tmp_path, monkeypatch):
    """Run the service, each time on a host without data."""
    nodes, numbers, start = [], count(), Node.start
    monkeypatch.setattr(Node, "start", lambda node: nodes.append(node) or start(node))
    monkeypatch.setattr("dengine_sm.log._space._POLL_S", 0.05)

    @asynccontextmanager
    async def serving(history):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(path := tmp_path / str(next(numbers))))
        if machine == "keys":
            config = NodeConfig(
                node=NodeSection(data_dir=path),
                log=LogSection(url=store.url),
                history=history,
                state_machine=StateMachineSection(options={"history_bytes": 1}),
            )
            async with NodeBuilder(config).build() as node:
                yield Service(node, machine)
        else:
            connection = connect_async(machine, store.url, history=history, timeout_s=100)
            async with connection.serve():
                yield Service(nodes[-1], machine)

    return serving


class Service:
    """Calls a node on its own event loop, since a connection would wait for room."""

    def __init__(self, node, machine):
        self.node, self._machine = node, machine

    async def run(self, work):
        loop = core_of(self.node)._loop
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))

    async def put(self, value):
        if self._machine is Album:
            await self.run(self.node.execute(Album.put, value))
        else:
            data = value if self._machine is Frame else encode_command(Put(b"k", value))
            await self.run(self.node.propose(data))
        self.value = value

    async def get(self):
        if self._machine is Album:
            return await self.run(self.node.query(Album.get))
        read = self.node.query_bytes if self._machine is Frame else self.node.read
        return await self.run(read(b"k"))

    async def fill(self):
        with pytest.raises(DEngineError, match=r"lower max_bytes .* 'dengine-sm purge'"):
            for _ in range(100):
                await self.put(os.urandom(VALUE_BYTES))
                await self.run(self.node.take_snapshot())
        for size in 100_000, 10_000, 1000, 100, 1:
            with pytest.raises(DEngineError, match="dengine-sm purge"):
                for _ in range(100):
                    await self.put(os.urandom(size))

    async def is_alerting(self):
        metrics = await self.run(Monitoring(self.node).node_metrics())
        return float(re.search("^dengine_sm_log_used_ratio (.*)", metrics, re.M)[1]) > 0.7


USUAL = [
    (etcd, Album, "lower"),
    (nats_account, "keys", "purge alone"),
    (postgres, Frame, "purge"),
    (etcd, Album, "purge"),
    (etcd, "keys", "purge"),
    (postgres, "keys", "lower"),
    (nats, "keys", "lower"),
]
STORES = etcd, postgres, nats, nats_account, nats_server


@pytest.mark.parametrize(
    ("store", "machine", "remedy"),
    [
        pytest.param(*one, marks=() if one in USUAL else pytest.mark.exhaustive)
        for one in product(STORES, [Album, Frame, "keys"], ["lower", "purge", "purge alone"])
    ],
    indirect=["store"],
)
async def test_a_full_store_keeps_its_history_until_that_is_given_up(
    store, machine, remedy, serving, request, caplog, monkeypatch
):
    async def run_purge():
        monkeypatch.setitem(sys.modules, "frames", sys.modules[__name__])
        words = (
            "purge",
            "--yes",
            "--target",
            store.url,
            *["--machine=frames:Frame"] * (machine is Frame),
        )
        if store.kind is etcd:
            refused = await cli_async(*words, code=None)
            assert refused.exit_code
            assert re.search("is deleted.* repeat it .*etcdctl compact", refused.output)
            assert "may or may not" not in refused.output
            store.reclaim()
        await cli_async(*words)
        store.reclaim()

    async with serving(MONTH) as full:
        getattr(request.node, "limit", lambda: None)()
        for value in b"1", b"2":
            await full.put(value)
            await full.run(full.node.take_snapshot())
        first_index = full.node.status().first_index
        await full.fill()
        if store.kind is not postgres:
            await until_async(full.is_alerting)
            await until_async(lambda: "% full" in caplog.text)
        assert full.node.status().first_index == first_index
        if remedy == "purge":
            await run_purge()
            await full.put(os.urandom(VALUE_BYTES))
    if remedy == "lower":
        with pytest.raises(DEngineError, match="etcdctl") if store.kind is etcd else nullcontext():
            async with serving(LOWER):
                pass
        store.reclaim()
    elif remedy == "purge alone":
        await run_purge()

    async with serving(LOWER if remedy == "lower" else MONTH) as freed:
        assert await freed.get() == full.value
        for _ in range(4):
            await freed.put(os.urandom(VALUE_BYTES))
        await until_async(lambda: freed.node.status().first_index > first_index)


@pytest.mark.parametrize(("store", "machine"), [(nats, Album)], indirect=["store"])
async def test_a_lower_retention_frees_a_stream_that_has_filled_before_its_first_snapshot(
    serving, monkeypatch
):
    async def is_stored():
        with suppress(DEngineError):
            await freed.put(os.urandom(VALUE_BYTES))
            return True

    monkeypatch.setattr("dengine_sm.node._snapshots.schedule._POLL_S", 1000)
    async with serving(MONTH) as full:
        with pytest.raises(DEngineError, match="is full"):
            for _ in range(1000):
                await full.put(os.urandom(50_000))
    monkeypatch.setattr("dengine_sm.node._snapshots.schedule._POLL_S", 0.05)

    async with serving(LOWER) as freed:
        assert await freed.get() == full.value
        await until_async(is_stored)
