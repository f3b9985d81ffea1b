"""A custom machine does not run on a directory or a backup without an option that it has noted."""

import shutil
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
from support.cli import cli
from support.directory_contents import files_in
from support.points import (
    configure,
    edit_plugin,
    empty_as_a_shell_does,
    keep_state_on_disk,
    points,
    total_after,
)

from dengine_sm import ConfigError, NodeBuilder, StorageError, connect, load_config
from dengine_sm.node._backup.earlier_options import read_periods
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._state.noted_options import options_in

__all__ = ["points"]
pytestmark = pytest.mark.usefixtures("points")

REFUSAL = r"written with the option rate of 'points'.*forget_options = \[\"rate\"\]"
REFUSED_REPLAY = "commands to replay that ran with the option rate of 'points'"
CONFIGURED = "--target", "node.toml"


def assert_refused(place="data"):
    with pytest.raises(ConfigError, match=REFUSAL):
        total_after(configure(place))


def back_up():
    total_after(configure(rate=10), 2)
    cli("backup", "monday.tar", *CONFIGURED)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_refused_start_changes_nothing(is_killed):
    total_after(configure(rate=10), 2, is_killed=is_killed)
    before = files_in(Path("data"))

    assert_refused()

    assert files_in(Path("data")) == before
    assert total_after(configure(rate=10)) == 20


def test_the_class_without_its_plugin_is_refused():
    total_after(configure(rate=10), 2)
    from toy_points import Points

    with pytest.raises(ConfigError, match=REFUSAL), connect(Points, "data/").serve() as service:
        service.query(b"")


def test_config_check_foresees_the_refusal():
    total_after(configure(rate=10), 2)
    configure()

    assert "the option rate of" in cli("config", "check", "node.toml", code=3).stderr


def test_a_node_does_not_serve_unless_the_note_is_written():
    total_after(configure(), 2)
    Path("data/.options.tmp").mkdir()

    with pytest.raises(StorageError, match=r"\.options"):
        total_after(configure(rate=10), 1)

    assert total_after(configure()) == 2


def test_a_tool_notes_the_option_of_its_command():
    total_after(configure(), 2)
    configure(rate=10)

    cli("call", "order", *CONFIGURED)

    assert_refused()


def test_a_tool_that_sends_no_command_notes_nothing():
    total_after(configure(), 2)
    configure(note="unused")

    cli("snapshot", *CONFIGURED)
    cli("backup", "monday.tar", *CONFIGURED)
    cli("restore", "monday.tar", "--target", "restored/")

    assert total_after(configure()) == total_after(configure("restored")) == 2


# The ways out


def test_the_default_value_counts_as_given_and_drops_the_note():
    total_after(configure(rate=10), 2)

    assert total_after(configure(rate=1), 1) == 21
    assert total_after(configure(), 1) == 22


def test_an_option_is_forgotten_only_when_no_command_is_left_to_replay():
    total_after(configure(rate=10, note="kept"), 2, is_killed=True)

    with pytest.raises(ConfigError, match=REFUSED_REPLAY):
        total_after(configure(forget=["rate"], note="kept"))

    assert total_after(configure(rate=10, note="kept")) == 20
    assert total_after(configure(forget=["rate"], note="kept"), 1, is_killed=True) == 21
    assert total_after(configure(forget=["rate"], note="kept"), is_killed=True) == 21
    assert total_after(configure(note="kept")) == 21
    with pytest.raises(ConfigError, match="the option note of"):
        total_after(configure())


def test_a_state_on_disk_gets_a_snapshot_before_its_option_is_forgotten():
    keep_state_on_disk()
    total_after(configure(rate=10), 2)
    assert not any(Path("data/snapshots").iterdir())

    total_after(configure(forget=["rate"]))

    configure()
    assert cli("query", "total", *CONFIGURED).stdout == "20"  # it replays on a copy


def test_a_plugin_that_no_longer_declares_the_option_drops_it():
    total_after(configure(rate=10), 2)
    edit_plugin("rate: int = 1", "")

    assert total_after(configure()) == 20

    edit_plugin("note: str", "rate: int = 1\n    note: str")
    assert total_after(configure()) == 20


def test_an_option_cannot_be_both_set_and_forgotten():
    with pytest.raises(ConfigError, match="'rate' is also set"):
        configure(forget=["rate"], rate=10)


@pytest.mark.parametrize("forget", [(), ("rate", "note")])
def test_the_output_of_config_show_loads(forget):
    configure(forget=forget)

    Path("shown.toml").write_text(cli("config", "show", "node.toml").stdout)

    assert load_config("shown.toml").state_machine.forget_options == forget


