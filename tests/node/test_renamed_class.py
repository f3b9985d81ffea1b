"""The data of a custom state machine under another name is refused with the value to write."""

import pytest
from support.cli import cli

from dengine_sm import DEngineError, SimpleStateMachine, connect
from dengine_sm._base.format_names import rename_advice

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


def test_a_directory(tmp_path):
    write(tmp_path)

    assert_refused_until_mended(tmp_path)


def test_a_restored_directory(tmp_path):
    write(tmp_path / "old")
    cli("backup", tmp_path / "copy.tar", "--target", tmp_path / "old", "--machine", name_of(Purse))
    cli("restore", tmp_path / "copy.tar", "--target", tmp_path / "new")

    assert_refused_until_mended(tmp_path / "new")


def name_of(cls):
    return f"{__name__}:{cls.__name__}"


@pytest.mark.parametrize("words", ["query total", "backup copy.tar"])
def test_a_command(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "data")

    done = cli(*words.split(), "--target", "./data", "--machine", name_of(Wallet), code=3)

    assert all(one in done.stderr for one in REMEDIES), done.stderr


@pytest.mark.parametrize(
    ("stored", "own"), [("kv/3", "wallet/1"), ("Purse/1", "kv/3"), ("machine Shop/2", "wallet/1")]
)
def test_another_kind_of_machine_gets_no_such_advice(stored, own):
    assert rename_advice(stored, own) == ""


def test_the_value_is_the_one_that_the_class_has_declared():
    assert "snapshot_format = 'kv/9'" in rename_advice("custom machine: kv/9", "wallet/1")
