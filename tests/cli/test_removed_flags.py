"""A flag or command that an earlier release had gets the ordinary error, and is never ignored."""

import pytest
from support.cli import cli

REMOVED = {
    "backup out.tar": "--data-dir --config",
    "check file": "--certificate",
    "cluster seed in.tar --target node.toml": "--from --archive --to --config",
    "conformance file": "--clause --certificate --diff --seed",
    "dump": "--from --page",
    "export out.sqlite": "--from",
    "history": "--from",
    "load -": "--resume-file",
    "new shop": "--kind",
    "plan --machine shop:Shop": "--from --data-dir --config --backend",
    "record out --machine shop:Shop --target data": "--data-dir",
    "recover": "--data-dir --config",
    "restore in.tar --target data": "--data-dir --config",
}


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize(
    ("line", "flag"), [(line, flag) for line, flags in REMOVED.items() for flag in flags.split()]
)
def test_a_removed_flag_is_unknown(line, flag):
    error = cli(*line.split(), flag, "1", code=2).stderr

    assert "No such option" in error
    assert flag in error


@pytest.mark.parametrize("line", ["verify data", "plan --machine shop:Shop data", "move data new"])
def test_the_target_is_no_argument(line):
    assert "unexpected extra argument" in cli(*line.split(), code=2).stderr


@pytest.mark.parametrize("line", ["copy", "cluster check"])
def test_a_removed_command_is_unknown(line):
    assert "No such command" in cli(*line.split(), code=2).stderr


def test_run_takes_only_one_name_of_its_target():
    error = cli("run", "--target", "one", "--data-dir", "two", code=2).stderr

    assert "expected only one of --data-dir and --target" in error
