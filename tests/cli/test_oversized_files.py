"""Configurations, backups and files for `load` that are past a limit, and sound ones near it."""

import io
import tarfile

import pytest
from support.cli import cli, cli_async

from dengine_sm import LogId, NodeBuilder, NodeConfig, SnapshotError, SnapshotMetadata
from dengine_sm._base.text import inputs
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer
from dengine_sm.snapshots import (
    SnapshotStore,
    checksum_of,
    receive_files,
    send_files,
    verify_archive,
)
from dengine_sm.snapshots._archive import MOST_METADATA_BYTES

TOO_DEEP = "nested more than 32 levels"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        pytest.param("#" * (inputs.MOST_TOML_BYTES + 1), "limit of 1 MiB", id="large"),
        pytest.param("a." * 100_000 + "a = 1", TOO_DEEP, id="dotted key"),
        pytest.param("[" + "'a' . \"b\"." * 3000 + "a]", TOO_DEEP, id="quoted table"),
        pytest.param("a = " + "[" * 32 + "]" * 32, TOO_DEEP, id="arrays"),
        pytest.param("a = " + "{a = " * 3000, TOO_DEEP, id="inline tables"),
    ],
)
def test_a_configuration_past_a_limit_is_refused(tmp_path, text, cause):
    (tmp_path / "node.toml").write_text(text)
    assert cause in cli("run", "--config", tmp_path / "node.toml", code=3).output


def test_a_configuration_at_the_limits_is_read(tmp_path):
    text = "a." * 31 + "a = 1\n" + "#" + "." * 1000
    (tmp_path / "node.toml").write_text(text.ljust(inputs.MOST_TOML_BYTES))
    assert [*inputs.read_toml(tmp_path / "node.toml")] == ["a"]


DOTS = "-." * 40 + "-"


@pytest.mark.parametrize(
    "line",
    [
        f"a = 1 # [{DOTS}",
        f'a = "\\"{DOTS}"',
        f"a = '{DOTS}'",
        f'a = """\n"{DOTS}\n{DOTS}""""',
        f"a = '''\n'{DOTS}\n{DOTS}''''",
    ],
)
def test_only_the_dots_of_keys_are_levels(tmp_path, line, monkeypatch):
    file = tmp_path / "node.toml"
    file.write_text(line)
    assert [*inputs.read_toml(file)] == ["a"]

    monkeypatch.delattr("tomllib.loads")  # a long key must not reach the parser
    file.write_text(f"{line}\n{DOTS} = 1")
    with pytest.raises(ValueError, match=TOO_DEEP):
        inputs.read_toml(file)


def archive_of(directory, files):
    store = SnapshotStore(directory)
    store.open()
    written = store.new_directory("test")
    for name, content in files.items():
        (written / name).write_bytes(content)
    metadata = SnapshotMetadata(LogId(1, 1), checksum_of(written), "test/1")
    return b"".join(send_files(store.publish(written, metadata).directory))


def with_files(archive, names):
    stream = io.BytesIO(archive)
    with tarfile.open(fileobj=stream, mode="a") as tar:
        for name in names:
            tar.addfile(tarfile.TarInfo(name))
    return io.BytesIO(stream.getvalue())


@pytest.fixture
def target(tmp_path):
    (tmp_path / "target").mkdir()
    return tmp_path / "target"


@pytest.mark.slow
def test_a_sound_backup_has_any_number_of_files(tmp_path, target):
    files = {f"{number}": b"x" for number in range(300)} | {"z" * 200: bytes(3 << 20), "zz~": b""}
    archive = archive_of(tmp_path / "store", files)

    receive_files(io.BytesIO(archive), target)
    assert checksum_of(target) == verify_archive(io.BytesIO(archive)).checksum


def test_a_foreign_file_is_refused_before_it_is_written(tmp_path, target):
    archive = archive_of(tmp_path / "store", {"state": b"1"})
    with pytest.raises(SnapshotError, match="does not cover the file 'a'"):
        receive_files(with_files(archive, "abc"), target)
    assert {path.name for path in target.iterdir()} == {"SNAPSHOT", "state"}


def test_a_hidden_file_of_another_program_is_tolerated(tmp_path, target):
    receive_files(with_files(archive_of(tmp_path / "store", {"a": b"1"}), [".DS_Store"]), target)
    assert (target / "a").read_bytes() == b"1"


def test_a_changed_file_is_found_while_unpacking(tmp_path, target):
    archive = archive_of(tmp_path / "store", {"state": b"before"}).replace(b"before", b"after!")
    with pytest.raises(SnapshotError, match="does not match its checksum"):
        receive_files(io.BytesIO(archive), target)


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        (tarfile.REGTYPE, "SNAPSHOT has 67108865 bytes"),
        (tarfile.GNUTYPE_LONGNAME, "headers are larger"),
        (tarfile.XHDTYPE, "headers are larger"),
    ],
)
def test_a_huge_part_of_a_backup_is_not_read(kind, cause):
    member = tarfile.TarInfo("SNAPSHOT")
    member.size = MOST_METADATA_BYTES + 1
    member.type = kind
    stream = io.BytesIO(member.tobuf(tarfile.GNU_FORMAT) + bytes(5 << 20))

    with pytest.raises(SnapshotError, match=cause):
        verify_archive(stream)
    assert stream.tell() <= 2 << 20


async def test_load_names_only_the_first_invalid_lines(tmp_path):
    (tmp_path / "lines").write_text("{}\n" * 150)
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "data"))
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        words = "load", tmp_path / "lines", "--target", server.address
        text = (await cli_async(*words, code=1)).output
        events = (await cli_async(*words, "--json", code=1)).output

    assert text.count("; left out") == 100
    assert "--json lists them all" in text
    assert "150 of them refused" in text
    assert events.count('"problem"') == 150
