"""A `${NAME}` that stays in a URL is refused, so that no two stages share their data."""

from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm import ConfigError, Machine, NodeBuilder, command, connect, load_config, query
from dengine_sm.config import BackupSection, LogSection, NodeConfig
from dengine_sm.plugins import LogBackend, find, structure_options
from dengine_sm.plugins._locations.log_urls import located

LOG = "etcd://127.0.0.1:1/shop-${STAGE}"
REFUSAL = "that is not expanded"


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> None:
        self.sold += 1

    @query
    def total(self) -> int:
        return self.sold


@pytest.fixture(autouse=True)
def _on_a_stage(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("STAGE", "test")
    monkeypatch.setenv("TEMPLATE", LOG)


@pytest.mark.parametrize(
    "where",
    [
        LOG,
        "$TEMPLATE",
        "etcd://127.0.0.1:1/shop-$STAGE",
        "etcd://127.0.0.1:1/shop?prefix=${STAGE}",
        "etcd://${STAGE:-localhost}:1/shop",
        "postgresql://app:${NO_SUCH_VARIABLE}@127.0.0.1:1/shop",
        "postgresql://app:a${hunter2}@127.0.0.1:1/shop",
        "http://${NO_SUCH_VARIABLE}:1",
    ],
)
def test_connect_refuses_the_url(where):
    with pytest.raises(ConfigError, match=REFUSAL) as raised:
        connect(Shop, where)

    assert "hunter2" not in str(raised.value)


def test_a_configuration_and_a_backup_refuse_the_url():
    target = f"file://{Path.cwd()}/${{STAGE}}"

    for config in (NodeConfig(log=LogSection(url=LOG)), NodeConfig(backup=BackupSection(target))):
        with pytest.raises(ConfigError, match=REFUSAL):
            NodeBuilder(config)
    with pytest.raises(ConfigError, match=REFUSAL):
        connect(Shop, "data/", backup=target)


@pytest.mark.parametrize(
    "line",
    [
        f"status --target {LOG}",
        "restore s3://bucket/${STAGE}?endpoint=http://127.0.0.1:1 --target new/",
        "mirror postgresql://127.0.0.1:1/${STAGE} --target data/",
        "mirror $TEMPLATE --target data/",
    ],
)
def test_a_command_refuses_the_url(line):
    result = cli(*line.split(), code=None)

    assert result.exit_code and REFUSAL in result.output


@pytest.mark.parametrize("prefix", ["/${STAGE}/", "/shop-$STAGE/"])
@pytest.mark.parametrize(
    "log",
    ["url = 'etcd://127.0.0.1:1'", "engine = 'etcd'\noptions.endpoints = ['127.0.0.1:1']"],
    ids=["url", "engine"],
)
def test_an_option_of_the_log_refuses_a_variable(log, prefix):
    variable = "DENGINE_SM__LOG__OPTIONS__PREFIX"
    secret = "options.user = 'ann'\noptions.password = 'a${b}'"
    Path("node.toml").write_text(f"[log]\n{log}\n{secret}\noptions.prefix = '{prefix}'")

    # Neither Kubernetes nor systemd expands such a text in a variable.
    for environ in ({}, {variable: prefix}):
        with pytest.raises(ConfigError, match=f"in the variable {variable}"):
            NodeBuilder(load_config("node.toml", environ=environ))

    options = located(load_config("node.toml", environ={variable: "/test/"})).log.options
    assert (options["prefix"], options["password"]) == ("/test/", "a${b}")


@pytest.mark.parametrize("path", ["/run/${STAGE}/ca.pem", "/run/$STAGE/ca.pem"])
def test_a_path_among_the_options_of_the_log_is_expanded(path):
    Path("node.toml").write_text(f"log.url = 'etcds://127.0.0.1:1'\nlog.options.tls_ca = '{path}'")

    log = located(load_config("node.toml")).log

    options = structure_options(find(LogBackend, log.engine), log.options)
    assert options.tls_ca == Path("/run/test/ca.pem")


@pytest.mark.parametrize(
    ("setting", "written", "meant"),
    [
        ("node.name", "shop-${STAGE}", "shop-test"),
        ("server.advertise", "${HOSTNAME}:9081", "db1:9081"),
        ("server.root_token", "${ROOT_TOKEN_OF_THE_SHOP:-}", "k" * 20),
        ("server.root_token", "$ROOT_TOKEN_OF_THE_SHOP", "$KK" + "k" * 20),
    ],
)
def test_a_setting_that_is_not_expanded_refuses_a_variable(setting, written, meant):
    Path("node.toml").write_text(f"{setting} = '{written}'")
    variable = "DENGINE_SM__" + setting.replace(".", "__").upper()

    with pytest.raises(ConfigError, match=f"in the variable {variable}"):
        load_config("node.toml")

    section, name = setting.split(".")
    config = load_config("node.toml", environ={variable: meant})
    assert getattr(getattr(config, section), name) == meant


@pytest.mark.parametrize(
    ("encoded", "name"), [("%24%7BSTAGE}", "${STAGE}"), ("%24STAGE", "$STAGE")]
)
def test_the_encoded_characters_name_the_earlier_log(encoded, name):
    config = located(NodeConfig(log=LogSection(url=f"etcd://ann:a$BC@127.0.0.1:1/shop-{encoded}")))

    assert located(config).log.options["prefix"] == f"/shop-{name}/"


@pytest.mark.slow
def test_the_encoded_characters_name_the_earlier_backup():
    Path("${STAGE}").mkdir()
    target = f"file://{Path.cwd()}/%24%7BSTAGE}}"

    with connect(Shop, "data/", backup=target).serve() as shop:
        shop.execute(Shop.sell)

    with connect(Shop, target, readonly=True) as report:
        assert report.query(Shop.total) == 1
    assert any(Path("${STAGE}").iterdir())
