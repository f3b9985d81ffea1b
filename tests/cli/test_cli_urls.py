"""The commands on the URL of a shared log, and `move`."""

import asyncio
import json
import os
import subprocess
import sys
import uuid
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Annotated

import pytest
from cli.log_urls import any_url as any_url
from cli.log_urls import no_wait as no_wait
from cli.log_urls import usually_on
from support.cli import cli
from support.counter import InMemory
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.directory_contents import files_in
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.variants import spread

from dengine_sm import (
    DEngineError,
    Machine,
    NodeBuilder,
    NodeConfig,
    Secret,
    StorageError,
    after_commit,
    command,
    connect,
    query,
    task,
)
from dengine_sm._tools import move
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.purge import purge
from dengine_sm.application._runtime import maintenance
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._snapshots.snapshotter import Snapshotter

PASSWORD = "hunter2"
CLUB = "--machine", f"{__name__}:Club"
COUNTER = "--machine", "support.counter:InMemory"


@task
def greet(name: str) -> None:
    raise OSError("the mail server is down")


class Club(Machine, key_retention=timedelta(days=7)):
    members: dict[str, Annotated[str, Secret]]
    joined: int = 0

    @command
    def join(self, name: str) -> int:
        self.members[name] = "1234"
        self.joined += 1
        return self.joined

    @command
    def invite(self, name: str) -> None:
        after_commit(greet, name)
        self.call_later(timedelta(hours=1), Club.join, name)

    @command
    def leave(self, name: str) -> None:
        del self.members[name]

    @query
    def names(self) -> list[str]:
        return sorted(self.members)


class Club2(Club, version=2):
    members: dict[str, int]

    @staticmethod
    def convert_members(pin: str) -> int:
        return int(pin)


class Other(Machine):
    count: int = 0


def lines(*words):
    return [*map(json.loads, cli(*words, "--json").stdout.splitlines())]


@contextmanager
def on_host(name, url):
    """Open the URL as another computer does, which has its own cache."""
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DENGINE_SM_CACHE_DIR", str(Path(name).absolute()))
            club = stack.enter_context(connect(Club, url).serve())
            club.query(Club.names)
        yield club


def open_as(role, machine, url, **options):
    """Open a URL as the service, a client or a reader, and close it again."""
    with connect(machine, url, readonly=role == "reader", **options) as connection:
        if role == "service":
            connection.serve()
        else:
            connection.open()


def fill(club):
    assert club.once("first").execute(Club.join, "ada") == 1
    club.execute(Club.invite, "bob")


def files_with(text, *roots):
    return [path for root in roots for path, data in files_in(Path(root)).items() if text in data]


@pytest.fixture(autouse=True)
def _on_a_laptop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "laptop"))


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"


@pytest.fixture
def data():
    with connect(Club, "./data").serve() as club:
        fill(club)
    return "data"


@pytest.mark.parametrize(
    ("scheme", "secret"),
    spread(["postgresql", "postgress", "https"], [f"a/{PASSWORD}@'b", f"a {PASSWORD}", PASSWORD]),
)
@pytest.mark.parametrize(
    "line",
    [
        *(
            "URL",
            "status URL",
            "status --timeout=URL",
            "verify --target URL",
            "backup URL",
            "load URL",
        ),
        *(
            "recover --target URL",
            "run --config URL",
            "defrag --target URL",
            "move URL --target URL",
        ),
        *("restore . --target URL", "record --machine a:B --target URL out"),
        *("history --since URL", "plan --machine URL --target .", "cluster seed URL --target URL"),
    ],
)
def test_a_url_in_the_wrong_place_is_refused_without_its_password(line, scheme, secret, caplog):
    url = f"{scheme}://user:{secret}@127.0.0.1:1/db"

    result = cli(*(word.replace("URL", url) for word in line.split()), code=None)

    assert result.exit_code in (2, 3)
    assert PASSWORD not in result.output + caplog.text + str([*Path().rglob("*")])


