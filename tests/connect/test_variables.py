"""Which `DENGINE_SM__` variables a connection follows."""

import shutil
from pathlib import Path

import pytest
from support.wallets import Wallet

from dengine_sm import (
    ConfigError,
    DEngineError,
    Machine,
    command,
    connect,
    connect_async,
    query,
    sandbox,
)
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.config import (
    BackupSection,
    HistorySection,
    NodeConfig,
    NodeSection,
    ServerSection,
    load_config,
)
from dengine_sm.node._state.data_directory import stored_by

URL = "etcd://127.0.0.1:1/shop"
OF_THE_PLACE = {
    "BACKUP__AUTO_RESTORE": "true",
    "NODE__DATA_DIR": "elsewhere",
    "LOG__URL": "etcd://127.0.0.1:1/other",
    "LOG__ENGINE": "postgres",
    "BACKUP": "{auto_restore = true}",
}


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

    @query
    def total(self) -> int:
        return self.sold


@pytest.fixture(autouse=True)
def export(tmp_path, monkeypatch):
    """Return a function that sets variables, which it takes without their prefix."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    Path("backup").mkdir()
    Path("node.toml").write_text('server.enabled = false\nnode.data_dir = "data"\n')
    warn_once.cache_clear()

    def export(**variables):
        for name, text in variables.items():
            monkeypatch.setenv(f"DENGINE_SM__{name}", text)

    return export


def in_code(**sections):
    node = NodeSection(data_dir=Path("data"))
    return NodeConfig(node, server=ServerSection(enabled=False), **sections)


def sell(where, **options):
    with connect(Shop, where, **options).serve() as shop:
        return shop.execute(Shop.sell)


def sold_in(where):
    with connect(Shop, where, readonly=True) as report:
        return report.query(Shop.total)


def settings_of(where, machine=Shop, **options):
    return connect(machine, where, **options)._opener.settings


@pytest.mark.parametrize("where", ["data/", in_code()], ids=["directory", "NodeConfig"])
def test_a_service_gets_the_backup_of_the_variable(where, export, caplog):
    export(BACKUP__TARGET="backup")

    sell(where)

    assert sold_in("backup/") == 1
    assert "ignores" not in caplog.text


async def test_a_custom_machine_follows_the_variables_too(export):
    export(BACKUP__TARGET="backup", STATE_MACHINE__BACKEND="sqlite")

    async with connect_async(Wallet, "data/").serve() as wallet:
        await wallet.execute(b"5")

    assert any(Path("backup/log").iterdir())


@pytest.mark.parametrize("where", ["data/", URL, in_code()], ids=["directory", "URL", "NodeConfig"])
def test_only_the_service_gets_its_settings(where, export):
    export(HISTORY__MAX_AGE_S="1d", NODE__NAME="ann", SNAPSHOT__MIN_LOG_BYTES="64MiB")

    settings = settings_of(where)

    service = settings.service
    assert (service.history.max_age_s, service.config.node.name) == (86_400, "ann")
    assert service.config.snapshot.min_log_bytes == 64 << 20
    assert settings.directory.history is None


def test_a_variable_refuses_an_empty_start(export):
    export(NODE__REQUIRE_DATA="true", LOG__CREATE="false")

    with pytest.raises(DEngineError, match="holds no data"):
        sell("data/")
    assert not settings_of(URL).service.config.log.create


@pytest.mark.parametrize("where", ["data/", "node.toml", in_code()], ids=str)
def test_keywords_win(where, export, caplog):
    export(BACKUP__TARGET="backup", HISTORY__MAX_BYTES="1MB", STATE_MACHINE__BACKEND="lmdb")
    history = HistorySection(max_age_s="2d")

    service = settings_of(where, backup=False, history=history, backend="sqlite").service

    assert service.config.backup.is_off
    assert (history, "sqlite") == (service.history, service.config.state_machine.backend)
    assert "connect ignores DENGINE_SM__BACKUP__TARGET, DENGINE_SM__HISTORY__" in caplog.text


def test_the_settings_of_a_node_config_win(export):
    export(NODE__DATA_DIR="other", HISTORY__MAX_BYTES="1MB", BACKUP__INTERVAL_S="5s")
    export(BACKUP__TARGET="other-backup")
    config = in_code(history=HistorySection(max_age_s="2d"), backup=BackupSection("backup"))

    service = settings_of(config).service

    assert ("", Path("data").absolute()) == (service.refusal, service.path)
    assert (config.history, BackupSection("backup", interval_s=5)) == (
        service.history,
        service.config.backup,
    )


def test_a_client_reaches_the_log_of_its_service(export):
    export(LOG__OPTIONS__PREFIX="/other/", LOG__OPTIONS__USER="ann", LOG__OPTIONS__PASSWORD="pw")

    settings = settings_of(URL)

    options = settings.service.config.log.options
    assert (options["prefix"], options["user"]) == ("/shop/", "ann")
    assert settings.directory.config.log.options == options
    assert settings.directory.service_path == settings.service.path


@pytest.mark.slow
def test_options_leave_a_directory_on_its_backend(export):
    sell("data/", backend="sqlite")
    export(STATE_MACHINE__FORGET_OPTIONS='["old"]')

    assert sell("data/") == 2
    assert stored_by(Path("data")).endswith("sqlite")


@pytest.mark.parametrize("where", ["data/", URL])
def test_a_directory_or_a_url_opens_no_port(where, export, caplog):
    export(SERVER__ENABLED="true", SERVER__LISTEN="0.0.0.0:9081")

    service = settings_of(where).service

    assert (service.refusal, service.config.server.enabled) == ("", False)
    assert "connect ignores DENGINE_SM__SERVER__ENABLED, DENGINE_SM__SERVER__LISTEN" in caplog.text


@pytest.mark.parametrize("where", ["data/", URL])
@pytest.mark.parametrize("name", OF_THE_PLACE)
def test_serve_refuses_a_variable_for_another_place(where, name, export):
    export(**{name: OF_THE_PLACE[name]})
    shop = connect(Shop, where)

    with pytest.raises(ConfigError, match=f"serve: cannot follow DENGINE_SM__{name}: only the"):
        shop.serve()

    assert not any(Path(path).exists() for path in ("data", "elsewhere"))
    assert not shop._opener.is_serving


@pytest.mark.parametrize(
    ("where", "variables", "cause"),
    [
        ("data/", {"BACKUP__TRAGET": "backup"}, "unknown.*traget"),
        ("data/", {"BACKUP__TARGET": "data/backup"}, "overlaps the data directory"),
        (URL, {"BACKUP__TARGET": "backup"}, "only for the log 'embedded'"),
        (NodeConfig(), {"NODE__DATA_DIR": "data"}, "say where the data is"),
    ],
    ids=["misspelt", "overlapping", "shared", "NodeConfig"],
)
def test_serve_refuses_a_variable_that_cannot_take_effect(where, variables, cause, export):
    export(**variables)
    shop = connect(Shop, where)

    with pytest.raises(ConfigError, match=f"(?s){', '.join(variables)}.*{cause}"):
        shop.serve()


@pytest.mark.slow
def test_an_argument_or_a_file_may_ask_for_a_restore(export):
    export(BACKUP__TARGET="backup", BACKUP__AUTO_RESTORE="true")

    assert sell("first/", backup=BackupSection("backup", auto_restore=True)) == 1
    assert sell("node.toml") == 2
    export(NODE__DATA_DIR="third", SERVER__ENABLED="false")
    assert sell(load_config()) == 3


def test_a_client_and_a_report_are_not_refused(export):
    with connect(Shop, "data/").serve():
        export(BACKUP__TARGET="backup", **OF_THE_PLACE)
        with connect(Shop, "data/") as client:
            assert client.execute(Shop.sell) == 1
        assert sold_in("data/") == 1

    assert not any(Path("backup").iterdir())


@pytest.mark.parametrize("where", ["data/", "node.toml"])
def test_a_sandbox_follows_no_variable(where, export):
    export(BACKUP__TARGET="backup", BACKUP__AUTO_RESTORE="true", NODE__REQUIRE_DATA="true")
    shop = connect(Shop, where)

    with sandbox(shop), shop.serve():
        assert shop.execute(Shop.sell) == 1

    assert not any(Path("backup").iterdir())


@pytest.mark.slow
def test_two_directories_do_not_share_the_backup_of_the_variable(export):
    export(BACKUP__TARGET="backup")

    with connect(Shop, "data/").serve():
        with pytest.raises(ConfigError, match="give each directory its own backup="):
            sell("second/")
        assert sell("second/", backup=False) == sell("data/") == 1

    for later in ("second/", "empty/"):
        with pytest.raises(DEngineError, match="backup"):
            sell(later)
    assert sold_in("backup/") == 1


@pytest.mark.slow
def test_a_copy_of_the_directory_does_not_share_the_backup_of_the_variable(export):
    export(BACKUP__TARGET="backup")
    sell("data/")
    shutil.copytree("data", "copy", ignore=shutil.ignore_patterns(".connect"))
    sell("data/")

    with pytest.raises(DEngineError, match="backup"):
        sell("copy/")


@pytest.mark.parametrize("text", ["data", "./data/", "$HERE/data"])
def test_a_variable_may_name_the_directory_of_the_arguments(text, export, monkeypatch, caplog):
    monkeypatch.setenv("HERE", str(Path.cwd()))
    export(NODE__DATA_DIR=text)

    assert not settings_of("./data").service.refusal
    assert "ignores" not in caplog.text


def test_a_variable_may_name_the_url_of_the_arguments(export, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", URL)
    export(LOG__URL="$DATABASE_URL")

    assert not settings_of(URL).service.refusal
