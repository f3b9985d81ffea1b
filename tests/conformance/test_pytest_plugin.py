"""The pytest plugin leaves other projects alone, and keeps the released spellings."""

import json
import os
import subprocess
import sys

import pytest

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
    assert "dengine_sm._base.platform" not in sys.modules  # it refuses Windows
    with pytest.raises(pytest.FixtureLookupError):
        request.getfixturevalue("conformance_server")
    record_property("not_tested", "a name that the kit uses too")
"""
AUTHOR = """
from dengine_sm.conformance import _harness

def test_options(request, conformance_server):
    option = request.config.getoption
    assert option("--dengine-sm-profile") == option("--conformance-profile") == "deep"
    assert option("--dengine-sm-state-machine-option") == ["a=b c"]
    assert option("--own") == "given"
"""
SETS_ATTRIBUTES = """
def pytest_configure(config):
    assert config.getoption("conformance_seed") == config.option.conformance_seed == "7"
    config.option.state_machine = "memory"
    config.option.conformance_profile = "standard"
    config.option.conformance_json = "result.json"
"""
READS_ATTRIBUTES = """
import pickle
from unittest import mock

def test_options(pytestconfig):
    names = "conformance_profile", "--conformance-profile", "--dengine-sm-profile"
    with mock.patch.object(pytestconfig.option, "conformance_profile", "deep"):
        assert {*map(pytestconfig.getoption, names)} == {"deep"}
    assert {*map(pytestconfig.getoption, names)} == {"standard"}
    assert pytestconfig.option.commit_log_option == []
    assert pickle.loads(pickle.dumps(pytestconfig.option)).dengine_sm_state_machine == "memory"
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
def test_a_released_spelling_works_where_the_name_is_free(tmp_path, is_autoloaded):
    files = {
        "pytest.ini": "[pytest]\ntestpaths = src/mine\n",
        "conftest.py": ""
        if is_autoloaded
        else "pytest_plugins = ['dengine_sm.conformance.pytest_plugin']",
        "src/mine/conftest.py": OWN_OPTIONS % ["--own"],
        "src/mine/test_mine.py": AUTHOR,
    }
    words = ["--conformance-profile", "deep", "--state-machine-option=a=b c", "--own=given"]
    words += [] if is_autoloaded else ["src/mine"]

    run_pytest(tmp_path, files, *words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="" if is_autoloaded else "1")


def test_a_project_reads_and_sets_the_released_attributes(tmp_path):
    files = {"conftest.py": SETS_ATTRIBUTES, "test_mine.py": READS_ATTRIBUTES}

    run_pytest(tmp_path, files, "--conformance-seed=7")

    assert json.loads((tmp_path / "result.json").read_text())["profile"] == "standard"
