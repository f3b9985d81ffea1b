"""A directory remembers its backend and the names of its options, and tools heed both."""

import asyncio
import json
import shutil
import sys
from pathlib import Path

import pytest
from support.cli import cli, cli_json
from support.directory_contents import files_in
from support.toy_plugins import install

from dengine_sm import (
    ConfigError,
    Machine,
    NodeBuilder,
    StorageError,
    command,
    connect,
    load_config,
)
from dengine_sm.cli._run import _node_to_run
from dengine_sm.cli._target import Target
from dengine_sm.kv import Put, encode_command

ENGINES = """
from pathlib import Path
import attrs
from support.nodes import JournalEngine
from dengine_sm import StorageError
from dengine_sm.kv import KeyValueOptions, state_id

@attrs.frozen
class Options(KeyValueOptions):
    database: str = "default-db"
    pool: int = 1

class InDirectory(JournalEngine):
    def __init__(self, directory, options):
        super().__init__(directory)

class OnServer(JournalEngine):
    def __init__(self, directory, options):
        self.directory, self.database = directory, Path(options.database)

    @property
    def path(self):
        if not self.database.is_dir():
            raise StorageError("connection refused")
        return self.database / state_id(self.directory)

    def destroy_state(self):
        self.path.unlink(missing_ok=True)
"""
WALLET = """
import attrs
from dengine_sm import Rejected, SimpleStateMachine

@attrs.frozen
class Options:
    limit: int = 10

class Wallet(SimpleStateMachine):
    total = 0

    def __init__(self, directory, options=Options()):
        super().__init__(directory)
        self.limit = options.limit

    def apply(self, command):
        if not command.isdigit() or int(command) > self.limit:
            raise Rejected("too much")
        self.total += int(command)
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())
"""
PUT = encode_command(Put(b"key", b"to-be-erased"))
ON_DATA = "--target", "data/"
CONFIGURED = "--target", "node.toml"


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.fixture(autouse=True)
def plugins(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name, engine in [("server", "OnServer"), ("local", "InDirectory")]:
        backend = f"key_value_backend({name!r}, {engine}, survives=Survives.KILL, options=Options)"
        install(tmp_path, name, imports=ENGINES, returned=backend)
    install(
        tmp_path, "wallet", imports=WALLET, returned="Backend('wallet', Wallet, options=Options)"
    )
    for database in ("default-db", "shop-db"):
        Path(database).mkdir()

    yield
    for name in ("server", "local", "wallet"):
        sys.modules.pop(f"toy_{name}", None)


def configure(backend, forget=(), **options):
    lines = ['node.data_dir = "data"', f'state_machine.backend = "{backend}"']
    lines += [f"state_machine.forget_options = {json.dumps(forget)}"]
    lines += [f"state_machine.options.{name} = {json.dumps(one)}" for name, one in options.items()]
    Path("node.toml").write_text("\n".join(lines))
    return load_config("node.toml")


def run(config, *commands, is_killed=False):
    async def main():
        async with NodeBuilder(config).build() as node:
            for one in commands:
                await node.propose(one)
            if is_killed:
                shutil.copytree("data", "killed")

    asyncio.run(main())
    if is_killed:
        shutil.rmtree("data")
        Path("killed").rename("data")


def backend_of_run(*, machine=None, target="data/"):
    async def main():
        async with _node_to_run(chosen, chosen.config(), machine) as node:
            return node.status().backend

    chosen = Target.of(target)
    return asyncio.run(main())


def has_rows(database):
    return any(files_in(Path(database)).values())


def assert_names(text, option):
    assert f"the option {option} of" in text
    assert "configuration file as --target" in text


# An engine on a server


@pytest.mark.parametrize(
    "words",
    [
        ["delete", "key"],
        ["purge", "--yes"],
        ["snapshot"],
        ["recover", "--from", "log"],
        ["recover"],
        ["backup", "monday.tar"],
    ],
)
def test_a_tool_on_another_database_is_refused(words):
    run(configure("server", database="shop-db"), PUT)
    before = files_in(Path("shop-db")), files_in(Path("data/log"))

    refused = cli(*words, *ON_DATA, code=3)

    assert_names(refused.stderr, "database")
    assert (files_in(Path("shop-db")), files_in(Path("data/log"))) == before
    assert not has_rows("default-db")
    cli(*words, *CONFIGURED)


def test_a_tool_that_needs_no_server_goes_on_and_no_value_is_stored():
    run(configure("server", database="shop-db"), PUT)
    cli("backup", "monday.tar", *CONFIGURED)
    before = files_in(Path("data"))

    for target in ("data/", "monday.tar"):
        assert cli("get", "key", "--target", target).stdout == "to-be-erased\n"

    assert files_in(Path("data")) == before
    stored = [*before.values(), Path("monday.tar").read_bytes()]
    for value in (b"shop-db", b"shop-db".hex().encode()):
        assert not any(value in content for content in stored)
    assert not has_rows("default-db")


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_node_on_another_database_is_refused_until_it_forgets_the_option(is_restored):
    run(configure("server", database="shop-db"), PUT)
    if is_restored:
        cli("backup", "monday.tar", *CONFIGURED)
        shutil.rmtree("data")
        cli("restore", "monday.tar", *ON_DATA)

    with pytest.raises(ConfigError, match=r'another database.*forget_options = \["database"\]'):
        run(configure("server"))
    assert not has_rows("default-db")

    run(configure("server", forget=["database"]))
    run(configure("server"))
    assert has_rows("default-db")


def test_a_backup_without_the_plugin_switches_nothing(caplog):
    run(configure("local"), PUT)
    shutil.rmtree("toy_local-1.0.dist-info")

    cli("backup", "monday.tar", *ON_DATA)

    assert not caplog.text


def test_a_tool_on_an_engine_in_the_directory_goes_on_and_leaves_the_note(caplog):
    run(configure("local", pool=5), PUT)
    note = Path("data/.options").read_bytes()

    cli("delete", "key", *ON_DATA)

    assert Path("data/.options").read_bytes() == note
    assert not caplog.text


def test_a_tool_with_a_further_option_of_an_engine_does_not_lock_the_node_out():
    run(configure("server"), PUT)
    configure("server", pool=5)
    cli("delete", "key", *CONFIGURED)

    assert backend_of_run() == "server"


def test_a_variable_gives_the_missing_option():
    run(configure("server", database="shop-db"), PUT)

    cli("delete", "key", *ON_DATA, env={"DENGINE_SM__STATE_MACHINE__OPTIONS__DATABASE": "shop-db"})

    assert not has_rows("default-db")


def test_a_failure_of_the_default_database_names_the_option():
    run(configure("server", database="shop-db"), PUT)
    Path("default-db").rmdir()

    assert_names(cli("delete", "key", *ON_DATA, code=4).stderr, "database")


def test_check_prints_json_for_a_database_that_is_down():
    [result] = cli_json("check", "server", "--option", "database=down", code=4)

    assert "connection refused" in result["findings"][0]


def test_a_machine_on_another_database_is_refused():
    with connect(Counter, configure("server", database="shop-db")).serve() as counter:
        counter.execute(Counter.add)

    assert_names(cli("purge", "--yes", *ON_DATA, code=3).stderr, "database")
    assert not has_rows("default-db")


# A custom machine


@pytest.mark.parametrize(
    "words",
    [
        ["backup", "monday.tar"],
        ["query", "total"],
        ["call", "1", "--machine", "toy_wallet:Wallet"],
        ["recover"],
        ["recover", "--from", "log"],
        ["verify", "--backend", "wallet"],
        ["verify", "--backend", "wallet", "--replay"],
    ],
)
def test_a_tool_without_the_option_is_refused_although_no_answer_would_differ(words):
    run(configure("wallet", limit=1000), b"5", is_killed=True)
    before = files_in(Path("data"))

    refused = cli(*words, *ON_DATA, code=3)

    assert_names(refused.stderr, "limit")
    assert files_in(Path("data")) == before
    assert not Path("monday.tar").exists()
    assert cli("query", "total", *CONFIGURED).stdout == "5"


def test_a_status_needs_no_replay():
    run(configure("wallet", limit=1000), b"500", is_killed=True)

    [status] = cli_json("status", *ON_DATA)

    assert (status["backend"], status["commit_index"] > 0) == ("wallet", True)


# A node


def test_an_engine_in_the_directory_may_lose_an_option(caplog):
    run(configure("local", pool=5, max_value_bytes=1000), PUT)

    run(configure("local"))

    assert backend_of_run() == "local"
    assert not caplog.text


def test_a_damaged_note_is_unknown_and_written_again(caplog):
    run(configure("local", pool=5), PUT)
    note = Path("data/.options").read_bytes()
    Path("data/.options").write_bytes(note[:-1])

    run(configure("local", pool=5))

    assert Path("data/.options").read_bytes() == note
    assert not caplog.text


def test_the_note_of_an_earlier_backend_is_ignored():
    run(configure("server", database="shop-db"), PUT)
    note = Path("data/.options").read_bytes()
    run(configure("local"))
    Path("data/.options").write_bytes(note)  # as a switch by 0.13.0 leaves it

    assert backend_of_run() == "local"


@pytest.mark.parametrize("has_note", [True, False])
@pytest.mark.parametrize("backend", ["server", "local"])
def test_run_keeps_the_stored_engine(backend, has_note, caplog):
    run(configure(backend), PUT)
    if not has_note:
        Path("data/.options").unlink()

    assert backend_of_run() == backend
    assert not caplog.text


def test_run_keeps_the_engine_of_a_machine():
    with connect(Counter, "data/", backend="local").serve() as counter:
        counter.execute(Counter.add)

    assert backend_of_run(machine=f"{__name__}:Counter") == "Counter on local"


@pytest.mark.parametrize(
    ("lose", "expected"),
    [
        (lambda: None, "because it does not have the option database of 'server'"),
        (lambda: Path("data/.options").unlink(), "because its database does not have"),
    ],
)
def test_run_takes_the_default_rather_than_another_database(lose, expected, caplog):
    run(configure("server", database="shop-db"), PUT)
    lose()

    assert backend_of_run() == "file"
    assert expected in caplog.text
    assert not has_rows("default-db")
    assert cli("get", "key", *ON_DATA).stdout == "to-be-erased\n"


def test_run_takes_the_default_if_the_plugin_is_gone(caplog):
    run(configure("local"), PUT)
    shutil.rmtree("toy_local-1.0.dist-info")

    assert backend_of_run() == "file"
    assert "because no backend named 'local'" in caplog.text


def test_run_does_not_leave_a_database_that_is_down():
    run(configure("server"), PUT)
    Path("default-db").rename("down")

    with pytest.raises(StorageError, match="connection refused"):
        backend_of_run()


def test_a_file_without_a_backend_switches_with_a_warning(caplog):
    run(configure("local"), PUT)
    Path("node.toml").write_text('node.data_dir = "data"')

    assert backend_of_run(target="node.toml") == "file"
    assert "stored by the backend 'local'; this switches the backend" in caplog.text
    assert not Path("data/.options").exists()
