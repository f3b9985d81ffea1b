"""Every command that takes data, against every kind of location."""

import asyncio
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path

import click
import pytest
from support.applications import config_of
from support.cli import cli, cli_async, cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.directory_contents import files_in
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.variants import usually

from dengine_sm import Machine, NodeBuilder, after_commit, command, connect, query, task
from dengine_sm.cli import _exit_codes, _index, main
from dengine_sm.config import HistorySection
from dengine_sm.files import DirectoryLock
from dengine_sm.server import NodeServer

SHOP = f"--machine {__name__}:Shop"
DIRECTORIES = {"stopped", "connected", "served", "config"}
BACKUPS = {"continuous", "archive"}
KINDS = {*DIRECTORIES, *BACKUPS, "log", "server"}
WRITABLE = KINDS - BACKUPS
LIVE = {"connected", "served", "log", "server"}
AT_REST = {"stopped", "config"}

OF_KEYS = {
    "get a": KINDS,
    "scan": KINDS,
    "lease list": KINDS,
    "lease timetolive {lease}": KINDS,
    "user list": KINDS,
    "put b 2": WRITABLE,
    "cas b --expected 2 --new 3": WRITABLE,
    "delete b": WRITABLE,
    "load puts.ndjson": WRITABLE,
    "lease grant 60": WRITABLE,
    "lease keep-alive {lease} --once": LIVE,
    "lease revoke {lease}": WRITABLE,
    "user add ada": WRITABLE,
    "user token ada": WRITABLE,
    "user remove ada": WRITABLE,
    "lock job -- true": LIVE,
    "watch a --revision 1": LIVE,
    "elect chief me": LIVE,
}
OF_AN_APPLICATION = {
    "status": KINDS,
    "query count {code}": KINDS,
    "tasks list": KINDS,
    "timers list": KINDS,
    "history": KINDS,
    "dump": KINDS,
    "export {new}": KINDS,
    "mirror {new} --once": WRITABLE - {"server"},
    "backup {new}": KINDS,
    f"plan {SHOP}": KINDS,
    "verify": AT_REST | BACKUPS,
    f"record {{new}} {SHOP}": AT_REST,
    f"recover {SHOP}": AT_REST,
    "keep-backup": AT_REST,
    "call sell {code}": WRITABLE,
    "tasks retry {task}": WRITABLE,
    "tasks cancel {task}": WRITABLE,
    "timers retry {timer}": WRITABLE,
    "timers cancel {timer}": WRITABLE,
    "snapshot": WRITABLE,
    "defrag": WRITABLE - {"log"},
    "purge --yes": WRITABLE,
    "dashboard": {"stopped", "config", "connected", "log"},
    f"run --listen 127.0.0.1:0 {SHOP}": AT_REST | {"log"},
}
"""The kinds of `--target` on which each command works."""
COPYING = {
    "restore {source} --target {new}": KINDS - {"server"},
    "cluster seed {source} --target {new_log}": AT_REST | {"archive"},
    "move {source} --target {other}": AT_REST | {"log"},
}
"""The kinds of source from which each command copies."""
ENDLESS = ("watch", "elect", "dashboard", "run")


@task
def mail() -> None:
    raise OSError("the mail server is down")


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

    @command
    def remind(self) -> None:
        after_commit(mail)
        self.call_later(timedelta(days=1), Shop.sell)

    @query
    def count(self) -> int:
        return self.sold


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    # Other processes import this file under the name that pytest has given it.
    (package := Path(*__name__.split(".")[:-1])).mkdir(parents=True, exist_ok=True)
    shutil.copy(__file__, package)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    Path("puts.ndjson").write_text('{"op": "put", "key": "c", "value": "3"}\n')


