"""The pytest plugin leaves other projects alone, and has only options with its prefix."""

import json
import os
import subprocess
import sys

import pytest
from conformance.command_lines import run

pytestmark = pytest.mark.slow

OWN_OPTIONS = """
def pytest_addoption(parser):
    for name in %r:
        parser.addoption(name, default="own")
"""
OWN_ATTRIBUTE = """
def pytest_configure(config):
    config.option.commit_log = "own"
"""
OTHER_PROJECT = """
import sys, pytest

def test_own(request, record_property):
    option = request.config.getoption
    assert option("--state-machine") == "given"
    assert option("--backup-target") == option("conformance_profile") == "own"
    assert option("--dengine-sm-state-machine") is None
    assert request.config.option.commit_log == "own"
    assert "dengine_sm._base.system.platform" not in sys.modules  # it refuses Windows
    with pytest.raises(pytest.FixtureLookupError):
        request.getfixturevalue("conformance_server")
    record_property("not_tested", "a name that the kit uses too")
"""
AUTHOR = """
from dengine_sm.conformance import _harness

def test_options(request, conformance_server):
    option = request.config.getoption
    assert option("--dengine-sm-profile") == "deep"
    assert option("--dengine-sm-state-machine-option") == ["a=b c"]
    assert option("--own") == "given"
"""
SETS_OPTIONS = """
def pytest_configure(config):
    config.option.dengine_sm_state_machine = "memory"
    config.option.dengine_sm_profile = "standard"
    config.option.dengine_sm_json = "result.json"
"""


def run_pytest(directory, files, *words, **variables):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:asyncio", "--tb=short", *words],
        cwd=directory,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout + done.stderr


def test_another_project_keeps_its_names(tmp_path):
    files = {
        "conftest.py": OWN_OPTIONS % ["--state-machine", "--conformance-seed"] + OWN_ATTRIBUTE,
        "src/late/conftest.py": OWN_OPTIONS % ["--backup-target", "--conformance-profile"],
        "src/late/test_own.py": OTHER_PROJECT,
    }

    run_pytest(tmp_path, files, "--state-machine", "given")


@pytest.mark.parametrize("is_autoloaded", [True, False])
def test_the_options_work_beside_those_of_a_project(tmp_path, is_autoloaded):
    files = {
        "pytest.ini": "[pytest]\ntestpaths = src/mine\n",
        "conftest.py": ""
        if is_autoloaded
        else "pytest_plugins = ['dengine_sm.conformance.pytest_plugin']",
        "src/mine/conftest.py": OWN_OPTIONS % ["--own"],
        "src/mine/test_mine.py": AUTHOR,
    }
    words = ["--dengine-sm-profile=deep", "--dengine-sm-state-machine-option=a=b c", "--own=given"]
    words += [] if is_autoloaded else ["src/mine"]

    run_pytest(tmp_path, files, *words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="" if is_autoloaded else "1")


def test_a_project_sets_the_options_in_its_conftest(tmp_path):
    files = {"conftest.py": SETS_OPTIONS, "test_mine.py": "def test_nothing(): pass"}

    run_pytest(tmp_path, files)

    assert json.loads((tmp_path / "result.json").read_text())["profile"] == "standard"


def test_a_flag_without_the_prefix_is_unknown(tmp_path):
    finished = run("python -m pytest --conformance-profile=deep", tmp_path)

    assert finished.returncode == pytest.ExitCode.USAGE_ERROR
    assert "unrecognized arguments: --conformance-profile" in finished.stderr
