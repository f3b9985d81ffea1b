"""A custom machine does not run on a continuous backup without an option that it has noted."""

from pathlib import Path

import pytest
from support.cli import cli
from support.directory_contents import files_in
from support.points import configure, points, total_after

from dengine_sm import ConfigError

__all__ = ["points"]
pytestmark = pytest.mark.slow

REFUSAL = "the option rate of 'points'"
BACKED_UP = 'backup.target = "backup"', "backup.auto_restore = true"


@pytest.fixture(autouse=True)
def backup(points):
    Path("backup").mkdir()
    total_after(configure("old", *BACKED_UP, rate=10), 2)


def test_a_new_instance_is_refused_before_it_takes_the_backup_over():
    before = files_in(Path("backup"))

    with pytest.raises(ConfigError, match=REFUSAL):
        total_after(configure("new", *BACKED_UP))

    assert files_in(Path("backup")) == before
    assert total_after(configure("new", *BACKED_UP, forget=["rate"]), 1) == 21
    assert total_after(configure("third", *BACKED_UP)) == 21


def test_a_restored_directory_has_the_note():
    cli("restore", "backup", "--target", "restored/")

    with pytest.raises(ConfigError, match=REFUSAL):
        total_after(configure("restored"))


@pytest.mark.parametrize("flags", [[], ["--replay"]])
def test_verify_does_not_run_the_machine_without_the_option(flags):
    refused = cli("verify", "--target", "backup", "--backend", "points", *flags, code=3)

    assert REFUSAL in refused.stderr
