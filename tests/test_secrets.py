"""Secrets of the configuration appear in no output."""

from __future__ import annotations

import dataclasses
import json
import traceback

import attrs
import pytest
from support.cli import cli

from dengine_sm import ConfigError, load_config, plugins
from dengine_sm.config import LogSection, NodeConfig, ServerSection, parse_options
from dengine_sm.config._structuring import structure

pytestmark = pytest.mark.kernel

SECRET = "hunter2-" * 15
CONFIG = f"""
[server]
root_token = "{SECRET}"
[log]
engine = "vault"
[log.options]
pin = "{SECRET}"
servers = ["a://me:{SECRET}@host:1"]
replicas = 3
"""


@attrs.frozen
class Login:
    code: str = attrs.field(default="", repr=False)


@attrs.frozen
class Options:
    pin: str = attrs.field(default="", repr=False, validator=attrs.validators.matches_re("h*"))
    servers: list[str] = attrs.field(factory=list)
    url: str = attrs.field(default="", validator=attrs.validators.in_([""]))
    logins: list[Login] = attrs.field(factory=list)
    replicas: int = 1


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "node.toml").write_text(CONFIG)
    return path


@pytest.fixture
def installed(monkeypatch):
    monkeypatch.setattr(plugins, "find", lambda _, name: plugins.LogBackend(name, print, Options))


def show(*arguments):
    return cli("config", "show", *arguments).stdout


@pytest.mark.usefixtures("installed")
def test_show_hides_secrets_and_undeclared_options(file):
    file.write_text(f'{CONFIG}pinn = "{SECRET}"\nlogins = [{{code = "{SECRET}"}}]')

    shown = json.loads(show(file, "--json"))

    assert shown["server"]["root_token"] == "<hidden>"
    assert shown["log"]["options"] == {
        "pin": "<hidden>",
        "pinn": "<hidden>",
        "servers": ["a://<hidden>@host:1"],
        "logins": [{"code": "<hidden>"}],
        "replicas": 3,
    }
    assert "hunter2" not in show(file)


@pytest.mark.parametrize("name", ["secret_key", "aws_access_key", "API_KEY", "db_encryption_key"])
def test_show_hides_a_key_by_its_name(file, monkeypatch, name):
    options = attrs.make_class("Options", [name, "partition_key"])
    monkeypatch.setattr(plugins, "find", lambda _, one: plugins.LogBackend(one, print, options))
    file.write_text(f'[log.options]\n{name} = "{SECRET}"\npartition_key = "id"')

    shown = json.loads(show(file, "--json"))

    assert shown["log"]["options"] == {name: "<hidden>", "partition_key": "id"}


def test_show_hides_the_secrets_of_nested_classes(file, monkeypatch):
    hidden = dataclasses.field(default="", repr=False)
    account = dataclasses.make_dataclass("Account", [("code", str, hidden)])
    fields = {"by_name": attrs.field(type=dict[str, Login]), "account": attrs.field(type=account)}
    options = attrs.make_class("Options", fields)
    monkeypatch.setattr(plugins, "find", lambda _, one: plugins.LogBackend(one, print, options))
    file.write_text(f'[log.options]\nby_name.a.code = "{SECRET}"\naccount.code = "{SECRET}"')

    shown = json.loads(show(file, "--json"))["log"]["options"]

    assert shown == {"by_name": {"a": {"code": "<hidden>"}}, "account": {"code": "<hidden>"}}


def test_show_hides_all_options_of_a_missing_plugin(file):
    assert set(json.loads(show(file, "--json"))["log"]["options"].values()) == {"<hidden>"}


def values_of(config):
    """Return the value of each setting; a shown file also gives those that were omitted."""
    return attrs.asdict(config, filter=lambda field, _: field.name != "given_defaults")


@pytest.mark.usefixtures("installed")
def test_a_shown_file_is_refused_until_its_secrets_are_given(file):
    original = load_config(file, environ={})
    variables = {
        "DENGINE_SM__SERVER__ROOT_TOKEN": SECRET,
        "DENGINE_SM__LOG__OPTIONS__PIN": SECRET,
        "DENGINE_SM__LOG__OPTIONS__SERVERS": f'["a://me:{SECRET}@host:1"]',
    }

    file.write_text(shown := show(file))

    with pytest.raises(ConfigError) as caught:
        load_config(file, environ={})
    assert all(name in shown and name in str(caught.value) for name in variables)
    assert values_of(load_config(file, environ=variables)) == values_of(original)


def test_the_flag_shows_a_complete_file(file):
    original = load_config(file, environ={})

    file.write_text(show(file, "--show-secrets"))

    assert values_of(load_config(file, environ={})) == values_of(original)


@pytest.mark.parametrize(
    "text",
    [
        f'server.root_token = ["{SECRET}"]',
        f'server = [{{root_token = "{SECRET}"}}]',
        f'server.listen = "http://me:{SECRET}@host:1"',
        f'server.listen = "http://me:{SECRET}@host:1,http://host:2"',
        f'server.advertise = "me:{SECRET}@host:1"',
        f'server.enabled = "a://me:{SECRET}@host"',
        f'log = "postgresql://host/db?password={SECRET}"',
        f'log.options = "host=a password={SECRET}"',
        f'server.root_token = "{SECRET}',
    ],
)
def test_check_quotes_no_secret(file, text):
    file.write_text(text)

    result = cli("config", "check", "--json", file, code=3)

    assert "hunter2" not in result.output


@pytest.mark.parametrize(
    "table",
    [
        {"pin": "x" + SECRET},
        {"pin": [SECRET]},
        {"pin": {"a": SECRET}},
        {"servers": f"a://me:{SECRET}@host"},
        {"url": f"a://me:a/b@{SECRET}@host"},
        {"logins": [{"code": [SECRET]}]},
        {"logins": {"code": SECRET}},
    ],
)
def test_a_wrong_option_quotes_no_secret(table):
    with pytest.raises(ConfigError) as caught:
        structure(Options, table, where="log.options")

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_an_option_without_a_name_is_not_quoted():
    with pytest.raises(ConfigError, match="a://<hidden>@host"):
        parse_options([f"a://me:{SECRET}@host"])


@pytest.mark.parametrize("options", [{"pin": SECRET}, Options(servers=[f"a://me:{SECRET}@host"])])
def test_a_repr_has_no_secret(options):
    config = NodeConfig(log=LogSection("vault", options), server=ServerSection(root_token=SECRET))

    assert "'pin': ..." in repr(config)
    assert "hunter2" not in repr(config)
