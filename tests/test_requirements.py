"""The lock files agree with each other, and `make` installs them from where pip would."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

pytestmark = pytest.mark.kernel

ROOT = Path(__file__).parents[1]
LOCKS = ROOT / "requirements"


def locked(name):
    """Return the name, the version and the hashes of each package in a lock file."""
    text = (LOCKS / name).read_text().replace("\\\n", "")
    return {
        (package, version, frozenset(re.findall(r"--hash=(\S+)", rest)))
        for package, version, rest in re.findall(r"(?m)^(\S+)==(\S+)(.*)", text)
    }


@pytest.mark.parametrize("name", ["build.txt", "demo.txt"])
def test_a_smaller_lock_has_the_versions_and_hashes_of_development(name):
    assert set() < locked(name) < locked("dev.txt"), "run `make lock`"


@pytest.mark.parametrize("name", sorted(one.name for one in LOCKS.glob("*.txt")))
def test_a_lock_has_hashes_and_names_no_registry(name):
    assert all(hashes for _, _, hashes in locked(name))
    assert "://" not in (LOCKS / name).read_text()


def test_the_lock_of_the_demonstration_has_the_dependencies_of_its_projects():
    projects = [
        tomllib.loads((ROOT / folder / "pyproject.toml").read_text())["project"]
        for folder in (".", "plugins/dengine-sm-rocksdb", "plugins/dengine-sm-sqlite")
    ]
    needed = [one for project in projects for one in project["dependencies"]]
    needed += projects[0]["optional-dependencies"]["conformance"]

    names = {canonicalize_name(Requirement(one).name) for one in needed}

    assert names - {name for name, _, _ in locked("demo.txt")} == {"dengine-sm"}, "run `make lock`"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "exit_code_of_uv", "expected"),
    [
        ({"PIP_TIMEOUT": "60"}, 0, ["uv"]),
        ({"PIP_TIMEOUT": "60"}, 1, ["uv", "pip"]),
        ({"PIP_INDEX_URL": "file:///mirror"}, 0, ["pip"]),
        ({"PIP_NO_INDEX": "1"}, 0, ["pip"]),
    ],
)
def test_pip_installs_if_it_has_an_index_or_uv_fails(setting, exit_code_of_uv, expected, tmp_path):
    """The installers only print their names, because the real ones would need an index."""
    programs = {
        "uv": f"echo uv; exit {exit_code_of_uv}",
        "python": 'if [ "$3" = config ]; then "$PYTHON" "$@"; else echo pip; fi',
    }
    (tmp_path / "bin").mkdir()
    for name, line in programs.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "bin" / name).chmod(0o755)

    output = subprocess.check_output(
        ["sh", LOCKS / "install.sh", tmp_path, "attrs"],
        env={"PATH": os.defpath, "PIP_CONFIG_FILE": os.devnull, "PYTHON": sys.executable} | setting,
        text=True,
    )

    assert expected == output.split()
