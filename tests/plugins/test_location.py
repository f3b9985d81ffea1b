"""What a location means, in the configuration and in `connect`."""

import copy
import os
from datetime import timedelta
from pathlib import Path
from urllib.parse import unquote, urlsplit

import attrs
import pytest
from support.cli import cli
from support.polling import until

from dengine_sm import ConfigError, Machine, NodeBuilder, after_commit, command, connect, task
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._bundled.postgres_dsn import servers_of
from dengine_sm._connect.target import resolve
from dengine_sm.config import HistorySection, LogSection, NodeConfig, NodeSection, load_config
from dengine_sm.plugins._locations.log_urls import is_cache, located, with_url
from dengine_sm.plugins._locations.parsing import Kind, parse

URL = "postgresql://app:hunter2@127.0.0.1:1/shop"
ADDRESSES = [
    "host=db port=5432 user=app password=hunter2 sslrootcert=certs/ca.pem",
    "host = db password = hunter2",
    "host=/var/run/postgresql",
    "dbname=shop",
    "Server=db;Database=shop;User Id=app;Pwd=hunter2",
    f"jdbc:{URL}",
    f"DATABASE_URL={URL}",
    f"psql '{URL}'",
    URL.replace("//", "/"),
    URL.replace("://", "//"),
    "postgresql:/db/shop",
    "app:hunter2@db:5432/shop",
    f"/srv/shop/{URL}",
    "`postgresql://app:hunter2@db/shop`",
    "${URL:-postgresql://app:hunter2@db/shop}",
    "//app:hunter2@db/shop",
    "$(DATABASE_URL)",
    "{{ database_url }}",
]
sent = []


@task
def send() -> None:
    sent.append(os.getpid())


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @command
    def notify(self) -> None:
        after_commit(send)


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    warn_once.cache_clear()
    sent.clear()


def add(where, **options):
    with connect(Counter, where, **options).serve() as counter:
        return counter.execute(Counter.add)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["{{project}}", "$(project)"])
def test_an_explicit_path_may_look_like_a_template(name, monkeypatch):
    assert add(f"./{name}/data") == 1
    monkeypatch.chdir(name)
    assert add("other/") == add("./third/") == 1


def written(text):
    Path("node.toml").write_text(f"server.enabled = false\n{text}\n")
    return Path("node.toml")


@pytest.mark.parametrize(
    ("given", "kind", "text"),
    [
        ("data/", Kind.DIRECTORY, "data"),
        ("~/data", Kind.DIRECTORY, "/home/app/data"),
        ("${HOME}/14:05", Kind.DIRECTORY, "/home/app/14:05"),
        ("tenant=7/host=a", Kind.DIRECTORY, "tenant=7/host=a"),
        ("node.TOML", Kind.CONFIG, "node.TOML"),
        ("monday.tar", Kind.ARCHIVE, "monday.tar"),
        ("safe", Kind.BACKUP, "safe"),
        ("s3://bucket/shop", Kind.BACKUP, "s3://bucket/shop"),
        (f' "{URL}"\n', Kind.LOG, URL),
        ("$DATABASE_URL", Kind.LOG, URL),
        ("postgresql://app:${SECRET}@127.0.0.1:1/shop", Kind.LOG, URL),
        ("etcd://db/%24%7BSECRET}", Kind.LOG, "etcd://db/%24%7BSECRET}"),
        ("a:1,https://b:2", Kind.SERVERS, "a:1,https://b:2"),
        ("unix:/run/node", Kind.SERVERS, "unix:/run/node"),
        ("$SERVER", Kind.SERVERS, "a:1"),
    ],
)
def test_a_text_is_parsed_and_shown_without_its_password(given, kind, text, monkeypatch):
    values = {"HOME": "/home/app", "DATABASE_URL": URL, "SECRET": "hunter2", "SERVER": "a:1"}
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    Path("monday.tar").touch()
    Path("safe/branches/00000001").mkdir(parents=True)

    found = parse(given)

    assert (found.kind, found.text) == (kind, text)
    assert "hunter2" not in f"{found} {found!r}"


