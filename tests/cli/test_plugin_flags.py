"""Every command that runs a plugin takes its name or its class, and its options, in one way."""

import sys

import click
import pytest
from support.cli import cli, cli_json

from dengine_sm import NodeBuilder, connect
from dengine_sm.cli import _exit_codes, main
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.errors import ConfigError
from dengine_sm.plugins import CliCommand, installed

FLAGS = {"--machine", "--backend", "--option"}

RUNS_NO_PLUGIN = {
    *("backends", "new", "restore", "export", "mirror", "keep-backup"),
    *("config show", "config check"),
    *("peers init", "peers found", "peers member", "peers status", "peers remove"),
}
TAKES_ONLY_A_MACHINE = {"dump", "plan", "record"}
"""These commands run the class of a `Machine`, which has no options, without a backend."""

PLUGIN = """
from __future__ import annotations

from dataclasses import dataclass, field

from dengine_sm import Backend, Machine, SimpleStateMachine, hookimpl
from dengine_sm.kv import MemoryEngine

@dataclass(frozen=True)
class Options:
    rate: int = 1
    login: str = field(default="", repr=False)

class Wallet(SimpleStateMachine):
    snapshot_format = "wallet/1"
    total = 0

    def __init__(self, directory, options):
        if options.login:
            raise RuntimeError(f"cannot log in with {options.login}")
        self._rate = options.rate

    def apply(self, command):
        self.total += self._rate * int(command)
        return b"%d" % self.total

    def query(self, query): return b"%d at %d" % (self.total, self._rate)
    def save(self, path): path.write_text(str(self.total))
    def load(self, path): self.total = int(path.read_text())

class Unannotated(Wallet):
    pass

class Annotated(Wallet):
    def __init__(self, directory: NotImported, *, options: Options | None = None):
        super().__init__(directory, options or Options(rate=7))

class Plain:
    snapshot_format = "plain/1"

    def __init__(self, options: Options): self.rate = options.rate
    def apply(self, command): return command
    def query(self, query): return b"0 at %d" % self.rate
    def save(self, path): path.write_bytes(b"")
    def load(self, path): pass

class Rows(MemoryEngine):
    def __init__(self, directory, options: Options):
        super().__init__(directory)
        assert options.rate == 3

class Shop(Machine):
    count: int = 0

@hookimpl
def dengine_sm_backends():
    return [Backend("wallet", Wallet, options=Options)]
"""

NAMES = ["--machine flag_wallet:Wallet", "--machine wallet", "--backend wallet"]


@pytest.fixture(autouse=True)
def plugin(tmp_path, monkeypatch):
    info = tmp_path / "flag_wallet-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: flag_wallet\nVersion: 1.0\n")
    points = "[dengine_sm]\nwallet = flag_wallet\nshop = flag_wallet:Shop\n"
    (info / "entry_points.txt").write_text(points)
    (tmp_path / "flag_wallet.py").write_text(PLUGIN)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    yield __import__("flag_wallet")

    del sys.modules["flag_wallet"]


def config_with(**section):
    return NodeConfig(NodeSection(data_dir="data"), state_machine=StateMachineSection(**section))


@pytest.fixture
def data(plugin):
    with connect("wallet", config_with(options={"rate": 3})) as wallet, wallet.serve():
        wallet.execute(b"5")


