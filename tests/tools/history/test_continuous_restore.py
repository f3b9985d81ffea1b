"""Reading a continuous backup in a directory: restore, verify, readonly and the history."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from node.backup.clock import virtual_clocks
from support.cli import cli
from support.counter import InMemory
from support.directory_contents import files_in
from support.journal import Journal
from support.polling import until, until_async
from tools.history.status import status

from dengine_sm import ConfigError, DEngineError, LogId, NodeBuilder, NodeConfig, connect
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.entries import EntryBlock
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.reader import InContinuousBackup
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.slow
ALL = HistorySection(max_age_s=86400)


def append(journal, data, text):
    """Write a line, wait until it is shipped, and return its position."""
    journal.execute(Journal.append, text)
    position = status(data)["last_applied"]["index"]
    until(lambda: (status(data)["backup"]["shipped_index"] or 0) >= position)
    return position


def lines_in(where, **options):
    with connect(Journal, where, readonly=True, **options) as journal:
        return "".join(journal.query(Journal.read))


def restore(backup, data, *options, code=0):
    return cli("restore", backup, "--target", data, *options, code=code)


def objects(backup, kind):
    return sorted(str(path.relative_to(backup)) for path in files_in(backup / kind))


@pytest.fixture(scope="module", autouse=True)
def clocks():
    with virtual_clocks():
        yield


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """Return a backup of "abcd" with snapshots after "b" and "c", and where each letter is."""
    root = tmp_path_factory.mktemp("written")
    data, backup, positions, times = root / "data", root / "backup", {}, {}
    backup.mkdir()
    with connect(Journal, data, backup=backup, history=ALL).serve() as journal:
        for letter in "abcd":
            positions[letter], times[letter] = append(journal, data, letter), datetime.now(UTC)
            if letter in "bc":
                cli("backup", root / "snapshot.tar", "--target", data)
                until(lambda: list(backup.glob(f"snapshots/*/{positions[letter]:020}")))  # noqa: B023
    return backup, positions, times


@pytest.fixture
def backup(written, tmp_path):
    return shutil.copytree(written[0], tmp_path / "backup")


@pytest.fixture
def at(written):
    return written[1]


def test_a_restore_has_the_state_and_its_history(backup, at, tmp_path):
    before = files_in(backup)
    restore(backup, data := tmp_path / "data")

    assert lines_in(data) == "abcd"
    assert [lines_in(data, at=at[letter]) for letter in "abc"] == ["a", "ab", "abc"]
    assert len(os.listdir(data / "snapshots")) == len(objects(backup, "snapshots"))
    assert cli("history", "--target", data).stdout == cli("history", "--target", backup).stdout
    with connect(Journal, data).serve() as trial:
        assert trial.execute(Journal.append, "e") == 5
    assert files_in(backup) == before


def test_every_reader_takes_a_path_or_a_url(backup, written, at, tmp_path):
    for number, where in enumerate([backup, backup.as_uri()]):
        assert lines_in(where) == "abcd"
        assert lines_in(where, at=at["c"]) == lines_in(where, at=written[2]["c"]) == "abc"
        assert '"d"' in cli("dump", "--target", where).stdout
        assert '"d"' not in cli("dump", "--target", where, "--at", at["c"]).stdout
        assert "rows: 5" in cli("export", tmp_path / f"{number}.sqlite", "--target", where).stdout
        plan = cli("plan", "--machine", "support.journal:Journal", "--target", where)
        assert "would work" in plan.stdout
        found = json.loads(cli("verify", "--target", where, "--json").stdout)
        assert (found["last_applied"], found["problem"]) == (at["d"], None)
        assert written[2]["c"] < datetime.fromisoformat(found["time"]) < written[2]["d"]


def test_a_backup_is_not_taken_for_a_data_directory(backup, tmp_path):
    before = files_in(backup)
    for where in (backup, str(backup), backup.as_uri()):
        with pytest.raises(ConfigError, match="is a backup"):
            connect(Journal, where)

    assert "is a continuous backup" in cli("snapshot", "--target", backup.as_uri(), code=3).stderr
    assert (
        "does not exist" in cli("verify", "--target", (tmp_path / "typo").as_uri(), code=3).stderr
    )
    assert "has no backup" in cli("verify", "--target", tmp_path.as_uri(), code=3).stderr
    assert "has no branch 7" in restore(backup, tmp_path / "a", "--branch", 7, code=3).stderr
    assert "has no backup" in restore(tmp_path, tmp_path / "a", "--since", 1, code=3).stderr
    assert files_in(backup) == before


def damage(path):
    path.write_bytes((data := path.read_bytes())[:-1] + bytes([data[-1] ^ 1]))


@pytest.mark.parametrize("harm", [os.unlink, damage])
def test_each_missing_or_damaged_object_is_named(backup, at, harm, tmp_path):
    ranges = objects(backup, "log")
    names = [name for kind in ("branches", "snapshots", "parts") for name in objects(backup, kind)]
    # A missing oldest range looks like expiry.
    for number, name in enumerate(names + (ranges if harm is damage else ranges[1:])):
        copy, data = shutil.copytree(backup, tmp_path / f"copy{number}"), tmp_path / f"{number}"
        harm(copy / name)
        is_harmless = harm is os.unlink and name.startswith(("snapshots", "branches"))

        output = cli("verify", "--target", copy, code=0 if is_harmless else 4).output
        assert name in output or (is_harmless and name.startswith("branches"))
        if name.startswith("log") and int(name[-20:]) > at["c"]:
            assert name in restore(copy, data, code=4).stderr
            assert not data.exists() or set(os.listdir(data)) <= {"LOCK"}
        else:
            restore(copy, data)  # a snapshot and the ranges after it are enough
            assert lines_in(data) == "abcd"


def test_the_positions_before_and_after_a_lost_range_can_be_restored(backup, at, tmp_path, caplog):
    (backup / f"log/00000001/{at['a'] + 1:020}").unlink()

    restore(backup, tmp_path / "all")
    error = restore(backup, tmp_path / "asked", "--since", at["a"], code=4).stderr
    restore(backup, tmp_path / "before", "--until", at["a"])
    restore(backup, tmp_path / "after", "--since", at["c"])

    assert f"the history before log index {at['b']} is left out" in caplog.text
    assert (lines_in(tmp_path / "all"), lines_in(tmp_path / "all", at=at["b"])) == ("abcd", "ab")
    assert f"sound up to log index {at['a']}" in error and f"--since {at['c']}" in error
    assert (lines_in(tmp_path / "before"), lines_in(tmp_path / "after")) == ("a", "abcd")


def test_many_small_ranges_are_read_ahead_in_order_and_none_is_skipped(tmp_path):
    target = DirectoryTarget(backup := tmp_path / "backup")
    backup.mkdir()
    layout.write_branch(target, layout.Branch(1, "id", "owner", "kv/1", 1, LogId.ZERO))
    for index in range(1, 200, 2):
        block = EntryBlock(index, 1, [(1, 1)] * 2, [b"%d" % index, b"%d" % (index + 1)])
        layout.write_range(target, 1, [block])

    def read():
        blocks = InContinuousBackup(target, tmp_path).blocks(LogId.ZERO)
        return [int(entry.data) for block in blocks for entry in block]

    assert read() == [*range(1, 201)]
    (backup / (name := layout.range_name(1, 101))).unlink()
    with pytest.raises(DEngineError, match=f"{name} is missing.* log index 100"):
        read()


@pytest.mark.parametrize("reader", ["restore", "verify", "readonly"])
def test_objects_that_expire_while_they_are_read_are_no_damage(
    backup, at, reader, tmp_path, monkeypatch
):
    read = DirectoryTarget.read

    def expire_and_read(target, name):
        if not name.startswith("branches"):
            for path in [*backup.glob("snapshots/*/*"), *backup.glob("log/*/*")]:
                if int(path.name) < at["c"]:
                    path.unlink()
        return read(target, name)

    monkeypatch.setattr(DirectoryTarget, "read", expire_and_read)
    if reader == "restore":
        restore(backup, tmp_path / "data")
    elif reader == "verify":
        assert f"from log index {at['c']}" in cli("verify", "--target", backup).stdout
    assert lines_in(tmp_path / "data" if reader == "restore" else backup) == "abcd"


def test_going_back_opens_a_branch_and_keeps_the_old_one(backup, at, tmp_path):
    before = files_in(backup)
    restore(backup, data := tmp_path / "data", "--until", at["b"], "--take-over")
    with (
        connect(Journal, data, backup=backup, history=ALL).serve() as journal,
        connect(Journal, backup, readonly=True) as reader,
    ):
        append(journal, data, "x")
        assert "x" not in reader.query(Journal.read)
        reader.close()
        assert "x" in reader.query(Journal.read)

    assert "also has branch 1" in restore(backup, tmp_path / "new").stderr
    restore(backup, tmp_path / "old", "--branch", 1, "--take-over")
    assert (lines_in(tmp_path / "new"), lines_in(tmp_path / "old")) == ("abx", "abcd")
    assert lines_in(tmp_path / "new", at=at["a"]) == "a"
    assert before.items() <= files_in(backup).items()
    cli("verify", "--target", backup)

    with connect(Journal, tmp_path / "old", backup=backup, history=ALL).serve() as journal:
        append(journal, tmp_path / "old", "y")
    assert lines_in(backup) == "abcdy"


@pytest.mark.parametrize("option", [None, "--until", "--branch"])
def test_a_rehearsal_never_takes_the_backup_over(backup, at, option, tmp_path):
    options = {None: [], "--until": [option, at["b"]], "--branch": [option, 1]}[option]
    data, before = tmp_path / "data", files_in(backup)
    assert "--take-over" in restore(backup, data, *options).stdout

    with (
        pytest.raises(ConfigError, match="--take-over"),
        connect(Journal, data, backup=backup).serve(),
    ):
        pass

    (own := tmp_path / "own").mkdir()
    with connect(Journal, data, backup=own).serve() as journal:
        journal.execute(Journal.append, "x")
    assert lines_in(own) == ("abx" if option == "--until" else "abcdx")
    assert files_in(backup) == before


def test_the_command_in_the_error_of_a_lost_disk_continues_the_backup(backup, tmp_path):
    data = tmp_path / "new disk"
    with pytest.raises(DEngineError) as caught, connect(Journal, data, backup=backup).serve():
        pass

    cli(*shlex.split(re.search("run: dengine-sm (.*)", str(caught.value))[1]))

    with connect(Journal, data, backup=backup).serve() as journal:
        journal.execute(Journal.append, "e")
    assert lines_in(backup) == "abcde"


def test_a_second_writer_overwrites_nothing(backup, tmp_path):
    with connect(Journal, other := tmp_path / "other").serve() as journal:
        journal.execute(Journal.append, "z")
    before = files_in(backup)

    for data, cause in [(tmp_path / "empty", "restore"), (other, "another data directory")]:
        with (
            pytest.raises(DEngineError, match=cause),
            connect(Journal, data, backup=backup).serve(),
        ):
            pass

    assert files_in(backup) == before


_KILLED = """
import os, signal, sys
from dengine_sm.cli import main
from dengine_sm._tools import restore as module
write = module.create_log
def some(blocks):
    yield next(blocks)
    os.kill(os.getpid(), signal.SIGKILL)
