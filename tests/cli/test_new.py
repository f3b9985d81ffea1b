from __future__ import annotations

import importlib
import json
import os
import re
import runpy
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from conformance.plugins.stores import PLUGIN
from support.cli import cli
from support.shell import Shell
from support.variants import with_repeats

from dengine_sm.plugins._loader.trial_run import check_machine


def test_a_new_engine_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    cli("new", "my-engine", "--engine")

    monkeypatch.syspath_prepend(tmp_path / "dengine-sm-my-engine")
    (backend,) = importlib.import_module("dengine_sm_my_engine").dengine_sm_backends()
    assert backend.name == "my-engine"
    check_machine(
        backend.name,
        lambda directory: backend.create(directory, backend.options()),
        backend.survives,
    )


@pytest.mark.slow
def test_a_new_application_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    cli("new", "my-shop")

    subprocess.run([sys.executable, "-m", "pytest", "-k", "snapshot", "my-shop"], check=True)


@pytest.mark.slow
# `conformance/log_store/test_stores.py` installs the same log, and runs the whole kit on it.
@pytest.mark.parametrize("flag", with_repeats(["--custom", "--log", "--backup"], ["--log"]))
def test_a_new_plugin_is_found_by_name_and_passes_its_kit(tmp_path, flag):
    result = cli("new", "mine", flag, "--directory", str(tmp_path))
    project = tomllib.loads((tmp_path / "pyproject.toml").read_text())["project"]
    (info := tmp_path / "dengine_sm_mine-0.dist-info").mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0\n")
    module = project["entry-points"]["dengine_sm"]["mine"]
    (info / "entry_points.txt").write_text(f"[dengine_sm]\nmine = {module}\n")
    _, *advised = shlex.split(result.output.splitlines()[1])

    subprocess.run(
        [sys.executable, "-m", "dengine_sm.cli", *advised, "--profile=quick", "--json=out.json"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        check=True,
    )

    assert json.loads((tmp_path / "out.json").read_text())["verdict"] == "passed"


@pytest.mark.slow
def test_the_tests_of_a_new_custom_machine_pass_by_the_printed_command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    steps = cli("new", "test-notes", "--custom").output.splitlines()
    shell = Shell(tmp_path, Path(sys.executable).parent)

    output = shell.run(f"{steps[2]} -v")

    assert "::test_a_note_is_found_until_it_is_deleted PASSED" in output
    assert re.search(r"::TestContract::test_det_1\w+ PASSED", output)
    assert "PytestCollectionWarning" not in output


@pytest.mark.parametrize("file", ["test_dengine_sm_mine.py", ".hidden"])
def test_a_directory_with_a_file_is_left_alone(tmp_path, file):
    (tmp_path / file).write_text("mine")

    cli("new", "mine", "--custom", "--directory", tmp_path, code=4)

    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {file: "mine"}


def test_a_new_log_is_the_store_that_the_kit_is_tested_on(tmp_path):
    cli("new", "sqlite-log", "--log", "--directory", str(tmp_path))

    assert (tmp_path / "dengine_sm_sqlite_log.py").read_text().endswith(PLUGIN)


@pytest.mark.parametrize("flags", ["--log --custom", "--log --engine", "--custom --engine"])
def test_two_kinds_are_refused(tmp_path, flags):
    result = cli("new", "x", *flags.split(), "--directory", tmp_path, code=None)

    assert "expected only one of" in result.output
    assert (result.exit_code, [*tmp_path.iterdir()]) == (2, [])


@pytest.mark.parametrize("name", ["file", "My_Engine", "there"])
def test_a_name_that_is_taken_or_odd_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dengine-sm-there").mkdir()

    result = cli("new", name, "--engine", code=None)

    assert result.exit_code != 0
    assert name in result.output
    assert list(tmp_path.rglob("*.py")) == []


@pytest.mark.parametrize(
    ("words", "module", "name"),
    [
        ("my-wallet --custom", "dengine_sm_my_wallet", "MyWallet"),
        ("none --custom", "dengine_sm_none", "MyNone"),
        ("test-contract --custom", "dengine_sm_test_contract", "MyTestContract"),
        ("zodb --engine", "dengine_sm_zodb", "ZodbEngine"),
        ("engine --engine", "dengine_sm_engine", "MyEngine"),
        ("redis-store --log", "dengine_sm_redis_store", "RedisStore"),
        ("sqlar --backup", "dengine_sm_sqlar", "SqlarTarget"),
        ("class", "class_machine", "Class"),
        ("queue", "queue_machine", "Queue"),
    ],
)
def test_the_class_is_named_after_the_project(tmp_path, words, module, name):
    cli("new", *words.split(), "--directory", tmp_path)

    assert runpy.run_path(str(tmp_path / f"{module}.py"))[name].__name__ == name


@pytest.mark.parametrize("flags", [[], ["--custom"]])
def test_the_class_hides_no_imported_name(tmp_path, flags):
    def source(name):
        cli("new", name, *flags, "--directory", tmp_path / name)
        return "".join(path.read_text() for path in (tmp_path / name).glob("*.py"))

    imports = " ".join(re.findall(r"from (?!\w*mine)\S+ import (.*)", source("mine")))
    assert "Rejected" in imports
    for name in {*re.findall(r"\b[A-Z][a-z]\w*", imports)} - {"Machine"}:  # an installed backend
        assert f"class My{name}(" in source(re.sub(r"\B(?=[A-Z])", "-", name).lower())
