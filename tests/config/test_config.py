"""The configuration: where values come from, and what is said about wrong ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

import attrs
import pytest

from dengine_sm import ConfigError, NodeConfig, load_config
from dengine_sm.config import (
    BackupSection,
    LogSection,
    NodeSection,
    ServerSection,
    SnapshotSection,
    StateMachineSection,
    config_to_toml,
    parse_options,
)
from dengine_sm.config._structuring import structure


def write(directory: Path, text: str) -> Path:
    path = directory / "node.toml"
    path.write_text(text)
    return path


def problems_of(path: Path | None = None, **sources: Any) -> list[str]:
    with pytest.raises(ConfigError) as refusal:
        load_config(path, **{"environ": {}, **sources})
    return list(refusal.value.problems)


def test_later_sources_win(tmp_path: Path) -> None:
    path = write(
        tmp_path,
        """
        node = {name = "file", data_dir = "file"}
        log = {options = {a = 1, b = 1, deep = {x = 1, y = 1}}}
        snapshot = {min_log_bytes = 5}
        server = {enabled = false, listen = "[::1]:0"}
        """,
    )
    environ = {
        "DENGINE_SM__NODE__DATA_DIR": "7",
        "DENGINE_SM__NODE__REQUIRE_DATA": "true",
        "DENGINE_SM__LOG__OPTIONS__B": "2",
        "DENGINE_SM__LOG__OPTIONS__DEEP__Y": "[1, 2]",
        "DENGINE_SM__STATE_MACHINE__OPTIONS__WORD": "127.0.0.1:1",
        "DENGINE_SM__STATE_MACHINE__STORAGE": "lmdb",
        "DENGINE_SM_TARGET": "of the client",
    }
    overrides = {"node.name": "override", "node.data_dir": None, "log.options": {"c": 3}}

    config = load_config(path, environ=environ, overrides=overrides)

    assert config == NodeConfig(
        node=NodeSection(name="override", data_dir=Path("7"), require_data=True),
        state_machine=StateMachineSection(options={"word": "127.0.0.1:1"}, storage="lmdb"),
        log=LogSection(options={"a": 1, "b": 2, "c": 3, "deep": {"x": 1, "y": [1, 2]}}),
        snapshot=SnapshotSection(min_log_bytes=5),
        server=ServerSection(enabled=False, listen="[::1]:0"),
    )


def test_all_problems_are_told_at_once(tmp_path: Path) -> None:
    path = write(
        tmp_path,
        """
        [nod]
        [node]
        nme = "x"
        require_data = 2
        [snapshot]
        min_log_bytes = 0
        """,
    )
    environ = {"DENGINE_SM__SERVER__LISTEN": "9081"}

    observed = problems_of(path, environ=environ, overrides={"log": 3})

    assert sorted(observed) == [
        "log: expected a table, observed 3",
        "node.require_data: expected true or false, observed '2'",
        "node: unknown name 'nme' (did you mean 'name'?); accepted: name, data_dir, require_data, "
        "run_tasks, accept_replay_until",
        "server.listen: listen: expected HOST:PORT such as 127.0.0.1:9081, observed '9081'",
        "snapshot.min_log_bytes: 'min_log_bytes' must be >= 1: 0",
        "unknown name 'nod' (did you mean 'node'?); accepted: node, state_machine, log, snapshot, "
        "server, history, backup",
    ]
    with pytest.raises(ConfigError, match=r"^the configuration \(.*node.toml, DENGINE_SM__SERVER"):
        load_config(path, environ=environ)


@pytest.mark.parametrize(
    ("environ", "problem"),
    [
        ({"NODE": "x"}, "node: expected a table, observed 'x'"),
        ({"NODE": "x", "NODE__NAME": "y"}, "node: expected a table for name, observed 'x'"),
        ({"NODE__NAME__X": "y"}, "node.name: expected str, observed {'x': 'y'}"),
        (
            {"NODE__NAME": ""},
            "DENGINE_SM__NODE__NAME is empty; give the variable a value, or unset it",
        ),
    ],
)
def test_a_variable_is_never_ignored(environ: dict[str, str], problem: str) -> None:
    assert problems_of(environ={f"DENGINE_SM__{k}": v for k, v in environ.items()}) == [problem]


@pytest.mark.parametrize("listen", ["", "host", ":1", "host:", "host:x", "host:65536", "::1:9081"])
def test_an_address_has_host_and_port(listen: str) -> None:
    with pytest.raises(ValueError, match=r"^listen: expected HOST:PORT"):
        ServerSection(listen=listen)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"listen": "127.1.2.3:1"}, None),
        ({"listen": "[::1]:1"}, None),
        ({"listen": "localhost:1"}, None),
        ({"listen": "0.0.0.0:1"}, "other machines can connect to 0.0.0.0:1: expected tls_cert"),
        ({"listen": "[::]:1"}, "other machines"),
        ({"listen": "db1:1", "root_token": "x" * 20}, "other machines"),
        ({"listen": "db1:1", "tls_cert": "x", "tls_key": "x"}, "other machines"),
        ({"listen": "db1:1", "tls_cert": "x", "tls_key": "x", "root_token": "x" * 20}, None),
        ({"listen": "db1:1", "tls_cert": "x", "tls_key": "x", "tls_client_ca": "x"}, None),
        ({"listen": "db1:1", "allow_insecure": True}, None),
        ({"listen": "db1:1", "enabled": False}, None),
        ({"root_token": "x" * 19}, "root_token: expected at least 20 characters"),
        ({"tls_key": "x"}, "expected both of tls_cert and tls_key"),
        ({"tls_client_ca": "x"}, "tls_client_ca: expected tls_cert"),
    ],
)
def test_other_machines_need_tls_and_login(settings: dict[str, Any], problem: str | None) -> None:
    if problem is None:
        load_config(environ={}, overrides={"server": settings})
        return

    [observed] = problems_of(overrides={"server": settings})

    assert observed.startswith(f"server: {problem}")


def test_all_settings_that_do_not_go_together_are_named() -> None:
    settings = {"listen": "db1:1", "root_token": "x", "tls_client_ca": "x"}

    assert len(problems_of(overrides={"server": settings})) == 3


@pytest.mark.parametrize("content", [b"[node]\nname = \n", b"[node]\n\xff"])
def test_a_file_that_is_no_toml_is_named(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(content)

    [problem] = problems_of(path)

    assert problem.startswith(f"{path}: cannot be read: ")
    assert problems_of(tmp_path / "absent")


def test_the_toml_form_reads_back_as_an_equal_config(tmp_path: Path) -> None:
    options = {
        "text": 'quotes " and \\ and \n and \x7f and ü',
        "strange key": [1, 2.5, True, "x", 1e300],
        "table": {"a b": {"c": []}},
    }
    config = NodeConfig(
        node=NodeSection(name="näme", data_dir=Path("/var/lib/x y")),
        state_machine=StateMachineSection(options=options),
    )

    assert load_config(write(tmp_path, config_to_toml(config)), environ={}) == config


def test_options_of_a_command_line_are_toml_or_text() -> None:
    options = ["a=1", 'b="1"', "c=x=y", "d=[true, 'x']", "e=", "f=1\ng = 2"]

    assert parse_options(options) == {
        "a": 1,
        "b": "1",
        "c": "x=y",
        "d": [True, "x"],
        "e": "",
        "f": "1\ng = 2",
    }
    with pytest.raises(ConfigError, match="option 'x': expected K=V"):
        parse_options(["x"])


@attrs.frozen
class Retention:
    keep: int = attrs.field(default=3, validator=attrs.validators.ge(1))


@attrs.frozen
class Options:
    """The options of a plugin."""

    url: str
    ratio: float = 0.5
    cap: int | None = None
    mode: Literal["a", "b"] = "a"
    tags: tuple[str, ...] = ()
    ca: Path | None = None
    retention: Retention = Retention()
    high: int = attrs.field(default=1)

    @high.validator
    def _above_ratio(self, _: object, value: int) -> None:
        if value < self.ratio:
            raise ValueError(f"high must be above ratio, {self.ratio}: {value}")


def test_a_table_becomes_the_options_of_a_plugin() -> None:
    table = {"url": "x", "ratio": 1, "mode": "b", "tags": ["y"], "ca": "/ca", "retention": {}}

    built = structure(Options, table, where="log.options")

    assert built == Options("x", ratio=1.0, mode="b", tags=("y",), ca=Path("/ca"))
    assert type(built.ratio) is float


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ({"url": 1}, ".url: expected str, observed 1"),
        ({"url": None}, ".url: expected str, observed None"),
        ({}, ".url: missing"),
        ({"url": "", "ratio": True}, ".ratio: expected float, observed True"),
        ({"url": "", "cap": "5"}, ".cap: expected int, observed '5'"),
        ({"url": "", "cap": 5.0}, ".cap: expected int, observed 5.0"),
        ({"url": "", "mode": "c"}, ".mode: expected 'a' or 'b', observed 'c'"),
        ({"url": "", "tags": "xy"}, ".tags: expected list, observed 'xy'"),
        ({"url": "", "tags": ["x", 1]}, ".tags[1]: expected str, observed 1"),
        ({"url": "", "retention": {"keep": 0}}, ".retention.keep: 'keep' must be >= 1: 0"),
        ({"url": "", "high": 0}, ": high must be above ratio, 0.5: 0"),
    ],
)
def test_a_value_of_another_type_is_refused(table: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        structure(Options, table, where="log.options")

    assert refusal.value.problems == (f"log.options{problem}",)


def test_false_turns_a_backup_off() -> None:
    assert BackupSection(False) == BackupSection("off")


def test_the_interval_of_a_backup_is_a_duration(tmp_path: Path) -> None:
    in_file = load_config(write(tmp_path, '[backup]\ninterval_s = "1m30s"'), environ={})
    in_variable = load_config(environ={"DENGINE_SM__BACKUP__INTERVAL_S": "500ms"})

    assert (in_file.backup.interval_s, in_variable.backup.interval_s) == (90, 0.5)
    assert BackupSection(interval_s="5s") == BackupSection(interval_s=5)


@pytest.mark.parametrize("value", ["0", "-1", "2h", "nan", "inf", "true", "soon"])
def test_a_wrong_interval_of_a_backup_is_refused(value: str) -> None:
    (problem,) = problems_of(environ={"DENGINE_SM__BACKUP__INTERVAL_S": value})

    assert problem.startswith("backup.interval_s: ")


def test_a_section_turns_text_into_a_path_and_a_path_into_text():
    server = ServerSection(tls_cert=Path("cert.pem"), tls_key=Path("key.pem"))

    assert NodeSection(data_dir="data").data_dir == Path("data")
    assert (server.tls_cert, server.tls_key) == ("cert.pem", "key.pem")