@pytest.mark.parametrize(
    ("authority", "value", "expected"),
    [
        ("app:${V}@db", "ab/cd+ef==", "app:ab%2Fcd%2Bef%3D%3D@db"),
        ("app:${V}@db", "a@b:c?d#e,f [ü]", "app:a%40b%3Ac%3Fd%23e%2Cf%20%5B%C3%BC%5D@db"),
        ("app:${V}@db", "a%2Fb%2f50%%zz%4", "app:a%2Fb%2f50%25%25zz%254@db"),
        ("app:${V}@db", "${V}\n", "app:%24%7BV%7D@db"),
        ("${V}@db", "me@corp:a/b", "me%40corp:a%2Fb@db"),
        ("app:pw@${V}", "[::1]:5432,db", "app:pw@[::1]:5432,db"),
        ("${V}", "app:pw@db:5432", "app:pw@db:5432"),
        ("${V},app:pw@b", "app:pw@a", "app:pw@a,app:pw@b"),
    ],
)
def test_a_variable_is_percent_encoded_in_the_login(authority, value, expected, monkeypatch):
    monkeypatch.setenv("V", value)

    text = parse(f"postgresql://{authority}/shop").text

    assert text == f"postgresql://{expected}/shop"
    assert parse(text).text == text


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["postgresql", "nats", "etcd"])
def test_a_plugin_gets_each_character_of_a_password(scheme, monkeypatch):
    unchanged, encoded = "!$&'()*+,;=:-._~^|{}<>`\"ü€", "/?#@%[]\\ \t\u2100\uff1a"
    for char in unchanged + encoded:
        monkeypatch.setenv("V", password := f"k{char}Zq{char}9")
        url = parse(scheme + "://app:${V}@127.0.0.1:1/shop").text

        log = with_url(NodeConfig(NodeSection(data_dir=Path("data")), log=LogSection(url=url))).log

        raw = urlsplit(log.url).password
        assert (unquote(raw), raw == password) == (password, char in unchanged)
        [login] = servers_of(log.options["dsn"]).values() if "dsn" in log.options else [log.options]
        assert login["password"] == password
        assert "Zq" not in repr(log)


@pytest.mark.parametrize("address", ADDRESSES)
def test_the_address_of_a_database_never_becomes_a_directory(address, caplog):
    places = [
        lambda: address,
        lambda: Path(address),
        lambda: written(f'node.data_dir = "{address}"'),
        lambda: NodeConfig(NodeSection(data_dir=Path(address))),
    ]
    for place in places:
        with pytest.raises(ConfigError, match="must not become the name of a directory") as caught:
            add(place())
        assert "hunter2" not in str(caught.value) + caplog.text
    assert "hunter2" not in cli("run", "--data-dir", address, code=3).output
    assert os.listdir() == ["node.toml"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [URL, ADDRESSES[0], "db:5432"])
def test_such_a_directory_with_data_opens_with_a_warning(name, caplog):
    add("data/")
    os.renames("data", name)

    assert add(written(f'node.data_dir = "{name}"')) == 2
    assert "looks like a database address" in caplog.text
    assert "hunter2" not in "".join(one.message for one in caplog.records if one.levelno > 20)


def test_a_path_may_be_marked_as_one():
    assert add("./db:5432") == 1
    assert add(written('node.data_dir = "./dbname=shop"')) == 1


def test_an_empty_path_is_the_working_directory_only_if_that_has_data(caplog):
    overrides = {"node.data_dir": ""}
    Path("log").mkdir()
    with pytest.raises(ConfigError, match=r"node\.data_dir: .*an empty text"):
        load_config(overrides=overrides)
    add(Path())

    assert load_config(overrides=overrides).node.data_dir == Path()
    assert "the path is empty" in caplog.text
    with pytest.raises(ConfigError, match="an empty text"):
        connect(Counter, "")


def test_a_variable_may_hold_the_url_of_the_log_or_the_backup(monkeypatch):
    file = written("log.url = '$DATABASE_URL'\nbackup.target = '$BUCKET'")
    monkeypatch.setenv("BUCKET", "s3://bucket/shop")
    with pytest.raises(ConfigError, match=r"log\.url: .*DATABASE_URL is not set"):
        located(load_config(file))
    monkeypatch.setenv("DATABASE_URL", URL)

    config = located(load_config(file))

    assert (config.log.url, config.backup.target) == (URL, "s3://bucket/shop")


@pytest.mark.parametrize("changed", [lambda one: one, copy.deepcopy, attrs.evolve])
def test_a_value_that_equals_its_default_counts(changed):
    file = written(f'node.name = "node-1"\nnode.data_dir = "dengine-data"\nlog.url = "{URL}"')
    given = NodeSection("node-1", Path("dengine-data"))

    for node in load_config(file).node, given:
        assert located(NodeConfig(changed(node), log=LogSection(url=URL))).node == given
    unset = located(NodeConfig(changed(NodeSection()), log=LogSection(url=URL)))
    assert is_cache(unset)
    assert unset.node.name == os.uname().nodename


def test_config_show_gives_a_file_with_the_same_meaning():
    shown = cli("config", "show", "--show-secrets", written(f'log.url = "{URL}"')).stdout
    Path("shown.toml").write_text(shown)

    again, original = (located(load_config(name)) for name in ("shown.toml", "node.toml"))

    assert (again.node, again.log, again.history) == (original.node, original.log, original.history)
    assert cli("config", "show", "--show-secrets", "shown.toml").stdout == shown


def test_a_file_that_still_names_the_directory_from_before_a_move_gets_a_cache(caplog):
    add("dengine-data/")
    file = written(f'node.data_dir = "dengine-data"\nlog.url = "{URL}"')

    assert is_cache(located(load_config(file)))
    assert "has a log of its own" in caplog.text


