"""The command line without a node: help, configuration, plugins, exit codes."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm import errors
from dengine_sm.cli import _exit_codes, main
from dengine_sm.cli._watch_lock_lease import lease

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = [
    *(name for name in sorted(main.commands) if name not in ("config", "user", "lease")),
    *(f"lease {name}" for name in lease.commands),
    *("config check", "config show", "user add", "user token", "user remove", "user list"),
]
ONE_FORM = {"dump", "call", "user add", "user token", "user remove", "lease revoke"}
"""Commands that print JSON anyway, one text or nothing."""

PLUGIN = """
import click
from dengine_sm import Backend, BaseStateMachine, CliCommand, ConfigError, hookimpl

@click.command()
@click.argument("name")
def toy(name):
    if name == "nobody":
        raise ConfigError("toy: nobody to greet")
    click.echo(f"hello {name}")

@hookimpl
def dengine_sm_commands():
    return [CliCommand("toy", lambda: toy, summary="play with toys")]

@hookimpl
def dengine_sm_backends():
    return [Backend("toy-state", BaseStateMachine, summary="does nothing")]
"""


@pytest.fixture(autouse=True)
def _own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("DENGINE_SM_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def plugins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a distribution with a command, a backend that breaks the contract, and a wreck."""
    info = tmp_path / "toy-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: toy\nVersion: 1.0\n")
    points = "toy = toy_plugin\ntoy-state = toy_plugin\nwreck = toy_wreck\n"
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{points}")
    (tmp_path / "toy_plugin.py").write_text(PLUGIN)
    (tmp_path / "toy_wreck.py").write_text("import a_module_that_is_missing")
    monkeypatch.syspath_prepend(str(tmp_path))


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_an_example_and_json(command: str) -> None:
    result = cli(*command.split(), "--help")

    assert result.exit_code == 0
    assert f"Example:\n    dengine-sm {command}" in result.output
    assert ("--json" in result.output) == (command not in ONE_FORM)


def test_the_help_of_purge_shows_no_default_timeout() -> None:
    purge, defrag = (" ".join(cli(one, "--help").output.split()) for one in ("purge", "defrag"))

    assert "default: 10.0" not in purge
    assert "default: 10.0" in defrag


def test_help_and_documentation_list_every_exit_code() -> None:
    page = (ROOT / "docs" / "reference" / "commands.md").read_text()
    rows = re.findall(r"^\| (\d+) \|", page, re.MULTILINE)
    output = cli("--help").output

    assert all(f"{code:>3}  {text}" in output for code, text in _exit_codes.MEANINGS.items())
    assert [int(row) for row in rows] == list(_exit_codes.MEANINGS)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.ConfigError("x"), 3),
        (errors.PluginError("x", name="x"), 3),
        (errors.ServerError("x", address="x"), 3),
        (errors.DataLossError("x"), 4),
        (errors.DEngineError("x"), 4),
        (errors.ClientError("x", code="x"), 5),
        (errors.ClientError("x", code="x", outcome_known=False), 6),
        (errors.ProposalOutcomeUnknown("x"), 6),
    ],
)
def test_every_error_has_its_exit_code(error: errors.DEngineError, code: int) -> None:
    assert _exit_codes.for_error(error) == code


@pytest.mark.parametrize(
    "arguments",
    [
        ["put", "key"],
        ["cas", "k", "--new", "v"],
        ["cas", "k", "--absent", "--expected", "v", "--new", "v"],
        ["cas", "k", "--absent"],
        ["cas", "k", "--absent", "--new", "v", "--delete"],
        ["load", "absent-file"],
        ["nonsense"],
    ],
)
def test_a_wrong_command_line_is_exit_code_2(arguments: list[str]) -> None:
    cli(*arguments, code=_exit_codes.USAGE)


