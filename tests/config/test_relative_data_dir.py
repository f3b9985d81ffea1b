"""A relative `data_dir` in a file creates data only if the file is in the working directory."""

from contextlib import chdir
from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm import ConfigError, Machine, NodeBuilder, command, connect, load_config, sandbox

FILE = "etc/node.toml"
REFUSAL = "write an absolute path"


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold


@pytest.fixture(autouse=True)
def _beside_the_folder_of_the_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("etc").mkdir()
    write("data")


def write(data_dir):
    Path(FILE).write_text(f"node.data_dir = '{data_dir}'\nserver.enabled = false\n")


def sell(where):
    with connect(Shop, where).serve() as shop:
        return shop.execute(Shop.sell)


@pytest.mark.parametrize("run_tasks", [None, "false"])
def test_no_data_is_created_from_another_directory(run_tasks, monkeypatch):
    if run_tasks:
        monkeypatch.setenv("DENGINE_SM__NODE__RUN_TASKS", run_tasks)

    for where in (FILE, load_config(FILE)):
        with pytest.raises(ConfigError, match=REFUSAL):
            sell(where)
    with pytest.raises(ConfigError, match=REFUSAL):
        NodeBuilder(load_config(FILE)).build()

    assert not Path("data").exists()


def test_an_absolute_path_is_the_way_out():
    write(Path("data").absolute())

    assert sell(FILE) == 1


def test_existing_data_opens_from_another_directory():
    assert sell("data/") == 1
    assert sell(FILE) == 2


def test_a_linked_file_in_the_working_directory_creates_data():
    Path("work").mkdir()
    Path("work/node.toml").symlink_to(Path(FILE).absolute())

    with chdir("work"):
        assert sell(Path("node.toml").absolute()) == 1


def test_a_variable_or_an_override_replaces_the_path_of_the_file():
    NodeBuilder(load_config(FILE, environ={"DENGINE_SM__NODE__DATA_DIR": "data"})).build()
    NodeBuilder(load_config(FILE, overrides={"node.data_dir": "data"})).build()


def test_a_sandbox_needs_no_data():
    shop = connect(Shop, FILE)

    with sandbox(shop), shop.serve():
        assert shop.execute(Shop.sell) == 1


@pytest.mark.slow
def test_no_command_creates_data_from_another_directory():
    sell("old/")
    cli("backup", "old.tar", "--target", "old/")

    for line in ("run --config", "config check", "restore old.tar --target"):
        result = cli(*line.split(), FILE, code=None)
        assert result.exit_code and REFUSAL in result.output

    assert not Path("data").exists()
    assert 'data_dir = "data"' in cli("config", "show", FILE).stdout
