"""What the commands that read a backup say of a place that has none."""

import json
import shutil
from contextlib import closing

import pytest
from support.cli import cli
from support.journal import Journal
from support.s3 import S3Server

from dengine_sm import DEngineError, connect
from dengine_sm.node._backup.targets import open_target


def errors_of(where, new, with_options=False):
    """Return the distinct errors of all readers."""
    restore = ["restore", where, "--target", new]
    commands = [["history", "--target", where], ["verify", "--target", where], restore]
    if with_options:
        commands += [[*restore, "--take-over"], ["verify", "--target", where, "--branch", 1]]
        commands += [[*restore, option, 1] for option in ("--since", "--until", "--branch")]
    results = [cli(*words, code=None) for words in commands]
    assert all(one.exit_code in (3, 5) for one in results)
    assert not new.exists()
    with pytest.raises(DEngineError) as caught, connect(Journal, where, readonly=True) as reader:
        reader.query(Journal.read)
    return {str(caught.value), *(one.output.strip().removeprefix("error: ") for one in results)}


@pytest.mark.parametrize("is_url", [False, True])
@pytest.mark.parametrize(
    ("files", "cause"),
    [
        ([], "it is empty"),
        (["lost+found/a", ".incoming/a"], "it is empty"),
        (["shop/branches/00000001", "shop/log/a", "a.txt"], "it holds 'a.txt', 'shop'"),
    ],
)
def test_a_directory_without_a_backup(tmp_path, files, cause, is_url):
    (disk := tmp_path / "disk").mkdir()
    for path in map(disk.joinpath, files):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    before = sorted(tmp_path.rglob("*"))

    [error] = errors_of(disk.as_uri() if is_url else disk, tmp_path / "new", with_options=True)

    assert error.startswith(f"{disk}: holds no data, and has no backup: {cause}; ")
    assert sorted(tmp_path.rglob("*")) == before


def test_a_missing_directory(tmp_path):
    missing = tmp_path / "disk/shop"

    [error] = errors_of(missing.as_uri(), tmp_path / "new")

    assert "does not exist" in error
    assert "does not exist" in cli("verify", "--target", missing, code=3).stderr


@pytest.mark.slow
def test_object_storage_without_a_backup(tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._backup.reader.BRIEF_S", 0)
    with S3Server() as s3:
        s3.use(monkeypatch)
        with closing(open_target(s3.url("above/shop"))) as target:
            target.create("branches/00000001", b"")
        for url, cause in [
            (s3.url("typo"), "has no backup: it is empty"),
            (s3.url("above"), "has no backup: it holds 'shop'"),
            (s3.url().replace(s3.bucket, "typo"), "NoSuchBucket"),
        ]:
            [error] = errors_of(url, tmp_path / "new")
            assert error.startswith(url) and cause in error


def test_verify_tells_an_empty_directory_from_the_remains_of_a_node(tmp_path):
    found = json.loads(cli("verify", "--target", tmp_path, "--json", code=3).stdout)
    assert "has no backup: it is empty" in found["problem"]

    with connect(Journal, tmp_path).serve() as journal:
        journal.query(Journal.read)
    shutil.rmtree(tmp_path / "log")

    assert "the commit log is missing" in cli("verify", "--target", tmp_path, code=4).stdout
