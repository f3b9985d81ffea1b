"""The data of the first preview's classes is read as `docs/upgrade.md` says."""

import asyncio
import json
import re
import zipfile
from pathlib import Path

import pytest
from releases.processes import RELEASE_0_14, unpacked
from support.cli import cli
from upgrade.ledger import Ledger, encode

from dengine_sm import NodeBuilder, NodeConfig, Outcome
from dengine_sm.config import NodeSection
from dengine_sm.errors import CorruptionError, StorageError, StorageFormatError
from dengine_sm.plugin_support import read_application

ROOT = Path(__file__).parents[2]
[READ_APPLICATION] = re.findall(r"(?s)```py\n(.*?)```", (ROOT / "docs/upgrade.md").read_text())
READ_KEYS = (ROOT / "examples/upgrade/read_keys.py").read_text()
CONVERT_FILE = (ROOT / "examples/upgrade/convert_file.py").read_text()

WRITE_NOTES = """
import asyncio
from pathlib import Path
from dengine_sm import Entry, Outcome
from dengine_sm.application import ApplicationStateMachine

class Notes:
    def __init__(self): self.notes = []
    def dump(self): return list(self.notes)
    def load(self, records): self.notes = list(records)
    def apply(self, entry):
        self.notes.append(b"%s@%d" % (entry.data, entry.timestamp_ms))
        return Outcome.APPLIED, None

machine = ApplicationStateMachine(Notes, Path("old"), format="notes/1")
machine.start()
for index, (time_ms, command) in enumerate([(9, b""), (7, b"e"), (10, b"f")], 7):
    Path("size").write_text(str(Path("old/application.journal").stat().st_size))
    asyncio.run(machine.apply_chunk([Entry(index, 1, time_ms, command)]))
machine.stop()
"""
WRITE_KEYS = """
import asyncio, pkgutil, sys
from pathlib import Path
from dengine_sm import Entry
from dengine_sm.kv import Delete, Put, encode_command

commands = [Put(b"key/%04d" % number, b"%d" % number) for number in range(3000)]
commands.append(Delete(b"key/0000"))
entries = [Entry(index, 1, 0, 0, encode_command(each)) for index, each in enumerate(commands, 1)]

machine = pkgutil.resolve_name(sys.argv[1])(Path("old"))
machine.start()
asyncio.run(machine.apply_chunk(entries))
machine.stop()
"""
WRITE_LEDGER = """
import asyncio, sys
from pathlib import Path
sys.path.append(sys.argv[1])
from upgrade.ledger import FORMAT, Books, encode
from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.application import ApplicationStateMachine
from dengine_sm.config import NodeSection

async def main():
    machine = ApplicationStateMachine(Books, Path("own"), format=FORMAT)
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=Path("data"))))
    async with builder.state_machine(machine).build() as node:
        await node.propose(encode({"op": "open", "account": "bank", "overdraft": True}))
        await node.take_snapshot()
        await node.propose(encode({"op": "open", "account": "ada"}))

asyncio.run(main())
"""
NOTES_OF_THE_PREVIEW = [b"a@1", b"b@2", b"c@3", b"d@6"]


class Notes:
    def __init__(self):
        self.notes = []

    def apply(self, entry):
        self.notes.append(b"%s@%d" % (entry.data, entry.time_ms))
        return Outcome.APPLIED, None

    def load(self, records):
        self.notes = list(records)


def notes():
    names = {"Notes": Notes}
    exec(READ_APPLICATION, names)
    return names["application"].notes


async def create_node():
    async with NodeBuilder(NodeConfig(NodeSection(data_dir=Path("new")))).build():
        pass


def loaded_keys():
    """Load the file that `read_keys.py` has written into a new node; return its keys."""
    asyncio.run(create_node())
    cli("load", "keys.jsonl", "--target", "new")
    lines = map(json.loads, cli("dump", "--target", "new").stdout.splitlines())
    return {line["key"]: line["value"] for line in lines}


