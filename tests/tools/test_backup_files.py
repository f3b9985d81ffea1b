"""Which file `backup` replaces, and how the commands read a compressed backup."""

import asyncio
import bz2
import gzip
import hashlib
import io
import json
import lzma
import tarfile
import zipfile
from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm._tools.history import compression
from dengine_sm._tools.history.archive import check_archive
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.errors import SnapshotError
from dengine_sm.kv import KeyValue, Put, encode_command
from dengine_sm.node import NodeBuilder
from dengine_sm.server._etcd._snapshot import snapshot

FILE = Path("nightly.tar")


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def store(data, *values):
    """Put values into the store in a directory, and return its backup."""

    async def fill():
        async with NodeBuilder(NodeConfig(NodeSection(data_dir=Path(data)))).build() as node:
            for value in values:
                await node.propose(encode_command(Put(b"k", value)))
            return b"".join([piece async for piece in node.backup()])

    return asyncio.run(fill())


def snapshot_of_etcd():
    data = snapshot([KeyValue(b"a", b"1", 2, 2, 1, 0)], [], 2, 7, 2)
    return data + hashlib.sha256(data).digest()


def value_in(target):
    return json.loads(cli("dump", "--target", target).stdout)["value"]


def test_a_nightly_job_replaces_its_backup():
    FILE.touch()  # as `mktemp` leaves it
    store("data", b"monday")

    cli("backup", FILE, "--target", "data")
    cli("backup", FILE, "--target", "data")
    store("data", b"tuesday")
    cli("backup", FILE, "--target", "data")

    assert value_in(FILE) == "tuesday"


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (bytes, "but the data ends at entry"),
        (gzip.compress, "but the data ends at entry"),
        (lambda backup: backup[:600], "expected a sound backup"),
        (lambda _: b"my notes", "expected a sound backup"),
    ],
)
def test_any_other_file_needs_overwrite(change, cause):
    FILE.write_bytes(before := change(store("lost", b"1", b"2", b"3")))
    store("data", b"new")

    refusal = cli("backup", FILE, "--target", "data", code=3).stderr

    assert cause in refusal
    assert "--overwrite" in refusal
    assert FILE.read_bytes() == before
    assert sorted(path.name for path in Path().iterdir()) == ["data", "lost", FILE.name]

    cli("backup", FILE, "--target", "data", "--overwrite")
    assert value_in(FILE) == "new"


@pytest.mark.parametrize(
    ("name", "mode"),
    [("a.tar.gz", "r:gz"), ("a.TGZ", "r:gz"), ("a.tar.xz", "r:xz"), ("a.gz.tar", "r:")],
)
def test_a_backup_is_compressed_as_its_name_says(name, mode):
    store("data", b"monday")
    cli("backup", name, "--target", "data")
    store("data", b"tuesday")

    result = cli("backup", name, "--target", "data")

    with tarfile.open(name, mode) as archive:
        assert archive.getnames()
    assert value_in(name) == "tuesday"
    assert "warning" not in result.stderr
    assert Path(name).stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in Path().iterdir()) == [name, "data"]


def test_a_compressed_backup_is_not_replaced_by_that_of_an_empty_store():
    store("data", b"1", b"2", b"3")
    store("empty")
    cli("backup", "a.tgz", "--target", "data")

    refusal = cli("backup", "a.tgz", "--target", "empty", code=3).stderr

    assert "but the data ends at entry" in refusal
    assert value_in("a.tgz") == "3"


@pytest.mark.parametrize(
    ("name", "reason"), [("a.zip", "not with zip"), ("a.tar.gz", "unpacks it to more than")]
)
def test_a_backup_stays_uncompressed_if_restore_would_refuse_it(name, reason, monkeypatch):
    monkeypatch.setattr(compression, "FREE_BYTES", 0)
    monkeypatch.setattr(compression, "MOST_RATIO", 1)
    store("data", b"monday")

    warning = cli("backup", name, "--target", "data").stderr

    assert f"{name}: is an uncompressed tar archive" in warning
    assert reason in warning
    assert value_in(name) == "monday"


def test_a_snapshot_of_etcd_needs_overwrite():
    FILE.write_bytes(snapshot_of_etcd())
    store("data", *[b"new"] * 5)

    assert "is a snapshot of etcd" in cli("backup", FILE, "--target", "data", code=3).stderr


def in_two_members(data):
    return gzip.compress(data[:100]) + gzip.compress(data[100:])


@pytest.mark.parametrize("compress", [gzip.compress, in_two_members, lzma.compress])
def test_a_compressed_backup_is_read_whatever_its_name(compress):
    FILE.write_bytes(compress(store("data", b"kept")))

    assert "sound" in cli("verify", "--target", FILE).stdout
    cli("restore", FILE, "--target", "from-file")
    cli("restore", "-", "--target", "from-pipe", input=FILE.read_bytes())

    assert [*map(value_in, [FILE, "from-file", "from-pipe"])] == ["kept"] * 3


def test_a_compressed_snapshot_of_etcd_is_restored():
    FILE.write_bytes(gzip.compress(snapshot_of_etcd()))

    cli("restore", FILE, "--target", "new")

    assert value_in("new") == "1"


@pytest.mark.parametrize("compress", [gzip.compress, lzma.compress])
@pytest.mark.parametrize("damage", [lambda data: data[:-5], lambda data: data[:40] + data[41:]])
def test_damaged_compression_is_reported(compress, damage):
    FILE.write_bytes(damage(compress(store("data", b"kept"))))

    assert "cannot decompress it" in cli("verify", "--target", FILE, code=4).stdout


def zipped(data):
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr("nightly.tar", data)
    return file.getvalue()


@pytest.mark.parametrize(
    ("compress", "name"),
    [
        (bz2.compress, "bzip2"),
        (zipped, "zip"),
        (lambda data: b"\x28\xb5\x2f\xfd" + data, "zstd"),
        (lambda data: lzma.compress(gzip.compress(data)), "gzip and xz"),
    ],
)
def test_another_compression_is_named(compress, name):
    FILE.write_bytes(compress(store("data", b"kept")))

    refusal = cli("restore", FILE, "--target", "new", code=4).stderr

    assert f"is compressed with {name}" in refusal
    assert "decompress it first" in refusal


def test_a_bomb_is_refused_long_before_its_end(monkeypatch):
    monkeypatch.setattr(compression, "FREE_BYTES", 4 << 20)
    member = tarfile.TarInfo("rows")
    member.size = 1 << 40
    megabyte = gzip.compress(bytes(1 << 20))
    bomb = io.BytesIO(gzip.compress(member.tobuf(tarfile.GNU_FORMAT)) + megabyte * 2000)

    with pytest.raises(SnapshotError, match="200 times its size"):
        check_archive(bomb)

    assert bomb.tell() < len(megabyte) * 200


def test_a_sound_backup_beyond_the_limit_is_restored_from_a_pipe(monkeypatch):
    monkeypatch.setattr(compression, "FREE_BYTES", 0)
    FILE.write_bytes(gzip.compress(store("data", b"0" * 2_000_000)))

    assert "decompress it first" in cli("restore", FILE, "--target", "new", code=4).stderr
    cli("restore", "-", "--target", "new", input=gzip.decompress(FILE.read_bytes()))

    assert len(value_in("new")) == 2_000_000
