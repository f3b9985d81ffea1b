"""`auto_restore` and `keep-backup` continue a backup that release 0.4.0 wrote."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from releases.data.read_1602308 import unpack
from releases.readers import DATA, Reader, archive_of, skip_unless_readable
from support.cli import cli, cli_json

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("117e0d6")
READ = """
import asyncio, functools, json, sys
import read_117e0d6 as stored

stored.BackupSection = functools.partial(stored.BackupSection, auto_restore=True)

async def show(case):
    ms = json.loads(stored.NOTES.read_text())["ms"]
    with stored.set_up(case, None):
        async with stored.node_of(case, clock := ms and stored.ManualClock(ms)) as node:
            print(json.dumps(await stored.read(case, node, clock, goes_on=False)))

asyncio.run(show(sys.argv[1]))
"""


@pytest.mark.parametrize("case", ["sessions-memory-backup", "machine-file-backup"])
def test_an_empty_directory_is_restored_from_a_backup_of_117e0d6(case, tmp_path, monkeypatch):
    skip_unless_readable("117e0d6", case)

    monkeypatch.chdir(tmp_path)
    unpack(ARCHIVE, case)
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(DATA), str(DATA.parents[1])])}

    done = subprocess.run(
        [sys.executable, "-c", READ, case], env=environ, capture_output=True, text=True
    )

    assert done.returncode == 0, done.stderr
    observed, expected = json.loads(done.stdout), json.loads(Path("expected.json").read_text())
    assert {part: expected[part] for part in observed} == observed
    assert cli_json("verify", "--target", "backup")[0]["branch"] == 4


def test_a_moved_directory_of_117e0d6_keeps_its_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(ARCHIVE, case := "machine-file-backup-killed")

    cli("keep-backup", "--target", "data", "--backup", "backup")

    with Reader("117e0d6") as reader:
        reader.assert_whole(case, goes_on=False)
    assert cli_json("verify", "--target", "backup")[0]["branch"] == 3