def test_config_show_prints_what_config_check_accepts(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "node.toml"
    path.write_text(cli("config", "show").output)

    assert cli("config", "check", path).output == f"{path}: no problems found\n"
    assert cli("config", "show", path).output == path.read_text()
    shown = json.loads(cli("config", "show", "--json").output)
    assert shown["server"]["listen"] == "127.0.0.1:9081"


def test_config_check_tells_all_problems(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        """
        node = {name = 0}
        state_machine = {backend = "fiel"}
        log = {options = {segment_byte = 1}}
        server = {listne = "", tls_cert = "c", tls_key = "k"}
        """
    )

    text, as_json = (cli("config", "check", path, *flag, code=None) for flag in ([], ["--json"]))

    assert (text.exit_code, text.stdout) == (_exit_codes.CONFIG, "")
    problems = json.loads(as_json.stdout)["problems"]
    assert text.stderr.split("\n  - ")[1:] == [*problems[:-1], f"{problems[-1]}\n"]
    assert [re.findall("0|'[a-z_]+'", problem)[0] for problem in problems] == [
        *("0", "'listne'", "'fiel'", "'segment_byte'", "'c'")
    ]


@pytest.mark.usefixtures("plugins")
def test_plugins_add_commands() -> None:
    greeting, error, wreck = (
        cli("toy", "Ada"),
        cli("toy", "nobody", code=None),
        cli("wreck", code=None),
    )
    output = cli("--help").output

    assert (greeting.exit_code, greeting.output) == (0, "hello Ada\n")
    assert (error.exit_code, error.stderr) == (3, "error: toy: nobody to greet\n")
    assert (wreck.exit_code, wreck.stdout) == (3, "")
    assert "No module named 'a_module_that_is_missing'" in wreck.stderr
    assert "play with toys" in output[output.index("Commands of plugins:") :]


@pytest.mark.usefixtures("plugins")
def test_backends_lists_the_broken_ones_too() -> None:
    result = cli("backends", "--json", code=None)

    found = {row["name"]: row for row in map(json.loads, result.stdout.splitlines())}
    assert result.exit_code == _exit_codes.CONFIG
    assert found["file"]["setting"] == "state_machine.backend"
    assert found["embedded"]["setting"] == "log.engine"
    assert found["toy-state"]["distribution"] == "toy 1.0"
    assert "a_module_that_is_missing" in found["wreck"]["summary"]
    assert "does nothing" in cli("backends", code=None).stdout


@pytest.mark.usefixtures("plugins")
def test_check_prints_all_findings() -> None:
    sound, broken = cli("check", "file"), cli("check", "toy-state", code=None)
    as_json = json.loads(cli("check", "toy-state", "--json", code=None).stdout)

    assert (sound.exit_code, sound.output) == (0, "backend 'file': no problems found\n")
    assert broken.exit_code == _exit_codes.CONFIG
    missing = ["apply_chunk", "get", "generate_snapshot_data", "apply_snapshot_from_file"]
    missing += ["start", "stop", "last_applied", "len"]
    assert all(f"\n  - {name}: missing" in broken.stderr for name in missing)
    assert len(as_json["findings"]) == len(missing)


@pytest.mark.slow
@pytest.mark.full_exit
def test_ctrl_c_is_exit_code_130() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        target = "{}:{}".format(*silent.getsockname())
        command = [sys.executable, "-m", "dengine_sm.cli", "get", "k", "--target", target]
        with (
            subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process,
            silent.accept()[0],
        ):
            process.send_signal(signal.SIGINT)
            _, stderr = process.communicate(timeout=30)

    assert (process.returncode, stderr) == (_exit_codes.INTERRUPTED, "interrupted\n")


@pytest.mark.slow
def test_a_command_loads_what_it_needs_and_no_plugin() -> None:
    code = (
        "import sys; from dengine_sm.cli import main\n"
        "main(['config', 'check'], standalone_mode=False)\n"
        "print({'google.protobuf', 'rich', 'uvloop', 'dengine_sm_nats'} & set(sys.modules))"
    )

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert done.stdout.splitlines()[-1] == "set()"
