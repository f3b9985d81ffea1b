"""The directory target, the loader of targets, and the kit that checks them."""

import errno
import os
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from node.backup.stepped import MemoryTarget, PlainTarget
from support.cli import cli_json

from dengine_sm import plugins
from dengine_sm.backup import (
    ObjectExistsError,
    SupportsBulkDelete,
    SupportsListFrom,
    TargetUnavailableError,
)
from dengine_sm.conformance import BackupTargetTests
from dengine_sm.errors import (
    BackendNotFoundError,
    ConfigError,
    ContractViolationError,
    StorageError,
)
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.targets import delete_many, list_from, open_target
from dengine_sm.plugins._loader import discovery, importing
from dengine_sm.plugins._locations.parsing import Kind, parse


def made(path):
    path.mkdir(0o700, exist_ok=True)
    return path


class TestDirectory(BackupTargetTests):
    repeats = "its_twin"  # S3 has this check, and most other tests restore from a directory

    @pytest.fixture
    def open_backup_target(self, tmp_path):
        return lambda name: open_target(made(tmp_path / name))


class Overwrites(DirectoryTarget):
    def create(self, name, data):
        self.delete(name)
        super().create(name, data)


class ChecksThenWrites(DirectoryTarget):
    all_have_checked = threading.Barrier(3)

    def create(self, name, data):
        if name in self.list(name):
            raise ObjectExistsError(name)
        self.all_have_checked.wait()
        with suppress(ObjectExistsError):
            super().create(name, data)


class Truncates(DirectoryTarget):
    def create(self, name, data):
        super().create(name, data[: 5 << 20])


class ListsFoldersOnly(DirectoryTarget):
    def list(self, prefix):
        return [name for name in super().list("") if Path(name).is_relative_to(prefix)]


class ListsUnsorted(DirectoryTarget):
    def list(self, prefix):
        return super().list(prefix)[::-1]


class ListsNeighbours(DirectoryTarget):
    def list(self, prefix):
        roots = self._root.parent.glob(f"{self._root.name}*")
        return [name for root in roots for name in DirectoryTarget(root).list(prefix)]


class DeletesByPrefix(DirectoryTarget):
    def delete(self, name):
        for one in self.list(name):
            super().delete(one)


class ListsFromTheName(DirectoryTarget):
    def list_from(self, prefix, after):
        return [name for name in self.list(prefix) if name >= after]


class DeletesTheFirstFew(DirectoryTarget):
    def delete_many(self, names):
        for name in names[:100]:
            self.delete(name)


class DiesInAChild(DirectoryTarget):
    owner = os.getpid()

    def read(self, name):
        assert os.getpid() == self.owner
        return super().read(name)


BROKEN = {
    Overwrites: "test_create_overwrites_nothing",
    ChecksThenWrites: "test_one_of_several_writers_wins",
    Truncates: "test_objects_outlive_their_writer",
    ListsFoldersOnly: "test_list_returns_the_sorted_names_with_a_prefix",
    ListsUnsorted: "test_list_returns_the_sorted_names_with_a_prefix",
    ListsNeighbours: "test_a_backup_does_not_reach_its_neighbour",
    DeletesByPrefix: "test_delete_removes_one_object",
    ListsFromTheName: "test_list_returns_the_sorted_names_with_a_prefix",
    DeletesTheFirstFew: "test_delete_removes_one_object",
    DiesInAChild: "test_a_forked_child_can_use_it",
}


@pytest.mark.parametrize(("broken", "check"), BROKEN.items())
def test_the_kit_fails_a_broken_target(broken, check, tmp_path):
    with pytest.raises(pytest.fail.Exception):
        getattr(BackupTargetTests(), check)(lambda name: broken(made(tmp_path / name)))


def test_every_check_has_a_broken_target():
    assert {name for name in vars(BackupTargetTests) if name.startswith("test_")} == {
        *BROKEN.values()
    }


@pytest.fixture
def target(tmp_path):
    target = open_target(made(tmp_path / "shop"))
    target.create("log/1", b"one")
    return target


class InFolder:
    """Changes the names of another target, and forwards what it does not know."""

    def __init__(self):
        self._inner = MemoryTarget()

    def __getattr__(self, name):
        return getattr(self._inner, name)

    def create(self, name, data):
        self._inner.create(f"shop/{name}", data)

    def list(self, prefix):
        return [name.removeprefix("shop/") for name in self._inner.list(f"shop/{prefix}")]

    def delete(self, name):
        self._inner.delete(f"shop/{name}")


class HasNamesakes(PlainTarget):
    def list_from(self, page): ...

    def delete_many(self, bucket, keys): ...


class OnlyInherits(PlainTarget, SupportsListFrom, SupportsBulkDelete):
    pass


@pytest.mark.parametrize("kind", [InFolder, HasNamesakes, OnlyInherits])
def test_an_optional_method_is_used_only_if_the_target_implements_it(kind):
    target = kind()
    for name in "abc":
        target.create(name, b"x")

    delete_many(target, ["c"])

    assert list_from(target, "", "a") == ["b"]


def every_call(target):
    return [
        lambda: target.create("log/2", b"two"),
        lambda: target.read("log/1"),
        lambda: target.list(""),
        lambda: target.delete("log/1"),
    ]


def test_files_and_folders_are_private(target, tmp_path):
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}


def test_reading_creates_nothing(tmp_path):
    assert open_target(tmp_path).list("") == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("leaves_mount_point", [False, True])
