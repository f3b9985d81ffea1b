"""A start under `auto_restore`: its trial, its takeover, and the fence of the replaced instance."""

import asyncio
import logging
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import attrs
import pytest
from node.backup.clock import virtual_clocks
from node.backup.takeovers import branches
from node.watched_wallets import quick_node, source_of, watched
from support.polling import skip_time, until_async
from support.wallets import total

from dengine_sm import Machine, NodeBuilder, NodeConfig, after_commit, command, task
from dengine_sm._adapters.traits import CUSTOM
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.errors import CommitLogError, ConfigError, ServerError, UpgradeRequiredError
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.log.contract import Batch
from dengine_sm.node._auto_restore import Fence, check_setting, trial_config
from dengine_sm.node._backup import takeover
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Role
from dengine_sm.plugins._loader import origins
from dengine_sm.plugins._loader.hooks import BackupBackend

SERVICE = Role()

sent = []


@task
async def send(text: str) -> None:
    sent.append(text)


class Mail(Machine):
    @command
    def post(self, text: str) -> None:
        after_commit(send, text)


@pytest.fixture(autouse=True)
def clocks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()
    with virtual_clocks() as clocks:
        yield clocks


def instance(name, machine=None, role=SERVICE, target="backup", **sections):
    backup = BackupSection(target, auto_restore=True)
    return quick_node(machine or watched(), Path(name), role, backup=backup, **sections)


async def live(node):
    async with node:
        await node.propose(b"1")
        return await total(node)


async def leave_unclosed_backup():
    """Fill the folder `backup` as an instance does that is still running."""
    Path("running").mkdir()
    async with quick_node(watched(), Path("old"), backup=BackupSection("running")) as node:
        await node.propose(b"1")
        await core_of(node).shipper.flush()
        shutil.copytree("running", "backup", dirs_exist_ok=True)


def noting_starts(**members):
    """Return a wallet, and a list that gets the data directory of each state that is started."""
    places = []
    return watched(on_start=lambda self: places.append(self.directory.parent), **members), places


# The backup of any node


@pytest.mark.parametrize("target", ["", "off", "backup"])
@pytest.mark.parametrize("has_own_log", [False, True])
@pytest.mark.parametrize("auto_restore", [False, True])
def test_only_auto_restore_needs_a_target_and_the_embedded_log(auto_restore, has_own_log, target):
    config = NodeConfig(backup=BackupSection(target, auto_restore=auto_restore))

    if auto_restore and not has_own_log:
        with pytest.raises(ConfigError, match="only for the log 'embedded'"):
            check_setting(config, has_own_log)
    elif auto_restore and target != "backup":
        with pytest.raises(ConfigError, match="to restore from"):
            check_setting(config, has_own_log)
    else:
        check_setting(config, has_own_log)


async def test_the_plugin_of_a_remembered_backup_is_listed_once(monkeypatch, caplog):
    plugin = origins.PluginStatus("backup target", "directory", "vault", "1.0")
    monkeypatch.setitem(origins._loaded, (BackupBackend, "directory"), plugin)
    caplog.set_level(logging.INFO, "dengine_sm.node")
    await live(quick_node(watched(), Path("data"), backup=BackupSection("backup")))
    node = quick_node(watched(), Path("data"))

    for _ in range(2):
        async with node:
            assert node.status().plugins == (plugin,)

    assert "runs these plugins: backup target directory (vault 1.0)" in caplog.text


async def test_the_backup_has_the_snapshot_of_an_upgrade_when_the_start_returns():
    await live(quick_node(watched(), Path("data"), backup=BackupSection("backup")))

    async with quick_node(watched(2), Path("data")) as node:
        assert node.status().backup.shipped_index == node.last_applied.index == 2


# The trial


def test_a_trial_runs_no_tasks_and_writes_no_backup():
    config = NodeConfig(backup=BackupSection("backup", auto_restore=True))

    trial = trial_config(config, Path("copy"))

    assert trial.node == NodeSection(data_dir=Path("copy"), run_tasks=False)
    assert trial.backup.is_off and not trial.backup.auto_restore


async def test_a_backup_that_may_have_a_writer_is_tried_on_a_copy_first():
    def destroy_state(self):
        destroyed.append(self.directory.parent.name)

    destroyed = []
    await leave_unclosed_backup()
    machine, places = noting_starts(destroy_state=destroy_state)

    async with instance("new", source_of(machine, destroys=True)) as node:
        assert [place.name for place in places] == ["trial", "new"]
        assert destroyed == ["trial"]
        assert len(machine.running) == 1
        assert await total(node) == 1


async def test_a_failed_trial_leaves_the_backup_to_its_writer():
    def accepts(_, entry):
        raise KeyError(entry.format)

    await leave_unclosed_backup()

    with pytest.raises(KeyError, match="wallet/1"):
        await instance("new", watched(2, same_commands_as=["wallet/1"], accepts=accepts)).start()

    assert branches() == [1]
    assert os.listdir("new") == ["LOCK"]


