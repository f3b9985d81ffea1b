"""Messages name a setting as the user wrote it, and hide only what may be a secret."""

import json

import pytest
from support.cli import cli, cli_json

from dengine_sm import ConfigError, DataLossError, Machine, NodeConfig, connect
from dengine_sm._base.text.setting_names import reworded
from dengine_sm.config import NodeSection


class Empty(Machine): ...


class Plain:
    snapshot_format = "plain/1"

    def apply(self, command): ...

    def query(self, query):
        return b""

    def save(self, path):
        path.write_bytes(b"")

    def load(self, path): ...


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("cls", [Empty, Plain])
def test_create_false_is_named_and_not_its_key(cls, caplog):
    with pytest.raises(DataLossError, match="but create=False is set") as refusal:
        connect(cls, "data/", create=False).serve()

    assert "require_data" not in f"{refusal.value} {caplog.text}"


def test_a_configuration_keeps_the_name_of_its_key():
    config = NodeConfig(NodeSection(data_dir="data", require_data=True))

    with pytest.raises(DataLossError, match=r"but \[node\] require_data is set"):
        connect(Empty, config).serve()


def test_the_argument_backup_is_named(monkeypatch):
    monkeypatch.delenv("NO_SUCH_VARIABLE", raising=False)

    with pytest.raises(ConfigError, match=r"^backup: .*NO_SUCH_VARIABLE") as refusal:
        connect(Empty, "data/", backup="${NO_SUCH_VARIABLE}")

    assert refusal.value.problems == (str(refusal.value),)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--listen 9081", "- --listen: expected HOST:PORT"),
        ("--advertise-client-urls 9081", "- --advertise-client-urls: expected HOST:PORT"),
        ("--quota-backend-bytes much", "- --quota-backend-bytes: expected a size"),
        ("--name=", "- --name: "),
        ("--cert-file tls_cert", "expected both of --cert-file and --key-file, or neither"),
        ("--trusted-ca-file tls_cert", "--trusted-ca-file: expected --cert-file and --key-file"),
        ("--config node.toml", "- server.listen: listen: expected HOST:PORT"),
    ],
)
def test_run_names_the_flag_or_the_key_that_was_given(words, expected, tmp_path):
    (tmp_path / "tls_cert").write_text("")
    (tmp_path / "node.toml").write_text('server.listen = "9081"')

    assert expected in cli("run", *words.split(), code=3).stderr


def test_paths_and_values_are_not_reworded():
    text = "/etc/tls_cert 'tls_cert' tls_cert.pem node.name_of"

    assert reworded(text, {"tls_cert": "--cert-file", "node.name": "--name"}) == text


def test_backends_says_that_a_state_is_rebuilt_and_keeps_its_json():
    (line,) = (one for one in cli("backends").stdout.splitlines() if one.startswith("file "))
    (row,) = (one for one in cli_json("backends") if one["name"] == "file")

    assert "rebuilt from the log at each start" in line
    assert "nothing" not in line
    assert row["survives"] == "nothing"


@pytest.mark.parametrize(
    ("place", "is_shown"),
    [
        ("/mnt/backup/shop", True),
        ("s3://bucket/shop", True),
        ("s3://key:hunter2@bucket/shop", False),
        ("s3://bucket/shop?sig=hunter2", False),
        ("host=db password=hunter2", False),
        ("postgresql://shop:hunter2%40127.0.0.1/shop", False),
    ],
)
def test_config_show_hides_only_a_place_that_may_have_a_secret(place, is_shown, tmp_path):
    (tmp_path / "node.toml").write_text(f'backup.target = "{place}"\nlog.url = "{place}"')

    shown = json.loads(cli("config", "show", "node.toml", "--json").stdout)

    assert shown["backup"]["target"] == shown["log"]["url"] == (place if is_shown else "<hidden>")


def test_config_show_asks_the_log_of_a_url_which_options_are_secret(tmp_path):
    options = '{timeout_s = 5, dsn = "hunter2", unknown = 1}'
    (tmp_path / "node.toml").write_text(f'[log]\nurl = "postgresql:///db"\noptions = {options}')

    shown = json.loads(cli("config", "show", "node.toml", "--json").stdout)

    assert shown["log"]["options"] == {"timeout_s": 5, "dsn": "<hidden>", "unknown": "<hidden>"}