module.create_log = lambda *arguments: write(*arguments[:3], some(arguments[3]))
main(sys.argv[1:])
"""


@pytest.mark.parametrize(("letter", "has_volume"), [("a", False), ("a", True), ("d", False)])
def test_a_killed_restore_leaves_nothing_that_starts(backup, at, letter, has_volume, tmp_path):
    data = tmp_path / "data"
    (data / "log" if has_volume else data).mkdir(parents=True)
    words = ["restore", backup, "--target", data, "--until", str(at[letter])]
    done = subprocess.run([sys.executable, "-c", _KILLED, *words], check=False)

    assert done.returncode == -signal.SIGKILL
    with pytest.raises(DEngineError), connect(Journal, data).serve():
        pass


def node_in(data, backup, machine=None):
    config = NodeConfig(NodeSection(data_dir=data), backup=BackupSection(target=str(backup)))
    builder = NodeBuilder(config)
    return (builder.state_machine(machine) if machine else builder).build()


async def shipped(node):
    index = node.status().last_applied.index
    await until_async(lambda: (node.status().backup.shipped_index or 0) >= index)


@pytest.mark.parametrize("bump", [0, 1000])
async def test_a_key_value_store_is_restored_twice(bump, tmp_path):
    backup, data = tmp_path / "backup", tmp_path / "0"
    backup.mkdir()
    for day in (1, 2):
        async with node_in(data, backup) as node:
            await node.propose(encode_command(Put(b"day%d" % day, b"")))
            await shipped(node)
            revision = (await node.revisions())[0]
        data = tmp_path / str(day)
        await asyncio.to_thread(restore, backup, data, "--bump-revision", bump, "--take-over")

    async with node_in(data, backup) as node:
        assert (await node.revisions())[0] == revision + bump
    dump = await asyncio.to_thread(cli, "dump", "--target", data)
    assert [json.loads(line)["key"] for line in dump.stdout.splitlines()] == ["day1", "day2"]


async def test_a_custom_machine_keeps_its_sessions(tmp_path):
    (backup := tmp_path / "backup").mkdir()
    async with node_in(tmp_path / "lost", backup, InMemory) as node:
        sessions = [await node.open_session(), await node.open_session()]
        await sessions[0].propose(b"before the snapshot")
        await node.take_snapshot()
        await until_async(lambda: list(backup.glob("snapshots/*/*")))
        await sessions[1].propose(b"after it")
        await shipped(node)
    await asyncio.to_thread(restore, backup, tmp_path / "data", "--take-over")

    async with node_in(tmp_path / "data", backup, InMemory) as node:
        for session, answer in zip(sessions, [b"1", b"2"], strict=True):
            again = Envelope.of(session.session_id, 1, command=b"a retry")
            assert (await core_of(node).proposer.propose(again)).value == answer
        assert (await node.propose(b"next")).value == b"3"