async def test_a_closed_backup_needs_no_trial_and_passes_its_retention_on():
    history = HistorySection(max_age_s="1d")
    await live(instance("old", history=history))
    machine, places = noting_starts()

    async with instance("new", machine) as node:
        assert [place.name for place in places] == ["new"]
        assert await total(node) == 1

    assert StoredRetention(Path("new")).read() == history


@pytest.mark.parametrize(("schema", "expected"), [(b"1", ["new"]), (b"2", ["trial", "new"])])
async def test_an_edited_schema_is_tried_even_on_a_closed_backup(schema, expected):
    await live(instance("old", watched(__traits__=attrs.evolve(CUSTOM, schema=lambda: b"1"))))
    machine, places = noting_starts(__traits__=attrs.evolve(CUSTOM, schema=lambda: schema))

    async with instance("new", machine):
        assert [place.name for place in places] == expected


# Refusals before the takeover


async def test_an_instance_that_cannot_serve_takes_nothing_over():
    async def check_server():
        raise ServerError("the port is taken", address="localhost:1")

    await live(instance("old"))
    role = Role(check_server=check_server)

    with pytest.raises(ServerError):
        await instance("new", role=role).start()

    assert branches() == [1]
    assert await live(instance("old", role=role)) == 2


@pytest.mark.parametrize(
    ("format", "error"), [("purse/2", ConfigError), ("wallet/1", UpgradeRequiredError)]
)
async def test_code_that_cannot_read_the_backup_takes_nothing_over(format, error):
    await live(instance("old", watched(2)))

    with pytest.raises(error, match="its backup cannot be restored"):
        await instance("new", watched(snapshot_format=format)).start()

    assert branches() == [1]


async def test_a_start_that_is_cancelled_while_it_looks_for_the_backup_writes_nothing(monkeypatch):
    def answer_late(target):
        threads.append(threading.current_thread())
        loop.call_soon_threadsafe(starting.cancel)
        may_answer.wait()
        return has_backup(target)

    await live(instance("old"))
    loop = asyncio.get_running_loop()
    may_answer = threading.Event()
    threads = []
    has_backup = takeover.has_backup
    monkeypatch.setattr(takeover, "has_backup", answer_late)
    starting = asyncio.create_task(instance("new").start())
    try:
        with pytest.raises(asyncio.CancelledError):
            await starting
        os.utime("new", ns=(0, 0))
    finally:
        may_answer.set()
    await asyncio.to_thread(threads[0].join)

    assert Path("new").stat().st_mtime_ns == 0
    assert branches() == [1]


async def test_a_start_that_fails_after_the_takeover_says_so(caplog):
    def fail(_):
        raise KeyError("currency")

    await live(instance("old"))

    with pytest.raises(KeyError):
        await instance("new", watched(on_start=fail)).start()

    assert "has failed after the backup was taken over" in caplog.text


# The replaced instance


async def test_a_replaced_directory_does_not_start_again():
    await live(instance("old"))
    await live(instance("new"))

    with pytest.raises(CommitLogError, match="has lost its backup"):
        await instance("old").start()

    machine, places = noting_starts()
    with pytest.raises(CommitLogError, match="has lost its backup"):
        await instance("old", machine).start()
    assert places == []


async def test_a_replaced_instance_ends_its_timers_and_keeps_running():
    async with instance("old") as node:
        core = core_of(node)
        (timers,) = core.jobs

        core.fence.is_closed = True
        skip_time(1)

        await until_async(timers.cancelled)
        assert node.status().running
        core.fence.is_closed = False


async def test_the_tasks_run_once_the_instance_owns_its_backup():
    sent.clear()

    async with instance("old", NodeBuilder(NodeConfig()).state_machine(Mail).source()) as node:
        await node.execute(Mail.post, "hello")
        await until_async(lambda: sent)

    assert sent == ["hello"]


class Log:
    """Stands behind a fence, and notes how many appends the fence counts during each."""

    max_append_bytes = 1000

    def __init__(self):
        status = SimpleNamespace(target="vault", error="")
        self.shipper = SimpleNamespace(is_displaced=False, status=lambda: status)
        self.fence = Fence(self, lambda: self.shipper, Path("data"), None)
        self.counts = []

    async def append(self, batch):
        self.counts.append(self.fence.appends)


async def append_to(fence, command):
    batch = Batch()
    batch.add_many([command]).cancel()
    await fence.append(batch)
    return batch.error


@pytest.mark.parametrize("is_handover", [True, False])
async def test_the_fence_counts_appends_and_lets_none_pass_once_the_backup_is_lost(is_handover):
    log = Log()
    fence = log.fence
    assert not fence.is_closed
    fence.check()
    assert await append_to(fence, b"1") is None

    fence.is_closed = is_handover
    log.shipper.is_displaced = not is_handover

    error = await append_to(fence, b"1")
    assert error.is_lasting
    assert str(error).endswith("The cause: another instance is taking it over")
    assert (log.counts, fence.appends) == ([1], 0)
    with pytest.raises(CommitLogError, match="has lost its backup vault"):
        fence.check()
