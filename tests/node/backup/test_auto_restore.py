"""`[backup] auto_restore`, and `keep-backup`: a directory replaces the writer of a backup."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from node.backup.clock import virtual_clocks
from node.backup.takeovers import (
    Shop,
    before_branch,
    branches,
    count_up,
    file_for,
    life,
    node_on,
    plain_node_on,
)
from support import counter
from support.cli import cli, cli_async, cli_json
from support.polling import until, until_async

from dengine_sm import Machine, Table, connect
from dengine_sm.application import SchemaError
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection
from dengine_sm.errors import (
    CommitLogError,
    ConfigError,
    DataLossError,
    DEngineError,
    StorageError,
)
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.takeover import Takeover
from dengine_sm.node._internal import core_of

slow = pytest.mark.slow


class Second(counter.InMemory):
    snapshot_format = "counter/2"
    readable_formats = ("counter/1",)


WORKER = """
import logging, os, signal, sys
from dengine_sm import connect
from dengine_sm.node._backup import layout
from node.backup.takeovers import Shop

logging.basicConfig()
if sys.argv[2:]:  # it is killed after it has created so many records of branches
    left, write = int(sys.argv[2]), layout.write_branch

    def write_and_die(*arguments):
        global left
        if left:
            write(*arguments)
        if (left := left - 1) <= 0:
            os.kill(os.getpid(), signal.SIGKILL)

    layout.write_branch = write_and_die
with connect(Shop, sys.argv[1], timeout_s=100).serve() as shop:
    print(shop.execute(Shop.place, "chair"))
