"""A host whose cache has data refuses servers without its log, and keeps that cache."""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from support.cli import cli
from support.etcd import run_etcd
from support.ports import free_port
from support.postgres import postgres_dsn as postgres_dsn
from support.urls import Counter
from support.urls import url as url

from dengine_sm import CommitLogError, DataLossError, NodeBuilder, NodeConfig, connect
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._start.cache_expiry import delete_unused
from dengine_sm.node._state.data_directory import DataDirectory

REFUSAL = r"may be the last copy.*'dengine-sm cluster seed' with your newest backup.*delete that"


def wipe(tmp_path):
    for path in tmp_path.glob("log.db*"):
        path.unlink()


def node_on(url, create=True):
    return NodeBuilder(NodeConfig(log=LogSection(url=url, create=create))).build()


async def write(url):
    """Put a key and take a snapshot; return the cache."""
    async with node_on(url) as node:
        await node.propose(encode_command(Put(b"invoice", b"3")))
        await node.take_snapshot()
    return node.config.node.data_dir


async def read(url, create=True):
    async with node_on(url, create) as node:
        return await node.read(b"invoice")


def expire_after_a_week(root: Path):
    """Do what the start of another service on the host does, eight days later."""
    for path in root.rglob("*"):
        os.utime(path, (time.time() - 8 * 86_400,) * 2)
    delete_unused(DataDirectory(root / f"cache-{'f' * 20}"))


async def test_a_node_refuses_wiped_servers_until_its_cache_is_deleted(url, tmp_path):
    cache = await write(url)
    wipe(tmp_path)

    for _ in range(2):
        with pytest.raises(DataLossError, match=REFUSAL) as refusal:
            await read(url)
    assert str(cache) in str(refusal.value)
    assert not (tmp_path / "log.db").exists()

    shutil.rmtree(refusal.value.path)
    assert await read(url) is None


@pytest.mark.slow
def test_a_node_with_its_own_directory_is_told_the_way_on(url, tmp_path):
    async def swap(name, value):
        config = NodeConfig(NodeSection(data_dir=tmp_path / name), log=LogSection(url=url))
        async with NodeBuilder(config).build() as node:
            former = await node.read(b"invoice")
            await node.propose(encode_command(Put(b"invoice", value)))
            await node.take_snapshot()
            return former

    asyncio.run(swap("own", b"3"))
    wipe(tmp_path)
    with pytest.raises(CommitLogError, match=r"'dengine-sm cluster seed'.*an empty directory"):
        asyncio.run(swap("own", b"4"))

    cli("cluster", "seed", tmp_path / "own", "--target", url)

    assert asyncio.run(swap("empty", b"4")) == b"3"


@pytest.mark.parametrize("create", [True, False])
async def test_a_refused_cache_expires_only_after_its_log_has_returned(url, tmp_path, create):
    cache = await write(url)
    (away := tmp_path / "away").mkdir()
    for path in tmp_path.glob("log.db*"):
        path.rename(away / path.name)
    with pytest.raises((DataLossError, CommitLogError), match="does not exist"):
        await read(url, create)

    expire_after_a_week(cache.parent)
    assert cache.exists()

    shutil.copytree(away, tmp_path, dirs_exist_ok=True)
    assert await read(url, create) == b"3"
    expire_after_a_week(cache.parent)
    assert not cache.exists()


def test_the_newest_cache_that_was_set_aside_for_each_url_never_expires(tmp_path):
    first, second = (f"cache-{digit * 20}" for digit in "01")
    kept = {f"{first}-old-200", f"{first}-visitor-old-300", f"{second}-old-100"}
    for name in (*kept, first, f"{first}-old-100"):
        (tmp_path / name).mkdir()

    expire_after_a_week(tmp_path)

    assert {*os.listdir(tmp_path)} == kept


@pytest.mark.slow
def test_a_seed_from_the_cache_brings_the_data_back(url, tmp_path):
    cache = asyncio.run(write(url))
    wipe(tmp_path)
    result = cli("run", "--target", url, "--listen", "127.0.0.1:0", code=None)
    assert result.exit_code and str(cache) in result.stderr.replace("\n", "")

    cli("cluster", "seed", cache, "--target", url)

    assert asyncio.run(read(url)) == b"3"


@pytest.fixture(params=["etcd", "postgresql", "nats"])
def servers(request, tmp_path, monkeypatch):
    """Yield the URL of real servers, and a function that wipes them."""
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    pytest.importorskip(f"dengine_sm_{request.param.removesuffix('ql')}")
    if request.param == "postgresql":
        dsn = request.getfixturevalue("postgres_dsn")

        def drop():
            with pytest.importorskip("psycopg").connect(dsn, autocommit=True) as database:
                database.execute("DROP SCHEMA dengine CASCADE")

        yield dsn, drop
        return

    port = free_port()
    with ExitStack() as running:

        def replace():
            running.close()
            disk = Path(tempfile.mkdtemp(dir=tmp_path))
            running.enter_context((run_etcd if request.param == "etcd" else run_nats)(disk, port))

        replace()
        path = "/shop" if request.param == "etcd" else "?replicas=1&require_sync=false"
        yield f"{request.param}://127.0.0.1:{port}{path}", replace


@contextmanager
def run_nats(directory, port):
    program = Path(sys.executable).with_name("nats-server")
    words = [program, "-js", "-a", "127.0.0.1", "-p", str(port), "-sd", directory]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.slow
def test_a_service_refuses_real_wiped_servers_until_its_cache_is_deleted(servers):
    url, wipe_servers = servers

    def add():
        with connect(Counter, url) as counter, counter.serve():
            return counter.execute(Counter.add)

    assert add() == 1
    wipe_servers()

    with pytest.raises(DataLossError, match=REFUSAL) as refusal:
        add()

    shutil.rmtree(refusal.value.path)
    assert add() == 1
