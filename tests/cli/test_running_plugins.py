"""An operator sees which plugins run and what they log, and their imports spoil no output."""

import asyncio
import json
import logging
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from support.cli import cli, cli_async
from support.toy_plugins import install

from dengine_sm import Machine, NodeBuilder, load_config
from dengine_sm.cli._systemd_and_logging import set_up_logging
from dengine_sm.server import NodeServer
from dengine_sm.server._monitoring import Monitoring

NOISY = """
import ctypes, os, sys
print("banner of Python")
os.system("echo banner of a child")
ctypes.CDLL(None).puts(b"banner of C")
"""
LOG = "from dengine_sm import LogBackend\nfrom dengine_sm.plugins import find\nimport attrs"
BACKUP = """
from dengine_sm import BackupBackend
from dengine_sm.node._backup.directory import DirectoryTarget
from pathlib import Path
"""


class Counter(Machine):
    count: int = 0


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for module in [one for one in sys.modules if one.startswith("toy_")]:
        del sys.modules[module]


def builder(**overrides):
    return NodeBuilder(load_config(None, overrides={"state_machine.backend": "mine", **overrides}))


async def test_a_node_shows_the_version_that_it_has_imported(site, caplog):
    install(site, "mine")
    builder().source()
    upgraded = Path("toy_mine-1.0.dist-info").rename("toy_mine-2.0.dist-info")
    (upgraded / "METADATA").write_text("Name: toy_mine\nVersion: 2.0\n")
    caplog.set_level(logging.INFO)

    async with builder().build() as node, NodeServer(node, listen="127.0.0.1:0") as server:
        as_json = await cli_async("status", "--json", "--target", server.address)
        as_text = await cli_async("status", "--target", server.address)
        metrics = await Monitoring(node).node_metrics()

    expected = {"kind": "backend", "name": "mine", "distribution": "toy_mine", "version": "1.0"}
    labels = ",".join(f'{name}="{value}"' for name, value in sorted(expected.items()))
    assert json.loads(as_json.stdout)["plugins"] == [expected]
    assert f"dengine_sm_plugin_info{{{labels}}} 1" in metrics
    assert "backend mine (toy_mine 1.0)" in as_text.stdout
    assert "runs these plugins: backend mine (toy_mine 1.0)" in caplog.text


async def test_the_storage_the_log_and_the_backup_are_listed(site):
    install(site, "mine")
    own_log = "attrs.evolve(find(LogBackend, 'embedded'), name='own')"
    install(site, "own", imports=LOG, hook="dengine_sm_commit_logs", returned=own_log)
    vault = "BackupBackend('vault', lambda url: DirectoryTarget(Path('vault')), schemes=('vault',))"
    install(site, "vault", imports=BACKUP, hook="dengine_sm_backup_targets", returned=vault)
    Path("vault").mkdir()
    settings = {"log.engine": "own", "backup.target": "vault://shop"}

    async with builder(**settings).state_machine(Counter).build() as node:
        listed = [(one.kind, one.distribution) for one in node.status().plugins]

    assert listed == [("backend", "toy_mine"), ("log", "toy_own"), ("backup target", "toy_vault")]


async def test_built_in_parts_are_no_plugins():
    async with NodeBuilder().build() as node:
        assert node.status().plugins == ()


def test_the_log_level_reaches_a_plugin_without_one(site, monkeypatch):
    install(site, "mine")
    install(site, "quiet")
    Path("toy_quiet-1.0.dist-info/entry_points.txt").write_text(
        "[dengine_sm]\nquiet = toy_quiet\nmalformed = my-plugin.hooks\n"
    )
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root.manager, "loggerDict", {})
    logging.getLogger("toy_quiet").setLevel(logging.ERROR)

    set_up_logging("debug", "text")

    assert logging.getLogger("toy_mine.engine").isEnabledFor(logging.DEBUG)
    assert not logging.getLogger("toy_quiet").isEnabledFor(logging.WARNING)
    assert not logging.getLogger("another_library").isEnabledFor(logging.INFO)


def test_only_the_command_line_diverts_what_a_plugin_prints(site, capsys):
    install(site, "mine", imports="print('banner')")

    result = cli("backends", "--json")
    del sys.modules["toy_mine"]
    builder().source()

    assert ("banner" in result.stdout, "banner" in result.stderr) == (False, True)
    assert capsys.readouterr().out == "banner\n"
    assert logging.getLogger("toy_mine").level == logging.NOTSET


def test_the_import_of_a_typed_command_keeps_its_output(site):
    command = "CliCommand('mine', lambda: click.Command('mine'))"
    imports = "import click\nfrom dengine_sm import CliCommand\nprint('banner')"
    install(site, "mine", imports=imports, hook="dengine_sm_commands", returned=command)

    assert cli("mine").stdout == "banner\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "parse"),
    [
        (["config", "show", "node.toml"], tomllib.loads),
        (["check", "mine", "--json"], json.loads),
        (["backup", "-", "--target", "node.toml"], lambda text: "ustar" in text[:300]),
    ],
)
async def test_native_output_of_an_import_spoils_nothing(site, words, parse):
    async with NodeBuilder().build():
        install(site, "mine", imports=NOISY)
    Path("node.toml").write_text('state_machine = {backend = "mine", options = {max_sessions = 9}}')
    command = [sys.executable, "-m", "dengine_sm.cli", *words]
    variables = os.environ | {"PYTHONPATH": str(site)}

    ran = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, errors="replace", env=variables
    )

    assert parse(ran.stdout)
    assert "banner" not in ran.stdout