"""


@pytest.fixture(autouse=True)
def clocks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()
    with virtual_clocks() as clocks:
        yield clocks


def worker(*arguments):
    environ = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    words = [sys.executable, "-c", WORKER, *map(str, arguments)]
    pipe = subprocess.PIPE
    return subprocess.Popen(words, env=environ, stdout=pipe, stderr=pipe, text=True)


def files_in(directory):
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


@slow
async def test_each_empty_directory_continues_the_last_one():
    assert [await life(node_on(name), 2) for name in "abc"] == [2, 4, 6]

    assert await life(node_on("c")) == 7
    assert len(branches()) == 5
    await cli_async("verify", "--target", "backup")


@slow
async def test_a_restore_begins_at_the_newest_snapshot_and_the_backup_keeps_its_history():
    history = HistorySection(max_age_s="1d")
    for name in "abc":
        async with node_on(name, history=history) as node:
            first_index = core_of(node).log.first_index
            for _ in range(3):
                await count_up(node)
                await node.take_snapshot()
                await core_of(node).shipper.flush()
            count = await count_up(node)

    assert count == 12
    assert first_index > 6
    await cli_async("restore", "backup", "--until", 2, "--target", "early")


@slow
async def test_a_start_without_commits_loses_nothing():
    await life(node_on("a"))
    for name in "bc":
        async with node_on(name):
            pass

    assert await life(node_on("d")) == 2


@pytest.mark.parametrize("has_backup", [True, False])
async def test_require_data_allows_a_restore_but_no_new_service(has_backup):
    node = node_on("b", node=NodeSection(data_dir=Path("b"), require_data=True))

    if has_backup:
        await life(node_on("a"))
        assert await life(node) == 2
    else:
        with pytest.raises(DataLossError, match="require_data"):
            await node.start()


async def test_a_cancelled_start_does_not_wait_for_a_silent_target(monkeypatch):
    def answer_late(_):
        threads.append(threading.current_thread())
        return answer.wait(30)

    threads, answer = [], threading.Event()
    monkeypatch.setattr("dengine_sm.node._backup.takeover.has_backup", answer_late)
    start = asyncio.create_task(node_on("a").start())
    await until_async(lambda: threads)

    start.cancel()
    await asyncio.wait([start])

    assert start.cancelled() and threads[0].daemon and threads[0].is_alive()
    files = {*os.listdir("a")}
    answer.set()
    threads[0].join()
    assert {*os.listdir("a")} == files  # it has no lock any more


async def test_an_unreachable_target_is_not_taken_for_no_backup(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._backup.takeover.BRIEF_S", 0)
    await life(node_on("a"))
    os.rename("backup", "unmounted")

    with pytest.raises(TargetUnavailableError, match="is empty, and its backup cannot be restored"):
        await node_on("b").start()

    os.rename("unmounted", "backup")
    assert await life(node_on("b")) == 2


@pytest.mark.parametrize("fault", ["damage", "other machine", "newer version"])
async def test_a_refused_restore_leaves_the_writer_alone_and_the_directory_empty(fault):
    await life(node_on("a", Second))
    for path in files_in("backup") if fault == "damage" else ():
        if path.parts[1] in ("log", "parts"):
            path.write_bytes(b"damaged")
    machine = {"damage": Second, "other machine": Shop, "newer version": counter.InMemory}[fault]
    before = files_in("backup")

    with pytest.raises(DEngineError, match=r"cannot be restored.*(damaged|format)"):
        await node_on("b", machine).start()

    assert before == files_in("backup")
    assert [path.name for path in files_in("b")] == ["LOCK"]


@pytest.mark.slow
async def test_a_new_version_of_a_custom_machine_learns_which_one_wrote_the_log():
    async with node_on("a") as node:
        await count_up(node)
        await core_of(node).shipper.flush()
        shutil.copytree("backup", "at the crash")

    section = BackupSection("at the crash", auto_restore=True)
    with pytest.raises(DEngineError, match="the log has version 'counter/1'"):
        await node_on("b", Second, backup=section).start()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"backup": BackupSection(auto_restore=True)}, "expected a backup.target"),
        ({"backup": BackupSection("off", auto_restore=True)}, "expected a backup.target"),
        ({"log": LogSection(engine="etcd")}, "only for the log 'embedded'"),
    ],
)
def test_the_setting_is_refused_where_it_cannot_work(changes, message):
    with pytest.raises(ConfigError, match=f"backup.auto_restore: {message}"):
        node_on("a", **changes)


async def test_a_directory_of_the_user_is_not_taken_for_an_unfinished_restore():
    await life(node_on("a"))
    Path("a/RESTORING").mkdir()

    assert await life(node_on("a")) == 2
    assert branches() == [1]


@slow
async def test_a_displaced_instance_accepts_no_writes_and_is_not_ready():
    async with node_on("old") as old:
        await count_up(old)
        await core_of(old).shipper.flush()
        async with node_on("new") as new:
            await until_async(lambda: not old.status().ready)

            with pytest.raises(CommitLogError, match="has lost its backup"):
                await count_up(old)
            with pytest.raises(CommitLogError, match="has lost its backup"):
                await old.wait_ready()
            assert await count_up(new) == 2

    with pytest.raises(CommitLogError, match="has lost its backup"):
        await node_on("old").start()


@slow
async def test_a_directory_that_was_displaced_while_it_was_stopped_does_not_start():
    await life(node_on("old"))
    await life(node_on("new"))

    with pytest.raises(CommitLogError, match="has lost its backup"):
        await node_on("old").start()


async def test_what_the_old_instance_ships_during_the_restore_is_kept(monkeypatch):
    async with node_on("old") as old:

        async def commit_and_stop():
            await count_up(old)
            await old.stop()

        await count_up(old)
        await core_of(old).shipper.flush()
        before_branch(monkeypatch, 2, commit_and_stop)

        assert await life(node_on("new")) == 3


@slow
@pytest.mark.parametrize("number", [2, 3])
async def test_a_takeover_that_is_overtaken_restores_again(monkeypatch, number):
    await life(node_on("a"))
    before_branch(monkeypatch, number, lambda: life(node_on("quick")))

    assert await life(node_on("slow")) == 3
    assert await life(node_on("last")) == 4


async def test_a_cancelled_start_leaves_the_directory_empty(monkeypatch, caplog):
    await life(node_on("a"))

    async def cancel():
        starting.cancel()
        await asyncio.sleep(0)

    before_branch(monkeypatch, 2, cancel)
    starting = asyncio.create_task(node_on("b").start())
    await asyncio.wait([starting])

    assert starting.cancelled()
    assert branches() == [1]
    assert os.listdir("b") == ["LOCK"]
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


@slow
def test_several_workers_restore_once():
    with connect(Shop, file_for("a")).serve() as shop:
        assert shop.execute(Shop.place, "chair") == 1

    answers = [one.communicate() for one in [worker(file) for file in [file_for("b")] * 4]]

    assert sorted(out for out, _ in answers) == ["2\n", "3\n", "4\n", "5\n"], answers
    assert sum(errors.count("so it is restored") for _, errors in answers) == 1
    assert "ERROR" not in str(answers)
    assert branches() == [1, 2, 3]


@slow
@pytest.mark.parametrize("records", [0, 1, 2])
def test_a_killed_restore_is_repeated_and_never_served(records):
    with connect(Shop, file_for("a")).serve() as shop:
        shop.execute(Shop.place, "chair")
        cli("snapshot", "--target", "a")
        shop.execute(Shop.place, "table")
    (killed := worker(file_for("b"), records)).communicate()
    assert killed.returncode == -signal.SIGKILL

    with pytest.raises(StorageError, match="restore has not finished"):
        asyncio.run(node_on("b", Shop, backup=BackupSection()).start())
    with connect(Shop, "b.toml").serve() as shop:
        assert shop.query(Shop.count) == 2

    cli("verify", "--target", "backup")


@slow
def test_connect_takes_the_setting_as_its_backup():
    section = BackupSection("backup", auto_restore=True)
    for count, data in enumerate(["a/", "b/"], 1):
        with connect(Shop, data, backup=section).serve() as shop:
            assert shop.execute(Shop.place, "chair") == count

    with pytest.raises(ConfigError, match="section already"):
        connect(Shop, file_for("c"), backup=section)
    with pytest.raises(ConfigError, match="backup: expected a directory"):
        connect(Shop, "c/", backup=BackupSection(auto_restore=True))


@slow
def test_a_deploy_that_fails_leaves_the_backup_with_the_old_instance():
    class Misspelt(Machine, data_name="Shop"):
        ordres: Table[int, str]

    class Extended(Shop, version=2):
        visits: int = 0

    with connect(Shop, file_for("old")).serve() as old:
        old.execute(Shop.place, "chair")
        until(lambda: not old.status()["backup"]["lag_entries"])

        with pytest.raises(SchemaError, match="orders"), connect(Misspelt, file_for("new")).serve():
            pass

        assert (branches(), old.execute(Shop.place, "table")) == ([1], 2)
    with connect(Extended, file_for("new")).serve() as new:
        assert new.execute(Extended.place, "lamp") == 3


@slow
def test_an_unchanged_schema_is_restored_only_once(monkeypatch):
    monkeypatch.delattr(Takeover, "copy")

    for count, data in enumerate("abc", 1):
        with connect(Shop, file_for(data)).serve() as shop:
            assert shop.execute(Shop.place, "chair") == count


@slow
def test_a_script_without_a_retention_deletes_no_history():
    def live(data, **options):
        with connect(Shop, file_for(data), **options).serve() as shop:
            shop.execute(Shop.place, "chair")
            newest = max(snapshots(), default=0)
            cli("snapshot", "--target", f"{data}/")
            until(lambda: max(snapshots(), default=0) > newest)

    def snapshots():
        listings = layout.list_branches(DirectoryTarget(Path("backup"))).values()
        return [index for one in listings for index in one.snapshots]

    live("a", history=HistorySection(max_age_s=86400))
    for data in "bcd":
        live(data)
    assert len(snapshots()) == 4

    live("e", history=HistorySection())
    assert len(snapshots()) == 2


@slow
def test_containers_go_back_in_time_after_one_start_on_the_restored_directory():
    with connect(Shop, file_for("a")).serve() as shop:
        shop.execute(Shop.place, "chair")
        shop.execute(Shop.place, "mistake")
    before = cli_json("history", "--command", "place", "--target", "backup")[0]["position"]

    cli("restore", "backup", "--until", before, "--target", "before", "--take-over")
    with connect(Shop, file_for("before")).serve() as shop:
        until(lambda: shop.status()["backup"]["shipped_index"])

    with connect(Shop, file_for("b")).serve() as shop:
        assert shop.query(Shop.count) == 1


@slow
def test_run_takes_the_setting_from_the_environment():
    variables = {"DENGINE_SM__BACKUP__TARGET": "backup", "DENGINE_SM__BACKUP__AUTO_RESTORE": "true"}
    run = [sys.executable, "-m", "dengine_sm.cli", "run", "--listen", "127.0.0.1:0", "--json"]
    for data, words in ("a/", ["put", "key", "value"]), ("b/", ["get", "key"]):
        Path("node.toml").write_text(f'node.data_dir = "{data}"\n')
        cli("config", "check", "node.toml", env=variables)
        with subprocess.Popen(
            [*run, "--target", data], env=os.environ | variables, stdout=subprocess.PIPE
        ) as process:
            try:
                result = cli(*words, "--target", json.loads(process.stdout.readline())["listen"])
            finally:
                process.terminate()

    assert result.stdout.strip() == "value"
    cli("put", "key", "by a tool", "--target", "node.toml", env=variables)


# A moved directory


def move():
    shutil.copytree("old", "new")


@slow
async def test_a_moved_directory_keeps_its_backup():
    await life(plain_node_on("old"), 2)
    move()
    with pytest.raises(ConfigError, match="keep-backup"):
        await plain_node_on("new").start()

    await cli_async("keep-backup", "--target", "new")
    [facts] = await asyncio.to_thread(cli_json, "keep-backup", "--target", "new")

    assert {"data_dir": "new", "backup": os.path.abspath("backup"), "shipped_index": 2} == facts
    assert await life(node_on("new", backup=BackupSection())) == 3
    with pytest.raises(CommitLogError, match="has lost its backup"):
        await node_on("old").start()
    assert await life(node_on("restored")) == 4


@slow
async def test_commits_that_a_moved_directory_has_made_without_its_backup_are_shipped():
    await life(plain_node_on("old"))
    move()
    await life(node_on("new", backup=BackupSection()))
    os.rename("backup", "moved too")
    section = BackupSection("moved too", auto_restore=True)

    await cli_async("keep-backup", "--target", "new", "--backup", "moved too")

    assert await life(node_on("new", backup=BackupSection())) == 3
    assert await life(node_on("restored", backup=section)) == 4


@slow
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("older", "an entry at log index 2 that is missing here"),
        ("diverged", "an entry at log index 2 that is missing here"),
        ("purged", "log does not reach back"),
        ("taken over", "another data directory writes this backup"),
        ("emptied", "has no backup"),
        ("ended", "has no continuous backup to keep"),
    ],
)
async def test_keep_backup_refuses_to_lose_what_the_backup_has(case, message):
    await life(plain_node_on("old"))
    move()
    await life(node_on("other" if case == "taken over" else "old"))
    if case in ("diverged", "purged", "ended"):
        async with node_on("new", backup=BackupSection("off" * (case == "ended"))) as node:
            for _ in range(4 if case == "purged" else 0):
                await node.propose(b"other")
                await node.take_snapshot()
            await node.propose(b"other")
    if case == "emptied":
        shutil.rmtree("backup")
        Path("backup").mkdir()
    before = files_in("backup"), Path("new/.backup").read_bytes()

    result = await cli_async("keep-backup", "--target", "new", code=3)

    assert message in result.stderr
    assert before == (files_in("backup"), Path("new/.backup").read_bytes())


@slow
async def test_a_moved_directory_does_not_displace_an_original_that_has_gone_on():
    await life(plain_node_on("old"))
    move()
    await cli_async("keep-backup", "--target", "new")
    await life(plain_node_on("old"))

    with pytest.raises(CommitLogError, match="has lost its backup"):
        await node_on("new").start()

    assert await life(node_on("restored")) == 3


async def test_keep_backup_refuses_a_running_node():
    async with plain_node_on("old"):
        result = await cli_async("keep-backup", "--target", "old", code=None)

    assert result.exit_code
    assert "in use" in result.stderr