def commands_in(group, prefix=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands_in(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


@pytest.mark.slow
def test_every_command_takes_the_flags_unless_it_runs_no_plugin():
    added = click.Group(commands={one.name: one.plug.factory() for one in installed(CliCommand)})
    observed = {
        name: FLAGS & {flag for parameter in command.params for flag in parameter.opts}
        for name, command in (*commands_in(main), *commands_in(added))
    }

    exceptions = dict.fromkeys(RUNS_NO_PLUGIN, frozenset())
    exceptions |= {name: {"--machine"} for name in TAKES_ONLY_A_MACHINE}
    assert observed == dict.fromkeys(observed, FLAGS) | exceptions


@pytest.mark.slow
@pytest.mark.parametrize("flags", NAMES)
def test_the_tools_run_a_plugin_with_its_options(data, flags):
    def run(line):
        return cli(*line.split(), *flags.split(), "--option", "rate=3").stdout

    assert run("call 1 --target data").strip() == "18"
    run("snapshot --target data")
    run("backup out.tar --target data")

    assert run("query total --target data").strip() == "18 at 3"
    assert run("query total --target out.tar").strip() == "18 at 3"
    assert "'wallet' has installed 1 snapshot" in run("verify --target out.tar")
    assert "--from log: reaches" in run("recover --target data")
    assert "no problems found" in run("check")


@pytest.mark.slow
def test_an_option_overrides_the_file_and_goes_to_the_stored_backend(data, tmp_path):
    settings = "node.data_dir = 'data'\nstate_machine = {backend = 'wallet', options = {rate = 9}}"
    (tmp_path / "node.toml").write_text(settings)

    for target in ("node.toml", "data"):
        assert (
            cli("query", "total", "--target", target, "--option", "rate=3").stdout.strip()
            == "15 at 3"
        )


@pytest.mark.parametrize(
    ("line", "code", "expected"),
    [
        ("backup out.tar --backend wallet --option size=3", 3, "unknown name 'size'"),
        ("query total --backend walet", 3, "Did you mean 'wallet'"),
        ("call 1 --backend memory", 3, "was stored by 'wallet'"),
        ("query total --machine wallet --backend file", 2, "expected one backend"),
        ("verify --option rate=3", 2, "--option: expected --machine, --backend or --config"),
        ("dump --machine wallet", 3, "expected a Machine, observed the backend 'wallet'"),
    ],
)
def test_a_flag_without_effect_is_refused(data, line, code, expected):
    assert expected in cli(*line.split(), "--target", "data", code=code).stderr


def test_a_server_takes_none_of_the_flags():
    error = cli("status", "--backend", "wallet", "--option", "rate=3", code=2).stderr

    assert "--backend, --option: a server has its own code" in error


@pytest.mark.slow
def test_an_installed_name_stands_for_the_class_of_a_machine(plugin):
    with connect(plugin.Shop, "data/") as shop, shop.serve():
        pass

    [plan] = cli_json("plan", "--machine", "shop", "--target", "data")

    assert plan["can_deploy"]


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("Wallet", {}, b"0 at 1"),
        ("Wallet", {"rate": 3}, b"0 at 3"),
        ("Annotated", {}, b"0 at 7"),
        ("Annotated", {"rate": 3}, b"0 at 3"),
        ("Plain", {}, b"0 at 1"),
        ("Plain", {"rate": 3}, b"0 at 3"),
    ],
)
async def test_a_node_gives_a_class_its_options(plugin, name, options, expected):
    builder = NodeBuilder(config_with(options=options)).state_machine(getattr(plugin, name))

    async with builder.build() as node:
        assert await node.query_bytes(b"total") == expected


@pytest.mark.parametrize("options", [{}, {"rate": 3}])
def test_connect_gives_a_class_its_options(plugin, options):
    with connect(plugin.Wallet, config_with(options=options)) as wallet, wallet.serve():
        assert wallet.execute(b"5") == b"%d" % (5 * options.get("rate", 1))


def test_a_class_counts_as_its_installed_backend(plugin):
    source = NodeBuilder(config_with(options={"rate": 3})).state_machine(plugin.Wallet).source()

    assert (source.name, source.options.backend) == ("wallet", "wallet")
    assert source.options.changed == {"rate"}


def test_options_of_an_unknown_type_need_the_configured_backend(plugin):
    def source_with(**section):
        return NodeBuilder(config_with(**section)).state_machine(plugin.Unannotated).source()

    assert source_with(backend="wallet", options={"rate": 3}).options.changed == {"rate"}
    with pytest.raises(ConfigError, match="nothing declares their type; give the name"):
        source_with()


def test_check_gives_an_engine_its_options():
    cli("check", "flag_wallet:Rows", "--option", "rate=3")
    cli("check", "flag_wallet:Rows", code=_exit_codes.CONFIG)


@pytest.mark.parametrize("name", ["wallet", "flag_wallet:Wallet", "flag_wallet:Annotated"])
def test_a_secret_of_a_dataclass_is_hidden(name):
    error = cli("check", name, "--option", "login=hunter22", code=_exit_codes.CONFIG).stderr

    assert "cannot log in with <hidden>" in error


def test_config_show_hides_only_the_secrets_of_a_dataclass(tmp_path):
    settings = "state_machine = {backend = 'wallet', options = {rate = 3, login = 'hunter22'}}"
    (tmp_path / "node.toml").write_text(settings)

    [shown] = cli_json("config", "show", "node.toml")

    assert shown["state_machine"]["options"] == {"rate": 3, "login": "<hidden>"}


@pytest.mark.slow
def test_the_kit_gives_a_class_its_options():
    words = ["conformance", "flag_wallet:Rows", "--profile", "quick"]
    only_one = ["--", "-k", "test_apply_2"]

    cli(*words, "--option", "rate=3", *only_one)
    cli(*words, *only_one, code=_exit_codes.CONFIG)


def test_a_backend_that_is_older_than_the_data_is_not_asked_for_again(plugin):
    class Next(plugin.Annotated):
        snapshot_format = "wallet/2"

    with connect(Next, "data/") as wallet, wallet.serve():
        wallet.execute(b"5")

    flags = "--target", "data/", "--backend", "wallet"
    result = cli("query", "total", *flags, code=_exit_codes.CONFIG)

    assert "format 'wallet/2', but the backend 'wallet' has 'wallet/1'" in result.stderr
    assert cli_json("status", *flags)[0]["format"] == "wallet/2"
