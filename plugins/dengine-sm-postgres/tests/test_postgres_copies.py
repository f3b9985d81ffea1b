"""The README's steps for a staging clone and for a point-in-time restore."""

from __future__ import annotations

import os
import subprocess
import threading
from pathlib import Path

import pytest
from dengine_sm_postgres._local import LocalServer, programs
from postgres_machinery import databases, server_directory, until

from dengine_sm import DataLossError, Machine, after_commit, command, connect, query, task

pytestmark = pytest.mark.slow
README = (Path(__file__).parents[1] / "README.md").read_text()
SCRIPT = README.partition("## A staging clone")[2].partition("```sh\n")[2].partition("```")[0]
COPY, NEW_IDENTITY = SCRIPT.splitlines()
MAIL_WORKS, MAILED = threading.Event(), threading.Event()


@task
def mail() -> None:
    if not MAIL_WORKS.is_set():
        raise ConnectionError
    MAILED.set()


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self, count: int) -> int:
        self.sold += count
        return self.sold

    @command
    def invite(self) -> None:
        after_commit(mail)

    @query
    def count(self) -> int:
        return self.sold


@pytest.fixture
def server(template, tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    with databases(standbys=0, template=template) as database:
        yield database.primary


def run(line, **urls):
    environment = os.environ | urls | {"PATH": f"{programs()}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-o", "pipefail", "-c", line], env=environment, check=True)


def sell(url, count):
    with connect(Shop, url).serve() as shop:
        return shop.execute(Shop.sell, count)


def test_a_staging_clone_is_refreshed_and_runs_the_tasks_of_production(server, caplog):
    server.sql("CREATE DATABASE staging")
    production, staging = server.dsn(), server.dsn().removesuffix("postgres") + "staging"
    urls = {"PRODUCTION_URL": production, "STAGING_URL": staging}
    with connect(Shop, production).serve() as shop:
        shop.execute(Shop.sell, 1)
        shop.execute(Shop.invite)
    MAIL_WORKS.set()

    run(COPY, **urls)
    with connect(Shop, staging).serve() as shop:
        assert shop.execute(Shop.sell, 100) == 101
        until(MAILED.is_set)
    assert sell(production, 1) == 2

    run(COPY, **urls)
    with pytest.raises(DataLossError, match="that this node has read"):
        sell(staging, 100)
    for _ in range(2):
        run(COPY, **urls), run(NEW_IDENTITY, **urls)
        assert sell(staging, 100) == 102
    assert caplog.text.count("the cache of the earlier log is kept") == 2


def test_hosts_continue_from_a_restored_moment(server):
    url = server.dsn()
    server.sql("SELECT pg_create_physical_replication_slot('keeps_the_wal', true)")
    with server_directory() as directory, server_directory() as archive:
        restored = LocalServer(directory, server.port)
        restored.create(server)
        with connect(Shop, url).serve() as shop:
            shop.execute(Shop.sell, 1)
            server.sql("SELECT pg_create_restore_point('before')")
            shop.execute(Shop.sell, 100)
        server.stop()
        subprocess.run(["cp", "-a", f"{server.directory}/data/pg_wal/.", archive], check=True)
        (directory / "data/standby.signal").rename(directory / "data/recovery.signal")
        restored.start(
            restore_command=f"cp {archive}/%f %p",
            recovery_target_name="before",
            recovery_target_action="promote",
        )
        try:
            with pytest.raises(DataLossError, match="that this node has read"):
                sell(url, 1)

            run(NEW_IDENTITY, STAGING_URL=url)

            assert sell(url, 1) == 2
        finally:
            restored.stop()
