"""`restore --take-over` seals a shared log, or changes nothing."""

import asyncio
import sqlite3
import uuid
from collections import deque
from contextlib import closing
from pathlib import Path

import pytest
from support.cli import cli, cli_json
from support.counter import InMemory
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.urls import Counter, on, service_on, url  # noqa: F401 - fixtures

from dengine_sm import DEngineError, NodeBuilder, StorageError, connect
from dengine_sm._mirror import service
from dengine_sm._mirror.sqlite import Sqlite
from dengine_sm._tools import move
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm.config import LogSection, NodeConfig, NodeSection
from dengine_sm.errors import ConfigError
from dengine_sm.node._finding import Finding
from dengine_sm.plugins._locations.log_urls import located

# ruff: noqa: F811 - the imported fixtures

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def unseen_hosts(monkeypatch):
    """Hide all hosts from the restore, as if they had stopped long ago, or were cut off."""
    monkeypatch.setattr(OnServers, "nodes", lambda _: [])


@pytest.fixture
def first_index(service_on, unseen_hosts):
    """Count to 2 on the log; return the log index at which the count was 1."""
    with service_on("one") as counter:
        counter.execute(Counter.add)
        index = counter.status()["last_applied"]["index"]
        counter.execute(Counter.add)
    return index


def take_over(url, *words, **options):
    return cli("restore", url, "--target", "new", "--take-over", *words, **options)


def count_in(location):
    with connect(Counter, location).serve() as counter:
        return counter.query(Counter.read)


def is_unused(directory):
    return {path.name for path in Path(directory).glob("*")} <= {"LOCK"}


def test_the_restored_directory_replaces_the_log(url, first_index):
    output = take_over(url, input="y\n").stdout

    assert "is sealed" in output
    assert count_in("./new") == 2
    with pytest.raises(DEngineError, match="sealed"):
        count_in(url)
    assert "sealed" in cli("status", "--target", url, code=4).stderr


def test_a_cluster_goes_back_in_time_on_a_new_log(url, first_index):
    take_over(url, "--until", first_index, "--yes")
    cli("move", "new", "--target", f"{url}2")

    assert count_in(f"{url}2") == 1
    assert len(cli_json("history", "--target", url, "--command", "add")) == 2


@pytest.mark.parametrize("answer", ["n\n", ""])
def test_nothing_changes_without_a_confirmation(url, first_index, answer):
    assert take_over(url, input=answer, code=None).exit_code

    assert not Path("new").exists()
    assert count_in(url) == 2


def test_nothing_changes_while_a_host_is_live(url, service_on, monkeypatch):
    monkeypatch.setattr(move, "_FADE_S", 0)
    counter = service_on("one")
    counter.execute(Counter.add)

    assert "is in use by" in take_over(url, "--yes", code=4).stderr

    assert not Path("new").exists()
    assert counter.execute(Counter.add) == 2


def test_nothing_changes_if_the_copy_is_not_sound(url, first_index, monkeypatch):
    monkeypatch.setattr(move, "verify_directory", lambda path: [Finding(path, None, "damaged")])

    assert "repeat the restore" in take_over(url, "--yes", code=4).stderr

    assert is_unused("new")
    assert count_in(url) == 2


def test_nothing_changes_if_a_host_writes_during_the_copy(
    url, service_on, unseen_hosts, monkeypatch
):
    counter = service_on("one")
    counter.execute(Counter.add)
    monkeypatch.setattr(move, "_verify_copy", lambda *_: counter.execute(Counter.add))

    assert "meanwhile" in take_over(url, "--yes", code=4).stderr

    assert is_unused("new")
    assert counter.execute(Counter.add) == 3


def test_a_restore_that_is_interrupted_after_the_seal_can_be_repeated(
    url, first_index, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(move, "write_options", interrupt)
        take_over(url, "--yes", code=130)
    with pytest.raises(StorageError, match=r"restore from .* has not finished"):
        count_in("./new")

    take_over(url, "--yes")

    assert count_in("./new") == 2


def test_a_forgotten_host_and_a_forgotten_report_stop_answering(url, on, service_on, unseen_hosts):
    host = service_on("one")
    host.execute(Counter.add)
    report = on("two", readonly=True)
    assert report.query(Counter.read) == 1

    take_over(url, "--yes")

    def is_refused(connection):
        try:
            connection.query(Counter.read)
        except DEngineError:
            return True
        return False

    until(lambda: is_refused(host) and is_refused(report))
    with pytest.raises(DEngineError):
        host.execute(Counter.add)


def test_a_forgotten_mirror_warns(url, first_index):
    config = located(NodeConfig(log=LogSection(url=url)))
    with closing(
        service.mirror(config, lambda: Sqlite(Path("mirror.db")), replace=False, once=False)
    ) as reports:
        next(reports)
        take_over(url, "--yes")

        with pytest.raises(ConfigError, match="restore --take-over"):
            deque(reports, 0)

    assert "stopped" in warning_of_mirror()

    assert (
        "restore --take-over"
        in cli("mirror", "mirror.db", "--target", url, "--once", code=3).stderr
    )
    assert "stopped" in warning_of_mirror()

    cli("mirror", "mirror.db", "--target", "new", "--once", "--replace")
    assert warning_of_mirror() is None


def warning_of_mirror():
    with closing(sqlite3.connect("mirror.db")) as database:
        return database.execute("SELECT warning FROM _mirror").fetchone()[0]


async def test_a_custom_machine_is_taken_over_from_postgres(
    postgres_dsn, unseen_hosts, monkeypatch
):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(Path("cache").absolute()))
    log = LogSection(url=f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}")

    def node_with(**sections):
        return NodeBuilder(NodeConfig(**sections)).state_machine(InMemory).build()

    async with node_with(log=log) as node:
        first, _ = await node.propose_many([b"kept", b"dropped"])

    await asyncio.to_thread(take_over, log.url, "--until", first.index, "--yes")

    async with node_with(node=NodeSection(data_dir=Path("new"))) as node:
        assert await node.read(b"count") == b"1"
    with pytest.raises(DEngineError, match="sealed"):
        await node_with(log=log).start()
