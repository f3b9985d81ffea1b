"""What release 0.11.0 stored opens whole."""

import json
from pathlib import Path

import pytest
from dengine_sm_etcd._peers.program import program_at, program_path
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.logs import skip_without_servers
from support.variants import usually

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("63291a5")
CASES = ["filled-killed", "filled-stopped", "filled-backup", "unfilled-stopped", "salvaged-backup"]
SHARED = ["filled-nats", "filled-postgres", "mirror-nats", "mirror-postgres"]
MEMBERS = ["stopped", "killed", "survivor", "founding", "damaged", "init"]


@pytest.fixture(scope="module")
def reader():
    with Reader("63291a5") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES, "filled-killed"))
def test_data_of_63291a5_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case)


@pytest.mark.parametrize("case", usually(SHARED, "mirror-nats"))
def test_a_log_of_63291a5_opens_whole(reader, case):
    log = case.split("-")[-1]
    skip_without_servers(log)
    unpack(ARCHIVE, case)
    if case == "mirror-nats":  # This copy is in SQLite, so all its rows are copied again.
        expected = json.loads(Path("expected.json").read_text())
        expected["about"] = ["'mirror/3' 'following'"]
        kept = [row for row in expected["weights"] if "until it is copied again" not in row]
        expected["weights"] = sorted([*kept, "'marked' '1'"])
        Path("expected.json").write_text(json.dumps(expected))

    with url_of(log) as url:
        reader.assert_whole(case, url)


@pytest.mark.newer_etcd
@pytest.mark.parametrize("kind", usually(MEMBERS, "stopped", "founding", "damaged"))
def test_the_peers_of_63291a5_open_whole(reader, kind):
    skip_without_servers("peers")
    if kind != "init" and program_at(program_path()).minor > 5:
        pytest.skip("needs etcd 3.4, which wrote the data, or 3.5")
    unpack(ARCHIVE, f"peers-{kind}")

    reader.assert_whole(f"peers-{kind}")
