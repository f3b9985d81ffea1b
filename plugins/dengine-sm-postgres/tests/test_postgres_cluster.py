"""`cluster up` and `cluster seed`, as users type them."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from importlib.metadata import entry_points
from pathlib import Path

import pytest
from support.cli import cli, cli_async
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.ports import reserved_ports

from dengine_sm import Machine, NodeBuilder, NodeConfig, after_commit, command, query, task
from dengine_sm.application import Table, pending_tasks, table
from dengine_sm.config import LogSection, NodeSection, config_to_toml
from dengine_sm.errors import CommitLogError
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.usefixtures("one_database")  # skips without PostgreSQL


@contextmanager
def cluster_up(directory, port, *options):
    up = [sys.executable, "-m", "dengine_sm.cli", "cluster", "up", "--json", "--dir", directory]
    elsewhere = {"DENGINE_SM__LOG__OPTIONS__DSN": "not this one", "PGSSLMODE": "require"}
    with subprocess.Popen(
        [*up, "--port", str(port), *options], stdout=subprocess.PIPE, env=os.environ | elsewhere
    ) as process:
        try:
            events = [json.loads(process.stdout.readline())]
            while events[-1]["event"] != "ready":
                events.append(json.loads(process.stdout.readline()))
            yield events
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.slow
def test_cluster_up_goes_on_with_its_log_and_keeps_the_password_private():
    with (
        tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as name,
        reserved_ports() as port,
    ):
        root = Path(name)
        with cluster_up(root, port, "--log", "postgres", "--nodes", "1") as events:
            cli("put", "greeting", "hello", "--target", f"127.0.0.1:{port}")
        with cluster_up(root, port + 1, "--nodes", "2"):
            observed = cli("get", "greeting", "--target", f"127.0.0.1:{port + 2}").output

        assert observed.strip() == "hello"
        assert [one.get("name") for one in events] == ["primary", "standby", "node-1", None]
        password = (root / "primary/password").read_text()
        assert password not in str(events)
        for path in (*root.glob("*"), *root.glob("*/*")):
            if path.is_file() and password.encode() in path.read_bytes():
                assert path.stat().st_mode & 0o077 == 0, path
        refusal = cli("cluster", "up", "--dir", root, "--log", "nats", code=3).output
        assert "holds a cluster on the log 'postgres', not 'nats'" in refusal


@pytest.mark.slow
@pytest.mark.skipif(os.getuid() != 0, reason="only root runs the servers as another user")
def test_the_only_log_is_the_default_and_root_is_told_what_nobody_cannot_enter(tmp_path):
    tmp_path.chmod(0o700)
    program = """
import sys
from dengine_sm import cli, plugins
installed = plugins.installed
others = "nats", "etcd"
plugins.installed = lambda kind: [one for one in installed(kind) if one.name not in others]
cli.main(sys.argv[1:])"""
    up = [sys.executable, "-c", program, "cluster", "up", "--dir", tmp_path / "cluster"]

    done = subprocess.run(up, capture_output=True, text=True, timeout=60)

    assert done.returncode == 3
    assert "it runs as 'nobody', who cannot enter" in done.stderr


@task
def send_receipt(number: int) -> None:
    raise AssertionError("tasks stay pending here")


class Shop(Machine):
    tickets: Table[int, str] = table()

    @command
    def sell(self, buyer: str) -> int:
        number = len(self.tickets) + 1
        self.tickets[number] = buyer
        after_commit(send_receipt, number)
        return number

    @query
    def summary(self) -> tuple[list[str], int]:
        return [*self.tickets.values()], len([*pending_tasks(self)])


async def use_application(node, stage):
    for number in range(stage + 1):  # all but the last are repetitions
        assert number + 1 == await node.once(f"order-{number}").execute(Shop.sell, str(number))
    assert ([*map(str, range(stage + 1))], stage + 1) == await node.query(Shop.summary)


async def use_keys(node, stage):
    await node.propose(encode_command(Put(b"%d" % stage, b"")))
    page = await node.scan()
    assert [b"%d" % one for one in range(stage + 1)] == [key for key, _ in page.entries]
    assert page.revision // 1000 == stage


def config_of(directory, log):
    config = NodeConfig(node=NodeSection(data_dir=directory, run_tasks=False), log=log)
    directory.with_suffix(".toml").write_text(config_to_toml(config))
    return config


@pytest.fixture(scope="module")
def nats_options(tmp_path_factory):
    if not entry_points(group="dengine_sm", name="nats"):
        pytest.skip("the plugin nats is not installed")
    from dengine_sm_nats.cluster import configure_server, local_options, start_server

    directory = tmp_path_factory.mktemp("nats")
    with reserved_ports() as port, start_server(configure_server(directory, 0, 1, port)) as server:
        yield {**local_options(port, 1), "replicas": 1}
        server.terminate()


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "use"), [("file", use_keys), (Shop, use_application)])
@pytest.mark.usefixtures("prompt_departures")
async def test_a_backup_moves_data_between_all_logs(database, nats_options, tmp_path, machine, use):
    logs = [
        LogSection(),
        LogSection("postgres", database.options()),
        LogSection("nats", {**nats_options, "stream": database.schema}),
        LogSection("postgres", database.options(schema=f"{database.schema}_again")),
        LogSection(),
    ]
    backup, bump = tmp_path / "backup.tar", ["--bump-revision", 1000] if machine == "file" else []

    for stage, log in enumerate(logs):
        config = config_of(tmp_path / str(stage), log)
        given = "--target", tmp_path / f"{stage}.toml", *bump
        if log.engine != "embedded":
            refusal = (await cli_async("restore", backup, *given, code=3)).output
            await cli_async(*shlex.split(refusal.splitlines()[-1])[1:])
        elif stage:
            await cli_async("restore", backup, *given)
        async with NodeBuilder(config).state_machine(machine).build() as node:
            await use(node, stage)
            backup.write_bytes(b"".join([piece async for piece in node.backup()]))


@pytest.mark.slow
async def test_seeding_from_a_directory_keeps_what_is_newer_than_its_snapshot(database, tmp_path):
    async with NodeBuilder(config_of(tmp_path / "old", LogSection())).build() as node:
        await node.take_snapshot()
        await use_keys(node, 0)
    config = config_of(tmp_path / "new", LogSection("postgres", database.options()))
    seed = "cluster", "seed", tmp_path / "old", "--target"

    await cli_async(*seed, tmp_path / "new.toml", "--bump-revision", 1000)

    async with NodeBuilder(config).build() as node:
        await use_keys(node, 1)
    await cli_async("backup", tmp_path / "old.tar", "--target", tmp_path / "old")
    await cli_async("restore", tmp_path / "old.tar", "--target", tmp_path / "restored")
    for name in ("old", "restored"):
        with pytest.raises(CommitLogError, match="start with an empty data directory"):
            await database.node(tmp_path, name).start()
    assert "is in use" in (await cli_async(*seed, tmp_path / "new.toml", code=4)).output
    refused = await cli_async(*seed, tmp_path / "old.toml", code=3)
    assert "names a data directory" in refused.output
    backup = "backup", tmp_path / "backup.tar", "--target", tmp_path / "new"
    assert ".toml file as --target" in (await cli_async(*backup, code=3)).output
