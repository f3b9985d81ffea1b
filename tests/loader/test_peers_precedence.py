"""A plugin of another project keeps the name and the scheme `peers`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm._locations.parsing import Kind, parse
from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.plugins import (
    Backend,
    BackupBackend,
    CliCommand,
    LogBackend,
    find,
    find_by_scheme,
    installed,
    installed_spelling,
)

pytest.importorskip("dengine_sm_etcd.peers")

BUNDLED_URL = "peers://one,two,three/shop?secret_file=/srv/secret"
HOOKS = {
    Backend: "backends",
    LogBackend: "commit_logs",
    BackupBackend: "backup_targets",
    CliCommand: "commands",
}
PLUGIN = """
from dengine_sm.plugins import *

def factory(): ...
factory.durability_for = None  # as for contract version 1, so that no entry point has to name it

@hookimpl
def dengine_sm_{hook}():
    return [{kind}({name!r}, factory, summary="theirs", {more})]
"""

Install = Callable[..., None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Return a function that installs a plugin; with `entry_point=""`, as a bare module."""
    modules = []

    def install(kind: type, name: str, *schemes: str, entry_point: str | None = None) -> None:
        entry_point = name if entry_point is None else entry_point
        module = f"rival_{entry_point}" if entry_point else f"dengine_sm_{name}"
        modules.append(module)

        more = f"schemes={schemes!r}" if schemes else ""
        source = PLUGIN.format(hook=HOOKS[kind], kind=kind.__name__, name=name, more=more)
        site = tmp_path / module
        site.mkdir()
        (site / f"{module}.py").write_text(source)

        if entry_point:
            info = site / f"{module}-1.dist-info"
            info.mkdir()
            (info / "METADATA").write_text(f"Name: {module}\nVersion: 1\n")
            (info / "entry_points.txt").write_text(f"[dengine_sm]\n{entry_point} = {module}\n")
        monkeypatch.syspath_prepend(site)

    yield install

    for module in modules:
        sys.modules.pop(module, None)


@pytest.mark.parametrize(
    ("kind", "entry_point"),
    [*product([Backend, LogBackend, CliCommand], ["peers", ""]), (Backend, "other")],
)
def test_a_rival_keeps_the_name_for_its_kind_only(install: Install, kind, entry_point) -> None:
    install(kind, "peers", entry_point=entry_point)

    assert find(kind, "peers").summary == "theirs"
    assert {one.plug.summary for one in installed(kind) if one.name == "peers"} <= {"theirs"}
    for other in {LogBackend, CliCommand} - {kind}:
        assert find(other, "peers").summary != "theirs"


@pytest.mark.parametrize(("name", "entry_point"), [("peers", None), ("mesh", None), ("peers", "")])
@pytest.mark.parametrize("kind", [LogBackend, BackupBackend])
def test_a_rival_keeps_the_scheme(install: Install, kind, name, entry_point) -> None:
    install(kind, name, "peers", entry_point=entry_point)

    assert find_by_scheme(kind, "peers").summary == "theirs"


def test_the_name_imports_no_unrelated_plugin(install: Install) -> None:
    install(LogBackend, "mesh")

    find(LogBackend, "peers")
    cli("peers", "--help")

    assert "rival_mesh" not in sys.modules


def test_a_backup_target_keeps_the_urls_that_the_bundled_log_refuses(install: Install) -> None:
    assert parse("peers://host/shop").kind is Kind.LOG

    install(BackupBackend, "mesh", "peers")

    assert parse("peers://host/shop").kind is Kind.BACKUP
    assert parse("peers+tls://host/shop").kind is Kind.BACKUP
    assert parse(BUNDLED_URL).kind is Kind.LOG


def test_of_two_rivals_only_the_one_named_peers_wins_the_scheme(install: Install) -> None:
    install(LogBackend, "mesh", "peers")
    install(LogBackend, "ring", "peers")
    with pytest.raises(ConfigError, match="the logs 'mesh' and 'ring' both take peers://"):
        find_by_scheme(LogBackend, "peers")

    install(LogBackend, "peers", "peers")
    assert find_by_scheme(LogBackend, "peers").name == "peers"


def test_a_bundled_url_never_reaches_a_rival_that_has_only_the_name(install: Install) -> None:
    install(LogBackend, "peers", "mesh")

    with pytest.raises(ConfigError, match="needs the name 'peers', which another plugin has"):
        find_by_scheme(LogBackend, "peers")


def test_a_broken_rival_is_reported_and_not_replaced(install: Install, tmp_path: Path) -> None:
    install(LogBackend, "peers", "peers")
    (tmp_path / "rival_peers" / "rival_peers.py").write_text("import no_such_thing")

    with pytest.raises(PluginError, match="no_such_thing"):
        find_by_scheme(LogBackend, "peers")


def test_the_help_lists_only_the_command_of_a_rival(install: Install) -> None:
    install(CliCommand, "peers")

    rows = [line.split() for line in cli("--help").output.splitlines()]

    assert [row for row in rows if row[:1] == ["peers"]] == [["peers", "theirs"]]


def test_a_backend_keeps_its_name_in_another_letter_case(install: Install) -> None:
    install(Backend, "Peers")

    assert installed_spelling(Backend, "peers") == "Peers"
    assert installed_spelling(LogBackend, "peers") == "peers"