def files():
    return {path: path.read_bytes() for path in Path("old").rglob("*") if path.is_file()}


@pytest.fixture
def run_on_0_14(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(program, *arguments):
        ended = unpacked(tmp_path, RELEASE_0_14).run("-c", program, *arguments)
        assert ended.returncode == 0, ended.stderr

    return run


@pytest.fixture
def of_the_preview(tmp_path, monkeypatch):
    """A checkpoint of `a` and `b`, then a log of `c`, a move to index 5, and `d`."""
    monkeypatch.chdir(tmp_path)
    with zipfile.ZipFile(Path(__file__).with_name("d706cf8-notes.zip")) as archive:
        archive.extractall("old")


@pytest.mark.usefixtures("of_the_preview")
def test_a_directory_of_the_preview_is_read_and_stays_as_it_is():
    before = files()

    assert notes() == NOTES_OF_THE_PREVIEW
    assert files() == before


@pytest.mark.usefixtures("of_the_preview")
@pytest.mark.parametrize(("name", "note"), [("records.cbor", b"a@1"), ("*.seg", b"Ad")])
def test_a_damaged_directory_of_the_preview_is_refused(name, note):
    path = max(Path("old").rglob(name))
    path.write_bytes(path.read_bytes().replace(note, note.upper()))

    with pytest.raises(CorruptionError):
        notes()


@pytest.mark.usefixtures("of_the_preview")
def test_another_format_and_a_missing_directory_are_refused():
    with pytest.raises(StorageFormatError, match="has format 'notes/1', expected 'other/1'"):
        read_application(Notes(), "old", format="other/1")
    with pytest.raises(StorageError, match=r"application\.manifest: the file is missing"):
        read_application(Notes(), "typo", format="notes/1")


@pytest.mark.slow
@pytest.mark.usefixtures("of_the_preview")
def test_a_journal_is_read_up_to_a_cut_and_refused_if_it_is_damaged(run_on_0_14):
    run_on_0_14(WRITE_NOTES)
    journal = Path("old/application.journal")
    whole = journal.read_bytes()
    expected = [*NOTES_OF_THE_PREVIEW, b"e@9", b"f@10"]

    assert notes() == expected
    with pytest.raises(StorageFormatError, match="has format 'notes/1', expected 'other/1'"):
        read_application(Notes(), "old", format="other/1")

    journal.write_bytes(whole + bytes(100))
    assert notes() == expected

    for size in range(int(Path("size").read_text()), len(whole)):
        journal.write_bytes(whole[:size])
        assert notes() == expected[:-1]

    for offset, byte in enumerate(whole):
        journal.write_bytes(whole[:offset] + bytes([byte ^ 1]) + whole[offset + 1 :])
        with pytest.raises((CorruptionError, StorageFormatError)):
            notes()


@pytest.mark.slow
async def test_the_ported_ledger_opens_a_node_of_0_14(run_on_0_14):
    run_on_0_14(WRITE_LEDGER, ROOT / "examples")
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=Path("data"))))

    async with builder.state_machine(Ledger).build() as node:
        balances = await node.query_bytes(encode({"op": "balances"}))

    assert balances == encode({"ada": 0, "bank": 0})


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["file", "SQLite", "LMDB", "RocksDB"], ids=str.lower)
def test_the_keys_of_a_machine_without_a_node_are_read(run_on_0_14, engine):
    if engine == "file":
        run_on_0_14(WRITE_KEYS, "dengine_sm._compat.factories:create_file")
        exec(CONVERT_FILE, {})
        engine = "SQLite"
    else:
        run_on_0_14(WRITE_KEYS, f"dengine_sm_{engine.lower()}:create_{engine.lower()}")

    exec(READ_KEYS.replace("SQLite", engine).replace("sqlite", engine.lower()), {})

    assert loaded_keys() == {f"key/{number:04}": str(number) for number in range(1, 3000)}