@contextmanager
def started(*words):
    """Run a command that does not end by itself, and yield its first line."""
    words = [sys.executable, "-m", "dengine_sm.cli", *map(str, words)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        try:
            line = process.stdout.readline()
            assert line, words
            yield line
        finally:
            process.send_signal(signal.SIGTERM)


@contextmanager
def serving(*options):
    with started("run", "--target", "data/", "--listen", "127.0.0.1:0", "--json", *options) as line:
        yield json.loads(line)["listen"]


def fill_shop(**options):
    with connect(Shop, "data/", **options).serve() as shop:
        shop.execute(Shop.sell)
        shop.execute(Shop.remind)


def place_of(kind, stack, new_log, *options):
    """Offer the data in `data/` as a kind of location, and return that."""
    match kind:
        case "connected":
            stack.enter_context(connect(Shop, "data/").serve())
        case "served":
            stack.enter_context(serving(*options))
        case "server":
            return stack.enter_context(serving(*options))
        case "config":
            Path("node.toml").write_text('node.data_dir = "data"\n')
            return "node.toml"
        case "archive":
            cli("backup", "monday.tar", "--target", "data/")
            return "monday.tar"
        case "continuous":
            Path("safe").mkdir()
            with serving("--backup", "safe", *options):
                pass
            return "safe"
        case "log":
            cli("cluster", "seed", "data/", "--target", url := new_log(), *options)
            return url
    return "data/"


@pytest.fixture
def new_log(request):
    dsn = request.getfixturevalue("postgres_dsn")
    return lambda: f"{dsn}{'&' if '?' in dsn else '?'}schema=s{uuid.uuid4().hex}"


def check(words, works, kind):
    """A command works, or names the kind of location or its node, and what to use."""
    if works and words[0] in ENDLESS:
        with started(*words):
            return
    result = cli(*words, code=None)
    if words[:2] == ["timers", "retry"] and works:
        assert "is not parked" in result.output or "waiting" in result.output, result.output
    elif words[0] == "keep-backup" and works:
        assert "has no continuous backup to keep" in result.stderr, result.output
    elif works:
        assert result.exit_code == 0, (words, result.output)
    elif "in use by another node" in result.stderr:
        assert kind in ("connected", "served"), (words, result.stderr)
        assert "dengine-sm restore" in result.stderr
    else:
        names = "data directory|URL of a log|continuous backup|backup file|a server"
        assert re.search(names, result.stderr), (words, result.stderr)
        assert re.search("dengine-sm [a-z]+ |its page|the page", result.stderr), result.stderr
        expected = _exit_codes.REQUEST if "no node runs" in result.stderr else _exit_codes.CONFIG
        assert result.exit_code == expected, (words, result.stderr)


def words_of(line, place, **values):
    head, dashes, tail = line.format(new=uuid.uuid4().hex, **values).partition(" -- ")
    return [*head.split(), "--target", place, *dashes.split(), *tail.split()]


def kinds(*usual, of=KINDS):
    """A usual run takes one of the kinds that a table treats alike, and each test another."""
    return pytest.mark.parametrize("kind", usually(sorted(of), *usual))


@pytest.mark.slow
@kinds("stopped", "served", "archive", of=KINDS - {"connected"})  # `connect` has no keys
def test_a_command_for_keys_works_or_is_refused_by_name(kind, request, monkeypatch):
    async def fill():
        async with NodeBuilder(config_of(Path("data"))).build() as node, NodeServer(node) as server:
            await cli_async("put", "a", 1, "--target", server.address)
            return await cli_async("lease", "grant", 600, "--target", server.address)

    lease = asyncio.run(fill()).stdout.split()[0]
    for variable in ("DENGINE_SM__SERVER__ROOT_TOKEN", "DENGINE_SM_TOKEN"):
        monkeypatch.setenv(variable, "`user add` needs a login as root")
    with ExitStack() as stack:
        place = place_of(kind, stack, lambda: request.getfixturevalue("new_log")())

        assert cli("get", "a", "--target", place).stdout == "1\n"
        for line, works_on in OF_KEYS.items():
            check(words_of(line, place, lease=lease), kind in works_on, kind)


@pytest.mark.slow
@kinds("config", "connected", "continuous", "log", "served", "server")
@pytest.mark.usefixtures("prompt_departures")
def test_a_command_for_an_application_works_or_is_refused_by_name(kind, request):
    fill_shop()
    with ExitStack() as stack:
        place = place_of(kind, stack, lambda: request.getfixturevalue("new_log")(), *SHOP.split())
        ids = {
            name: cli_json(f"{name}s", "list", "--target", place)[0]["id"]
            for name in ("task", "timer")
        }
        code = "" if kind == "server" else SHOP  # a server has its own

        assert cli("query", "count", "--target", place, *code.split()).stdout == "1\n"
        for line, works_on in OF_AN_APPLICATION.items():
            check(words_of(line, place, code=code, **ids), kind in works_on, kind)


@pytest.mark.slow
@kinds("stopped", "connected", "archive", "log")
def test_a_command_that_copies_works_or_is_refused_by_name(kind, new_log, monkeypatch):
    monkeypatch.setattr("dengine_sm._tools.move.OnServers.nodes", lambda _: [])
    fill_shop()
    with ExitStack() as stack:
        source = place_of(kind, stack, new_log, *SHOP.split())
        other = "moved/" if kind == "log" else new_log()

        for line, works_on in COPYING.items():
            words = line.format(source=source, new="new/", new_log=new_log(), other=other).split()
            check(words + SHOP.split() * ("seed" in words), kind in works_on, kind)


def commands_in(group, *above):
    for name in group.list_commands(click.Context(group)):
        found = group.get_command(click.Context(group), name)
        if isinstance(found, click.Group):
            yield from commands_in(found, *above, name)
        elif not found.hidden:
            yield [*above, name], found


def takes_data(command):
    return any("--target" in one.opts for one in command.params)


def test_the_tables_have_every_command_that_takes_data():
    lines = [f"{line} " for line in (*OF_KEYS, *OF_AN_APPLICATION, *COPYING)]
    lines.append("switch VERSION")  # it needs a custom machine, so `test_switch.py` has its places
    names = [" ".join(words) for words, one in commands_in(main) if takes_data(one)]

    assert [name for name in names if not any(one.startswith(f"{name} ") for one in lines)] == []


def test_the_help_shows_one_spelling_and_every_command_in_a_group():
    for words, _ in commands_in(main):
        text = cli(*words, "--help").stdout
        text = text.replace("--data-dir", "") if [*words] == ["run"] else text
        assert not re.search("--data-dir|--archive|--to |--from (?!log|\\[|the|it|this)", text), (
            words
        )
        assert words[0] in _index.MODULES


def test_the_help_begins_with_the_commands_for_a_plugin():
    after_options = cli("--help").stdout.partition("Show this message and exit.\n\n")[2]

    title, *lines = after_options.partition("\n\n")[0].splitlines()

    assert title == "Use, test and write a plugin:"
    assert [line.split()[0] for line in lines] == ["backends", "check", "conformance", "run", "new"]


@pytest.mark.slow
def test_the_shell_completes_commands_and_options():
    def completed(line):
        env = {"COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
        env |= {"_DENGINE_SM_COMPLETE": "bash_complete"}
        program = Path(sys.executable).with_name("dengine-sm")
        return subprocess.check_output([program], env=os.environ | env, text=True).split()

    assert completed("dengine-sm con") == ["plain,conformance", "plain,config"]
    assert completed("dengine-sm dump --ta") == ["plain,--target"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["missing/", "empty/", "$UNSET", "", "host=db dbname=shop password=hunter2"]
)
def test_one_cause_has_one_exit_code(place):
    Path("empty").mkdir()
    values = dict.fromkeys(("lease", "task", "timer"), "1") | {"code": SHOP}
    creates = ("run", "dashboard") if place in ("missing/", "empty/") else ()
    lines = [words_of(one, place, **values) for one in itertools.chain(OF_KEYS, OF_AN_APPLICATION)]
    lines += [["restore", place, "--target", "new/"], ["move", place, "--target", "etcd://db"]]
    before = sorted(Path().rglob("*"))

    for words in lines:
        if words[0] not in creates:
            assert "hunter2" not in cli(*words, code=_exit_codes.CONFIG).output
    assert sorted(Path().rglob("*")) == before


@pytest.mark.slow
def test_reading_a_stopped_directory_changes_nothing():
    fill_shop(backend="sqlite")
    before = files_in(Path("data"))

    [status] = cli_json("status", "--target", "data/")
    cli("query", "count", "--target", "data/", *SHOP.split())

    assert (status["running"], status["backend"]) == (False, "Shop on sqlite")
    assert sum(status["machine"]["timers"]["states"].values()) == 1
    assert "--machine" in cli("query", "count", "--target", "data/", code=3).stderr
    assert files_in(Path("data")) == before


@pytest.mark.slow
def test_writing_to_a_stopped_directory_keeps_its_backend_history_and_backup(monkeypatch):
    Path("safe").mkdir()
    fill_shop(backend="sqlite", backup="safe", history=HistorySection("30d"))
    [job] = cli_json("tasks", "list", "--target", "data/")
    monkeypatch.setenv("DENGINE_SM__BACKUP__TARGET", "off")

    for _ in range(3):
        cli("call", "sell", "--target", "data/", *SHOP.split())
        cli("snapshot", "--target", "data/")

    assert cli("query", "count", "--target", "safe", *SHOP.split()).stdout == "4\n"
    assert cli("history", "--target", "data/").stdout.count("sell()") == 4
    assert cli_json("tasks", "list", "--target", "data/")[0]["failures"] == job["failures"]
    with connect(Shop, "data/").serve() as shop:
        assert (shop.query(Shop.count), shop.status()["backend"]) == (4, "Shop on sqlite")


@pytest.mark.slow
def test_a_variable_does_not_take_a_command_from_a_directory_to_a_log(monkeypatch):
    fill_shop()
    monkeypatch.setenv("DENGINE_SM__LOG__URL", "postgresql://127.0.0.1:1/shop")

    assert cli("call", "sell", "--target", "data/", *SHOP.split()).stdout == "2\n"


def test_a_writing_command_waits_for_the_lock_until_its_timeout(monkeypatch):
    fill_shop()
    words, lock = ["snapshot", "--target", "data/"], DirectoryLock(Path("data"))
    lock.acquire()

    assert "in use by" in cli(*words, "--timeout", "1ms", code=_exit_codes.STORAGE).stderr

    async def release(_):
        lock.release()

    monkeypatch.setattr("dengine_sm.cli._node_or_offline.Backoff.pause", release)
    cli(*words, "--timeout", "1h")


def test_a_configuration_with_another_suffix_is_told_its_suffix():
    Path("node.conf").write_text('state_machine.backend = "file"\n')

    result = cli("run", "--target", "node.conf", code=3)

    assert "if it is a configuration, let its name end in .toml" in result.stderr


def test_the_address_of_a_killed_server_is_not_used():
    fill_shop()
    record = ["127.0.0.1:1", os.uname().nodename, int(Path("data/LOCK").read_text())]
    Path("data/.address").write_text(json.dumps(record))

    assert cli_json("status", "--target", "data/")[0]["running"] is False


def test_dump_does_not_take_a_directory_for_a_prefix_in_silence(monkeypatch):
    fill_shop()
    monkeypatch.setenv("DENGINE_SM_TARGET", "data/")

    assert "use --target data/" in cli("dump", "data/", code=_exit_codes.USAGE).stderr
    assert "no key or field begins with 'soled'" in cli("dump", "soled").stderr
    assert cli("dump", "sold").stderr == ""