def test_a_vanished_directory_is_an_outage_until_it_returns(target, tmp_path, leaves_mount_point):
    root = tmp_path / "shop"
    root.rename(tmp_path / "away")
    if leaves_mount_point:
        root.mkdir()

    for call in every_call(target):
        with pytest.raises(TargetUnavailableError, match="deleted or unmounted"):
            call()

    assert list(root.glob("*")) == []
    (tmp_path / "away").rename(root)
    assert target.read("log/1") == b"one"


@pytest.mark.parametrize("name", ["unmounted/shop", "missing", "file", "dangling"])
def test_a_place_that_cannot_be_a_backup_is_never_an_empty_one(tmp_path, name):
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to(tmp_path / "unmounted")

    for call in every_call(open_target(tmp_path / name)):
        with pytest.raises(TargetUnavailableError, match=r"mount its disk|not a directory"):
            call()


def test_an_object_is_listed_only_after_its_content_is_synced(target, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd), target.list("new"))))

    target.create("new/1", b"one")

    names = {(tmp_path / "shop" / name).stat().st_ino: name for name in ("new/1", "new", ".")}
    observed = [(names[found.st_ino], listed) for found, listed in synced]
    assert observed == [("new/1", []), (".", []), ("new", ["new/1"])]


@pytest.mark.parametrize(
    ("call", "number", "error"),
    [
        ("pwrite", errno.ENOSPC, TargetUnavailableError),
        ("link", errno.EPERM, StorageError),
        ("link", errno.EIO, TargetUnavailableError),
    ],
)
def test_a_failed_write_leaves_nothing(target, tmp_path, monkeypatch, call, number, error):
    def fail(*arguments):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, call, fail)

    with pytest.raises(StorageError, match=os.strerror(number)) as caught:
        target.create("log/2", b"two")

    assert caught.type is error
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["1"]


def test_delete_removes_the_files_of_dead_writers_only(target, tmp_path, monkeypatch):
    (tmp_path / "shop/.incoming/left").write_bytes(b"purged data")
    link = os.link
    monkeypatch.setattr(os, "link", lambda *paths: (target.delete("log/1"), link(*paths)))

    target.create("new", b"x")

    assert sorted(path.name for path in (tmp_path / "shop").rglob("*")) == [".incoming", "new"]


@pytest.mark.parametrize("name", ["../shop2/a", "/a", "a//b", ".incoming/a", ""])
def test_a_name_stays_inside_the_directory(target, name):
    with pytest.raises(ValueError, match="not a valid name"):
        target.create(name, b"x")


@pytest.mark.parametrize(
    "text", ["~/a b", "$HOME/a b/", '"a b"\n', "file://{}/a%20b", "FILE://{}/a b"]
)
def test_a_directory_has_several_spellings(text, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)

    assert open_target(text.format(tmp_path)).name == str(tmp_path / "a b")


@pytest.mark.parametrize("where", ["", " ", "file://host/a", "file:///a?b", Path("s3://bucket/a")])
def test_a_malformed_place_is_refused(where):
    with pytest.raises(ConfigError, match="the backup target is wrong: expected"):
        open_target(where)


@pytest.fixture
def vault(tmp_path, monkeypatch):
    """Installs a plugin whose name is not its scheme, and whose target is incomplete."""
    (tmp_path / "vault_plugin.py").write_text(
        "from dengine_sm import BackupBackend, hookimpl\n"
        "class Vault:\n"
        "    def __init__(self, url):\n"
        "        if '@' in url: raise ValueError(f'cannot parse {url}')\n"
        "    def create(self, name): ...\n"
        "    async def read(self, name): ...\n"
        "    def list(self, prefix): ...\n"
        "    def close(self): ...\n"
        "@hookimpl\n"
        "def dengine_sm_backup_targets():\n"
        "    return [BackupBackend('vault', Vault, 'a safe place', schemes=('safe',))]\n"
    )
    (info := tmp_path / "vault-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Name: vault\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nvault = vault_plugin\n")
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.usefixtures("vault")
def test_only_the_schemes_of_targets_are_backup_urls():
    for url in "s3://b", " S3://b", "file:///b", "safe://b", "safe+tls://b":
        assert parse(url).kind is Kind.BACKUP
    for text in "b", "etcd://b", "http://b", "other://b":
        assert parse(text).kind is not Kind.BACKUP


@pytest.mark.usefixtures("vault")
def test_the_loader_reports_all_that_breaks_the_contract():
    with pytest.raises(ContractViolationError, match="backup target 'vault'") as caught:
        open_target("safe://b")

    assert caught.value.findings == (
        "name: expected a string",
        "create: expected (name, data), observed (name)",
        "read: expected def",
        "delete: missing",
    )


@pytest.mark.usefixtures("vault")
def test_a_plugin_that_quotes_its_url_reveals_no_secret():
    with pytest.raises(ConfigError, match="cannot parse") as caught:
        open_target("safe://me:hunter2@b?access_key=sesame")

    assert "hunter2" not in str(caught.value)
    assert "sesame" not in str(caught.value)
    assert caught.value.__context__ is None


@pytest.mark.usefixtures("vault")
def test_backends_lists_the_targets():
    rows = cli_json("backends")

    targets = {row["name"]: row["summary"] for row in rows if row["setting"] == "backup"}
    assert targets["vault"] == "a safe place (safe://)"


def test_a_missing_plugin_is_named_with_its_install_command(monkeypatch):
    others = discovery.installed_entry_points(plugins.GROUP).select(name="file")
    monkeypatch.setattr(discovery, "installed_entry_points", lambda group: others)
    monkeypatch.setattr(importing, "find_spec", lambda module: None)

    with pytest.raises(BackendNotFoundError, match=r"pip install .*plugins/dengine-sm-s3"):
        open_target("s3://bucket/shop")
