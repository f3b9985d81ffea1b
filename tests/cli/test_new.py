from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from dengine_sm.cli import main
from dengine_sm.node._preflight import check_machine


def test_a_new_engine_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    result = CliRunner().invoke(main, ["new", "my-engine", "--engine"])

    assert result.exit_code == 0, result.output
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

    result = CliRunner().invoke(main, ["new", "my-shop"])

    assert result.exit_code == 0, result.output
    subprocess.run([sys.executable, "-m", "pytest", "-k", "snapshot", "my-shop"], check=True)


@pytest.mark.parametrize("name", ["file", "My_Engine", "there"])
def test_a_name_that_is_taken_or_odd_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dengine-sm-there").mkdir()

    result = CliRunner().invoke(main, ["new", name, "--engine"])

    assert result.exit_code != 0
    assert name in result.output
    assert list(tmp_path.rglob("*.py")) == []