@pytest.mark.parametrize(
    "value",
    [
        f"jdbc:postgresql://user:{PASSWORD}@127.0.0.1:1/db",
        f"psql 'postgresql://user:{PASSWORD}@127.0.0.1:1/db'",
        f"postgresql:/user:{PASSWORD}@127.0.0.1:1/db",
        f"https://user:{PASSWORD}@127.0.0.1:1/db",
        f"host=127.0.0.1 port=1 password={PASSWORD}",
    ],
)
@pytest.mark.parametrize("line", ["backup out.tar --target", "history --target", "status --target"])
def test_a_mistyped_url_is_not_taken_for_a_directory(line, value, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", value)

    result = cli(*line.split(), "$DATABASE_URL", code=None)

    assert result.exit_code in (2, 3)
    assert "URL of a log" in result.output
    assert PASSWORD not in result.output


@pytest.mark.parametrize(
    ("name", "line"),
    spread(
        ["file://club/data", "postgresql://club/data", "club:9081", "a:b"],
        ["history --target", "run --data-dir", "restore --target new"],
    ),
)
def test_a_data_directory_whose_name_is_an_address_needs_a_dot(data, name, line):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(data).rename(name)

    refused = cli(*line.split(), name, code=3)

    assert "also the path of a data directory; start the path with ./" in refused.stderr
    assert "join" in cli("history", "--target", Path(name).absolute()).stdout
    assert "join" in cli("history", "--target", f"./{Path(name)}").stdout


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_a_laptop_operates_a_service_without_its_code(url, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_TARGET", url)
    with on_host("one", url) as club:
        fill(club)
        [status] = lines("status")
        [node] = status["shared_log"]["nodes"]
        assert ("cache-" in node["node"], status["machine"]["tasks"]["pending"]) == (False, 1)
        [pending], [timer] = lines("tasks", "list"), lines("timers", "list")
        assert (timer["name"], timer["state"]) == ("join", "pending")
        cli("tasks", "cancel", pending["id"])
        assert lines("tasks", "list") == []
        assert "add --machine" in cli("call", "join", "cy", code=3).stderr
        assert "machine Club/2" in cli("call", "--machine", f"{__name__}:Other", code=3).stderr
        assert cli("call", *CLUB, "join", "cy").stdout == "2\n"
        assert club.query(Club.names) == ["ada", "cy"]

    assert len(lines("history", "--command", "join")) == 2
    dumped = cli("dump").stdout
    assert ("ada" in dumped, "1234" in dumped) == (True, False)
    assert lines("export", "out.sqlite")[0]["tables"]["members"] == 2
    for place in ([], ["--target", url]):
        assert lines("plan", *CLUB, *place)[0]["changes"] == []
    cli("restore", url, "--target", "restored")
    Path("node.toml").write_text(f'[log]\nurl = "{url}"\n')
    cli("backup", "club.tar", "--target", "node.toml")
    cli("restore", "club.tar", "--target", "copy")
    for directory in ("./restored", "./copy"):
        with connect(Club, directory).serve() as club:
            assert club.query(Club.names) == ["ada", "cy"]
    assert files_with(b"ada", "laptop") == []


@pytest.mark.slow
def test_a_process_on_this_computer_answers_without_the_class(url):
    with on_host("laptop", url):
        assert cli("call", "join", "ada", "--target", url).stdout == "1\n"


@pytest.mark.slow
def test_no_command_creates_a_log(url):
    for line in (
        "status",
        "history",
        "backup out",
        "purge --yes",
        "put k v",
        f"call {CLUB[0]}=a:B",
    ):
        assert "does not exist" in cli(*line.split(), "--target", url, code=3).stderr
    assert "does not exist" in cli("move", url, "--target", "data", code=3).stderr
    assert not Path("data").exists()


@pytest.mark.slow
def test_a_purge_reaches_the_log_and_every_live_cache(url, no_wait, monkeypatch):
    at_mark, skips = Snapshotter.at_mark, []

    async def unless_busy(self):
        if not ("two" in self._store.directory.parts and skips and skips.pop()):
            await at_mark(self)

    monkeypatch.setattr(Snapshotter, "at_mark", unless_busy)
    with on_host("one", url) as one, on_host("two", url) as two:
        one.once("first").execute(Club.join, "ada")
        one.execute(Club.join, "erased-person")
        cli("snapshot", "--target", url)
        until(lambda: files_with(b"erased-person", "one") and files_with(b"erased-person", "two"))
        two.execute(Club.leave, "erased-person")
        skips += [True, True]  # as a node does that is still writing a snapshot

        assert "nodes that are stopped" in cli("purge", "--yes", "--target", url).stdout

        assert files_with(b"erased-person", "one", "two", "laptop") == []
        assert two.query(Club.names) == ["ada"]
    cli(
        "move", url, "--target", "all"
    )  # which copies the oldest snapshot, and all records after it
    assert files_with(b"ada", "all")
    assert files_with(b"erased-person", "all") == []


@pytest.mark.slow
async def test_a_purge_without_a_url_waits_for_no_other_node_as_in_0_3_0(url, monkeypatch):
    at_mark, (dsn, schema) = Snapshotter.at_mark, url.split("?schema=")
    log = LogSection(engine="postgres", options={"dsn": dsn, "schema": schema})

    async def unless_busy(self):
        await (self.skip_mark() if "busy" in self._store.directory.parts else at_mark(self))

    def node(name):
        return NodeBuilder(NodeConfig(NodeSection(data_dir=Path(name)), log=log)).build()

    monkeypatch.setattr(Snapshotter, "at_mark", unless_busy)
    async with node("busy"), node("one") as one:
        written = await one.propose(encode_command(Put(b"key", b"value")))

        assert await purge(one) > written.index


@pytest.mark.slow
def test_a_purge_asks_for_the_code_while_values_wait_for_a_conversion(data, url, monkeypatch):
    own = NodeSection(data_dir=Path(data))
    with monkeypatch.context() as patch:
        patch.setattr(ApplicationState, "has_maintenance", lambda *_, **__: False)
        patch.setattr(maintenance, "maintain", lambda _: None)
        run_node(Club2, lambda node: node.execute(Club2.invite, "bob"), node=own)
    cli("move", data, "--target", url)
    [status] = lines("status", "--target", url)
    assert (status["machine"]["converting"], status["shared_log"]["nodes"]) == (["members"], [])

    assert "add --machine" in cli("purge", "--yes", "--target", url, code=5).stderr


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_keys_timers_and_tasks_survive_a_round_trip(data, any_url, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", any_url)

    assert "history did not come along" in cli("move", data, "--target", "$DATABASE_URL").stdout

    with (
        pytest.raises(StorageError, match="its data is moved to"),
        connect(Club, "./data").serve() as club,
    ):
        club.execute(Club.join, "forgotten")
    with pytest.raises(StorageError, match="its data is moved to"):
        connect(Club, "./data", readonly=True).open()
    assert len(lines("history", "--target", data, "--command", "join")) == 1
    with on_host("one", any_url) as club:
        assert club.once("first").execute(Club.join, "ada") == 1
        assert club.once("second").execute(Club.join, "cy") == 2
    assert "holds data" in cli("move", any_url, "--target", data, code=4).stderr

    assert "history came along" in cli("move", "$DATABASE_URL", "--target", "back").stdout

    with pytest.raises(DEngineError, match="is sealed at record"), on_host("one", any_url):
        pass
    assert len(lines("history", "--target", any_url, "--command", "join")) == 2
    with connect(Club, "./back").serve() as club:
        assert club.once("first").execute(Club.join, "ada") == 1
        assert club.once("second").execute(Club.join, "cy") == 2
        assert club.execute(Club.join, "di") == 3
        jobs = [lines(kind, "list", "--target", "./back") for kind in ("tasks", "timers")]
        assert [[one["arguments"] for one in kind] for kind in jobs] == [[{"name": '"bob"'}]] * 2
    assert len(lines("history", "--target", "back", "--command", "join")) == 5  # also the retries


@pytest.mark.slow
def test_every_log_refuses_another_application_and_names_the_remedy(any_url, monkeypatch):
    with on_host("laptop", any_url):
        pass
    remedy = "of 'machine Club'.* of its own, .*(schema=NAME|/PREFIX|/STREAM)"

    for host, role in [("laptop", "service"), ("b", "service"), ("b", "client"), ("b", "reader")]:
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(Path(host).absolute()))
        with pytest.raises(DEngineError, match=remedy):
            open_as(role, Other, any_url)


@pytest.mark.slow
def test_another_search_path_neither_reads_nor_moves_the_log(url):
    production, staging = (f"{url}&options=-csearch_path%3D{one}" for one in ("live", "staging"))
    with on_host("one", production) as club:
        fill(club)

    for role in ("service", "reader"):
        with pytest.raises(DEngineError, match="=staging"):
            open_as(role, Club, staging)
    assert "schema=NAME" in cli("move", staging, "--target", "back", code=3).stderr
    assert len(lines("history", "--target", url, "--command", "join")) == 1


@pytest.mark.slow
@usually_on("postgres")
def test_a_log_serves_nobody_until_its_move_has_finished(data, any_url, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(move, "seed_log", interrupt)
        cli("move", data, "--target", any_url, code=130)
    for role, create in [("service", True), ("service", False), ("client", True), ("reader", True)]:
        with pytest.raises(DEngineError, match="being filled"):
            open_as(role, Club, any_url, create=create)
    assert "being filled" in cli("history", "--target", any_url, code=4).stderr

    cli("move", data, "--target", any_url)

    with on_host("one", any_url) as club:
        assert club.query(Club.names) == ["ada"]


@pytest.mark.slow
def test_a_move_refuses_what_is_in_use_or_has_data(data, url, monkeypatch):
    monkeypatch.setattr(move, "_FADE_S", 0)
    with connect(Club, "./data").serve() as club:
        club.query(Club.names)
        assert "in use" in cli("move", data, "--target", url, code=4).stderr
    with on_host("one", url):
        assert "is in use by" in cli("move", url, "--target", "back", code=4).stderr
    assert "has data" in cli("move", data, "--target", url, code=4).stderr
    assert not Path("back").exists()
    assert not Path(data, "MOVED").exists()


@pytest.mark.slow
def test_an_interrupted_move_can_be_repeated(data, url, no_wait, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(move, "seed_log", lambda *_: asyncio.sleep(0))
        assert "has lost the snapshot" in cli("move", data, "--target", url, code=4).stderr
    for step in ("seed_log", "_verify_seed"):
        with monkeypatch.context() as patch:
            patch.setattr(move, step, interrupt)
            cli("move", data, "--target", url, code=130)
    cli("move", data, "--target", url)
    cli("move", data, "--target", f"{url}x", code=3)  # this copy is outdated now
    for step in ("_verify_copy", "hand_to_owner"):
        with monkeypatch.context() as patch:
            patch.setattr(move, step, interrupt)
            cli("move", url, "--target", "back", code=130)
        with (
            pytest.raises(StorageError, match="has not finished"),
            connect(Club, "./back").serve() as club,
        ):
            club.query(Club.names)
    cli("move", url, "--target", "back")
    with connect(Club, "./back").serve() as club:
        assert club.query(Club.names) == ["ada"]


@pytest.mark.slow
async def test_a_node_that_a_move_cannot_see_loses_no_acknowledged_write(url, monkeypatch):
    loop, seal = asyncio.get_running_loop(), OnServers.seal
    monkeypatch.setattr(OnServers, "nodes", lambda _: [])  # as if it were paused or cut off

    def put(key):
        return node.propose(encode_command(Put(key, b"")))

    def write_and_seal(log):
        asyncio.run_coroutine_threadsafe(put(b"just before"), loop).result()
        seal(log)

    monkeypatch.setattr(OnServers, "seal", write_and_seal)
    async with NodeBuilder(NodeConfig(log=LogSection(url=url))).build() as node:
        await put(b"early")
        assert (
            "repeat the move"
            in (await asyncio.to_thread(cli, "move", url, "--target", "a", code=4)).stderr
        )
        with pytest.raises(DEngineError):
            await put(b"too late")
    monkeypatch.setattr(OnServers, "seal", seal)
    await asyncio.to_thread(cli, "move", url, "--target", "a")

    dump = await asyncio.to_thread(cli, "dump", "--target", "a")
    assert [json.loads(one)["key"] for one in dump.stdout.splitlines()] == ["early", "just before"]


def run_node(machine, work, **sections):
    async def run():
        async with NodeBuilder(NodeConfig(**sections)).state_machine(machine).build() as node:
            return await work(node)

    return asyncio.run(run())


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_a_custom_machine_moves(url, no_wait):
    run_node(InMemory, lambda node: node.propose(b"a"), node=NodeSection(data_dir=Path("data")))
    assert "--machine" in cli("move", "data", "--target", url, code=3).stderr
    cli("move", "data", "--target", url, *COUNTER)
    run_node(InMemory, lambda node: node.propose(b"b"), log=LogSection(url=url))
    assert lines("status", "--target", url)[0]["format"] == "counter/1"
    assert "add --machine" in cli("backup", "out", "--target", url, code=3).stderr
    cli("move", url, "--target", "back")
    back = NodeSection(data_dir=Path("back"))
    assert run_node(InMemory, lambda node: node.read(b"count"), node=back) == b"2"


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_keys_and_values_on_a_url_that_run_has_created(url, no_wait):
    run = [sys.executable, "-m", "dengine_sm.cli", "run", "--data-dir", "$URL", "--listen"]
    with subprocess.Popen([*run, "127.0.0.1:0"], env=os.environ | {"URL": url}, stdout=-1) as node:
        try:
            assert node.stdout.readline().startswith(b"ready")
            cli("put", "k", "v", "--target", url)
        finally:
            node.terminate()
    cli("move", url, "--target", "data")
    cli("move", "data", "--target", f"{url}x")
    assert cli("get", "k", "--target", f"{url}x").stdout == "v\n"
    assert json.loads(cli("dump", "--target", f"{url}x").stdout)["value"] == "v"


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_the_status_of_a_url_comes_from_the_node_of_run(url, no_wait, monkeypatch):
    token = "a-root-token-of-enough-characters"
    monkeypatch.setenv("LOG", url)
    Path("node.toml").write_text(
        '[node]\nname = "one"\ndata_dir = "one"\n[log]\nurl = "$LOG"\n'
        f'[server]\nlisten = "127.0.0.1:0"\nroot_token = "{token}"'
    )
    run = [sys.executable, "-m", "dengine_sm.cli", "run", "--config", "node.toml"]

    with subprocess.Popen(run, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline().startswith(b"ready")
            refused = cli("status", "--target", "node.toml", "--json")
            monkeypatch.setenv("DENGINE_SM_TOKEN", token)
            [status] = lines("status", "--target", "node.toml")
        finally:
            node.terminate()

    assert (status["name"], status["ready"]) == ("one", True)
    assert not json.loads(refused.stdout)["ready"]
    assert "cannot ask the node at 127.0.0.1:" in refused.stderr
    assert "token" in refused.stderr


@pytest.mark.slow
def test_a_backup_is_restored_to_a_url(data, url, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", url)
    cli("backup", "monday.tar", "--target", data)
    seed = "cluster", "seed", "monday.tar"

    assert "--target" in cli(*seed, code=2).output
    assert "is a data directory" in cli(*seed, "--target", "./data", code=3).output
    output = cli(*seed, "--target", "$DATABASE_URL").stdout
    assert "1 x timer join" in output
    assert "1 x task" in output
    assert [one["name"] for one in lines(*seed, "--target", f"{url}x")[0]["timers"]] == ["join"]

    with on_host("one", url) as club:
        assert club.query(Club.names) == ["ada"]
        assert club.once("first").execute(Club.join, "ada") == 1


@pytest.mark.slow
def test_a_restore_into_a_new_log_lists_steps_that_retire_the_old_one(data, url, no_wait):
    new_url = f"{url}x"
    seal = "move OLD_URL --target retired/"
    mirror = "mirror DESTINATION --target NEW_LOCATION --replace"
    values = {"OLD_URL": url, "DESTINATION": "club.sqlite", "NEW_LOCATION": new_url}

    outputs = [cli("cluster", "seed", data, *CLUB, "--target", url).stdout]
    cli("mirror", "club.sqlite", "--target", url, "--once")
    outputs += [
        cli("restore", url, "--target", new_url, code=3).stderr,
        cli("restore", url, "--target", "before").stdout,
        cli("move", "before", "--target", new_url).stdout,
    ]

    assert [text for text in outputs if seal not in text or mirror not in text] == []
    for step, expected in [(seal, "is sealed"), (f"{mirror} --once", "is at log index")]:
        assert expected in cli(*(values.get(word, word) for word in step.split())).stdout


@pytest.mark.slow
def test_a_plan_on_a_backup_says_which_nodes_it_means(url):
    with on_host("one", url) as club:
        fill(club)
        cli("backup", "monday.tar", "--target", url)

    output = cli("plan", "--machine", f"{__name__}:Club2", "--target", "monday.tar").stdout

    assert "In the cluster that this backup is from, these would wait" in output
