"""The data of a custom state machine under another name is refused with the value to write."""

import shutil

import pytest
from support.cli import cli
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import DEngineError, SimpleStateMachine, connect
from dengine_sm._base.format_names import rename_advice
from dengine_sm.config import BackupSection

REMEDIES = "snapshot_format = 'Purse/1'", "readable_formats = ('Purse/1',)"


class Purse(SimpleStateMachine):
    total = 0

    def apply(self, command):
        self.total += int(command)

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Wallet(Purse):
    snapshot_format = "wallet/1"


class Kept(Purse):
    snapshot_format = "Purse/1"


class Listing(Wallet):
    readable_formats = ("Purse/1",)


def write(where, **options):
    with connect(Purse, where, **options).serve() as purse:
        purse.execute(b"10")


def assert_refused_until_mended(where, **options):
    with pytest.raises(DEngineError) as refusal:
        connect(Wallet, where, **options).serve()
    assert all(one in str(refusal.value) for one in REMEDIES), refusal.value

    for cls in (Kept, Listing):
        with connect(cls, where, **options).serve() as mended:
            assert mended.query(b"") == b"10"


@pytest.mark.slow
def test_a_directory(tmp_path):
    write(tmp_path)

    assert_refused_until_mended(tmp_path)


@pytest.mark.slow
def test_a_restored_directory(tmp_path):
    write(tmp_path / "old")
    cli("backup", tmp_path / "copy.tar", "--target", tmp_path / "old", "--machine", name_of(Purse))
    cli("restore", tmp_path / "copy.tar", "--target", tmp_path / "new")

    assert_refused_until_mended(tmp_path / "new")


def name_of(cls):
    return f"{__name__}:{cls.__name__}"


@pytest.mark.parametrize("words", ["query total", "verify", "backup copy.tar"])
def test_a_command(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "data")

    done = cli(*words.split(), "--target", "./data", "--machine", name_of(Wallet), code=3)

    assert all(one in done.stderr for one in REMEDIES), done.stderr


def test_a_continuous_backup(tmp_path):
    (tmp_path / "copy").mkdir()
    backup = BackupSection(tmp_path / "copy", auto_restore=True, interval_s=0.05)
    write(tmp_path / "data", backup=backup)
    shutil.rmtree(tmp_path / "data")

    assert_refused_until_mended(tmp_path / "data", backup=backup)


@pytest.mark.slow
def test_a_takeover_of_a_backup_needs_one_start_under_the_stored_format(tmp_path):
    def backup_error(cls, directory):
        with connect(cls, directory, backup=copy).serve() as purse:
            purse.execute(b"1")
            index = purse.status()["last_applied"]["index"]
            until(
                lambda: (one := purse.status()["backup"])["error"] or one["shipped_index"] == index
            )
            return purse.status()["backup"]["error"]

    (copy := tmp_path / "copy").mkdir()
    write(tmp_path / "old", backup=copy)
    cli("restore", copy, "--take-over", "--target", tmp_path / "first")
    assert REMEDIES[0] in backup_error(Listing, tmp_path / "first")

    cli("restore", copy, "--take-over", "--target", second := tmp_path / "second")

    assert not backup_error(Kept, second)
    assert not backup_error(Listing, second)


@pytest.mark.slow
def test_a_shared_log(postgres_dsn, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    write(url := f"{postgres_dsn}?schema=renamed")

    assert_refused_until_mended(url)


@pytest.mark.parametrize(
    ("stored", "own"), [("kv/3", "wallet/1"), ("Purse/1", "kv/3"), ("machine Shop/2", "wallet/1")]
)
def test_another_kind_of_machine_gets_no_such_advice(stored, own):
    assert rename_advice(stored, own) == ""


def test_the_value_is_the_one_that_the_class_has_declared():
    assert "snapshot_format = 'kv/9'" in rename_advice("custom machine: kv/9", "wallet/1")