def test_a_retention_of_zero_counts_only_if_it_is_given(caplog):
    add("dengine-data/", history=HistorySection(timedelta(30)))

    add(written(""))
    add(written("history.max_age_s = 0.0\nhistory.max_bytes = 0"))  # as `config show` writes it
    assert "keeps the stored retention" in caplog.text
    assert resolve("dengine-data/").stored_history() == HistorySection("30d")
    add(written("history.max_age_s = 0"))
    assert resolve("dengine-data/").stored_history() == HistorySection()


@pytest.mark.parametrize("empty", ["", " ", '""', "' '", "\r\n"])
@pytest.mark.parametrize(
    "setting",
    ["LOG__URL", "BACKUP__TARGET", "SERVER__ROOT_TOKEN", "NODE__RUN_TASKS", "LOG__OPTIONS__A"],
)
def test_an_empty_variable_is_an_error(setting, empty, monkeypatch):
    monkeypatch.setenv(f"DENGINE_SM__{setting}", empty)
    expected = f"^DENGINE_SM__{setting} is empty; give the variable a value, or unset it$"

    for where in (written(f'server.root_token = "{"t" * 20}"'), "data/", URL):
        with pytest.raises(ConfigError, match=expected):
            resolve(where)


def test_config_check_names_all_empty_variables():
    empty = {"DENGINE_SM__SERVER__TLS_CERT": "", "DENGINE_SM__SERVER__TLS_KEY": ""}

    refusal = cli("config", "check", env=empty, code=3).stderr

    assert [refusal.count(f"{name} is empty") for name in empty] == [1, 1]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (f'log.url = "{URL}"\nbackup.target = "safe"', "only for the log 'embedded'"),
        ('backup.target = "dengine-data/safe"', "overlaps the data directory"),
        ('backup.target = "ftp://host/shop"', "no installed backup target takes ftp://"),
        ('backup.target = "unmounted"', "is no directory"),
        ('backup.target = "safe"', "has a backup"),
        ('log.url = "db/shop"', "expected a URL"),
        ("log.create = false", "cannot tell whether it exists"),
        ("node.require_data = true", "holds no data"),
        ('node.data_dir = "node.toml/data"', "is a file"),
    ],
)
def test_config_check_refuses_what_run_refuses(text, problem):
    Path("safe").mkdir()
    if problem == "has a backup":
        add("other/", backup="safe")
    file, before = written(text), sorted(Path().rglob("*"))

    assert problem in cli("config", "check", file, code=3).stderr
    assert sorted(Path().rglob("*")) == before
    assert cli("run", "--config", file, code=None).exit_code in (3, 4)


@pytest.mark.slow
def test_a_directory_takes_its_backend_from_connect_and_remembers_it():
    def backend(**options):
        with connect(Counter, "data/", **options).serve() as counter:
            return counter.execute(Counter.add), counter.status()["backend"]

    assert backend() == (1, "Counter")
    assert backend(backend="SQLite") == (2, "Counter on sqlite")
    assert backend() == (3, "Counter on sqlite")
    assert backend(backend="file") == (4, "Counter")


@pytest.mark.parametrize(
    ("where", "options", "problem"),
    [
        ("node.toml", {"backend": "sqlite"}, "the configuration has 'file'"),
        ("data/", {"backend": "sqlite", "readonly": True}, "backend: only for"),
        ("db:1", {"run_tasks": True}, "run_tasks: only for"),
        ("data/", {"run_tasks": "no"}, "expected True, False or None"),
    ],
)
def test_connect_refuses_a_setting_that_it_cannot_follow(where, options, problem):
    written('state_machine.backend = "file"')

    with pytest.raises(ConfigError, match=problem):
        connect(Counter, where, **options)


@pytest.mark.parametrize(
    ("variable", "run_tasks"), [(None, False), ("false", None), ("0", True), ("true", False)]
)
def test_false_from_any_source_keeps_tasks_from_running(variable, run_tasks, monkeypatch):
    with monkeypatch.context() as patch:
        if variable:
            patch.setenv("DENGINE_SM__NODE__RUN_TASKS", variable)
        with connect(Counter, "data/", run_tasks=run_tasks).serve() as counter:
            counter.execute(Counter.notify)
            assert counter.status()["machine"]["tasks"]["pending"] == 1
        assert sent == []

    with connect(Counter, "data/").serve():
        until(lambda: sent)


def test_the_variable_for_tasks_holds_for_any_configuration(monkeypatch):
    monkeypatch.setenv("DENGINE_SM__NODE__RUN_TASKS", "false")

    assert not resolve(URL).config.node.run_tasks
    assert not resolve(NodeConfig()).config.node.run_tasks
    assert not NodeBuilder().build().config.node.run_tasks
    monkeypatch.setenv("DENGINE_SM__NODE__RUN_TASKS", "flase")
    with pytest.raises(ConfigError, match=r"(?s)RUN_TASKS.*expected true or false"):
        resolve("data/")