@pytest.mark.parametrize("is_restored", [False, True])
def test_the_note_of_deleted_data_is_ignored(is_restored):
    total_after(configure("plain"), 2)
    cli("backup", "plain.tar", *CONFIGURED)
    total_after(configure(rate=10), 2)

    empty_as_a_shell_does("data")
    if is_restored:
        cli("restore", "plain.tar", "--target", "data/")

    assert total_after(configure(), 1, is_killed=True) == total_after(configure())


def test_the_note_of_deleted_data_is_gone_before_a_start_writes_anything():
    total_after(configure(rate=10), 2)
    empty_as_a_shell_does("data")

    with closing(DataDirectory(Path("data"))) as directory:
        directory.open(require_data=False)

    assert not Path("data/.options").exists()


# Backups and copies


@pytest.mark.parametrize("source", ["monday.tar", "data/"])
def test_a_restored_directory_has_the_note(source):
    back_up()

    cli("restore", source, "--target", "restored/")

    assert_refused("restored")
    assert total_after(configure("restored", rate=10), 1) == 30


KEPT = "history.max_age_s = 1000", 'backup.target = "backup"'


def change_options_twice():
    """Run two orders with `rate`, one without an option, and one with `note`."""
    Path("backup").mkdir()
    total_after(configure("data", *KEPT, rate=10), 2)
    total_after(configure("data", *KEPT, forget=["rate"]), 1)
    total_after(configure("data", *KEPT, note="added"), 1)


@pytest.mark.parametrize("source", ["backup", "data/"])
def test_a_restore_of_the_past_has_the_options_of_that_time(source):
    change_options_twice()

    for until in 1, 3, 4:
        cli("restore", source, "--until", until, "--target", f"at-{until}/")

    assert_refused("at-1")
    assert total_after(configure("at-1", rate=10)) == 10
    assert total_after(configure("at-3")) == 21
    assert options_in(Path("at-4")).names == {"note"}


def test_a_restored_directory_knows_the_options_of_its_past():
    change_options_twice()

    cli("restore", "backup", "--target", "restored/")
    cli("restore", "restored/", "--until", 1, "--target", "past/")

    assert_refused("past")


def test_auto_restore_passes_the_options_of_the_past_on():
    change_options_twice()

    total_after(configure("new", *KEPT, "backup.auto_restore = true", note="added"))

    assert read_periods(Path("new")) == read_periods(Path("data")) != []


def test_a_replay_across_a_change_needs_the_options_of_both_sides():
    change_options_twice()
    for snapshot in Path("data/snapshots").iterdir():
        shutil.rmtree(snapshot)

    cli("restore", "data/", "--target", "restored/")

    assert options_in(Path("restored")).names == {"rate", "note"}


def test_the_earlier_options_of_deleted_data_are_ignored():
    change_options_twice()
    empty_as_a_shell_does("data")
    shutil.rmtree("backup")
    Path("data/.backup").unlink(missing_ok=True)
    total_after(configure(), 2, is_killed=True)

    cli("restore", "data/", "--until", 1, "--target", "restored/")

    assert total_after(configure("restored")) == 1


def test_a_recovered_directory_keeps_the_note():
    total_after(configure(rate=10), 2, is_killed=True)

    cli("recover", "--from", "log", *CONFIGURED)

    assert_refused()


@pytest.mark.parametrize("words", [["query", "total"], ["verify"]])
def test_a_tool_does_not_run_a_backup_file_without_the_option(words):
    back_up()
    variables = {"DENGINE_SM__STATE_MACHINE__BACKEND": "points"}
    words = [*words, "--target", "monday.tar"]
    if "verify" in words:
        words += ["--backend", "points"]

    assert "the option rate of" in cli(*words, env=variables, code=3).stderr
    cli(*words, env=variables | {"DENGINE_SM__STATE_MACHINE__OPTIONS__RATE": "10"})


async def test_the_names_are_no_member_of_a_running_nodes_archive():
    async with NodeBuilder(configure(rate=10)).build() as node:
        await node.propose(b"order")
        content = b"".join([piece async for piece in node.backup()])
        [snapshot] = Path("data/snapshots").iterdir()
    Path("monday.tar").write_bytes(content)

    with tarfile.open("monday.tar") as archive:
        assert archive.getnames() == sorted(path.name for path in snapshot.iterdir())
        assert b"rate".hex() in archive.pax_headers["comment"]


def test_damaged_names_are_damage_of_the_backup():
    back_up()
    file = Path("monday.tar")
    file.write_bytes(file.read_bytes().replace(b"rate".hex().encode(), b"late".hex().encode()))

    assert "names of its options" in cli("verify", "--target", file, code=4).stdout
