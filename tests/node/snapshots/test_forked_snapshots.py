"""A machine with `has_forkable_state` is saved and tested in a child, or else by its node.

These nodes fork in pytest's process; `test_forked_processes.py` has the rules for a real one.
"""

import asyncio
import errno
import json
import logging
import os
import shutil
import signal
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
from conformance.plugins.stores import Unsynced
from node.forkable_counters import (
    Counter,
    Gate,
    InSqlite,
    KeepsLoadedFile,
    WithFile,
    WithLateFile,
)
from support.polling import until_async
from support.wallets import crash, node_of, wallet

from dengine_sm import PluginError, SimpleStateMachine, SnapshotError, StorageError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._snapshots import child, forked
from dengine_sm.snapshots import SnapshotStore

pytestmark = [pytest.mark.every_python, pytest.mark.newest_python, pytest.mark.free_threaded]

FIVE = [b"add"] * 5
BY_ITSELF = "by itself, while commands wait, because "


class Subclass(Counter, SimpleStateMachine):
    pass


@pytest.fixture(autouse=True)
def gate(tmp_path, monkeypatch):
    monkeypatch.setenv("GATE", str(tmp_path))
    monkeypatch.setattr(forked, "foreign_thread", lambda: "")  # pytest has threads
    earlier = psutil.Process().children()
    yield Gate()
    assert [one for one in psutil.Process().children() if one not in earlier] == []


def host_of(machine, root, name="a"):
    log = SharedLog(root / name / "log", Unsynced(root / "log.db"), timeout_s=30)
    return node_of(machine, root / name, log)


async def start_forking(node):
    await node.start()
    core_of(node).snapshotter.forks.begin(machine_of(node))


@asynccontextmanager
async def forking(node):
    await start_forking(node)
    async with node:
        yield node


def saved_in(directory):
    return [file.read_bytes() for file in sorted(directory.glob("snapshots/*/state"))]


async def held_at(gate, work):
    """Return the task of some work, once a child is about to save for it."""
    gate.close()
    task = asyncio.ensure_future(work)
    await until_async(gate.child)
    return task


@pytest.mark.parametrize("machine", [Counter, Subclass, InSqlite])
async def test_commands_go_on_and_stay_out_of_the_snapshot(tmp_path, gate, caplog, machine):
    node = node_of(machine, tmp_path / "a")
    await start_forking(node)
    await node.propose_many(FIVE)

    taking = await held_at(gate, node.take_snapshot())
    await node.propose_many(FIVE)
    assert await node.query_bytes(b"") == b"10"
    gate.open()
    await taking
    await crash(node)

    assert saved_in(tmp_path / "a") == [b"5"]
    assert BY_ITSELF not in caplog.text
    async with node_of(machine, tmp_path / "a") as again:
        assert await again.query_bytes(b"") == b"10"


async def test_nothing_forks_without_the_declaration_and_the_bytes_are_equal(tmp_path, gate):
    class Undeclared(Counter):
        has_forkable_state = False

    files = []
    for machine in Undeclared, Counter:
        async with forking(node_of(machine, tmp_path / machine.__name__)) as node:
            await node.propose_many(FIVE)
            await node.take_snapshot()

        assert (gate.child() is not None) == machine.has_forkable_state
        paths = sorted((tmp_path / machine.__name__).glob("snapshots/*/*"))
        files.append([(path.parts[-2:], path.read_bytes()) for path in paths])

    assert files[0] == files[1] != []


async def test_a_snapshot_for_a_backup_is_saved_in_a_child(tmp_path, gate):
    (tmp_path / "backup").mkdir()
    async with forking(node_of(Counter, tmp_path / "a")) as node:
        await node.propose_many(FIVE)

        taken = await core_of(node).snapshotter.take_into(SnapshotStore(tmp_path / "backup"))

        assert gate.child()
        assert (taken.directory / "state").read_bytes() == b"5"


@pytest.mark.parametrize("is_shared", [False, True])
async def test_the_node_saves_once_by_itself_after_a_killed_child(
    tmp_path, gate, caplog, is_shared
):
    node = host_of(Counter, tmp_path) if is_shared else node_of(Counter, tmp_path / "a")
    async with forking(node):
        await node.propose_many(FIVE)
        taking = await held_at(gate, node.take_snapshot())
        await node.propose_many(FIVE)

        os.kill(gate.child(), signal.SIGKILL)
        await taking

        assert saved_in(tmp_path / "a") == [b"10"]
        assert f"{BY_ITSELF}its child has been killed by signal 9" in caplog.text
        assert node.status().snapshot_problem == ""
        if is_shared:
            published = await core_of(node).log.newest_published()
            assert published.last_included == node.status().last_applied

        await node.propose(b"add")
        taking = await held_at(gate, node.take_snapshot())
        gate.open()
        await taking


async def test_a_new_host_loads_what_a_child_has_saved(tmp_path, gate):
    async with forking(host_of(Counter, tmp_path)) as first:
        await first.propose_many(FIVE)
        taking = await held_at(gate, first.take_snapshot())
        await first.propose_many(FIVE)
        gate.open()
        await taking

        async with host_of(Counter, tmp_path, "b") as second:
            assert await second.query_bytes(b"") == b"10"
            assert saved_in(tmp_path / "b") == [b"5"]


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
async def test_an_old_host_serves_while_it_saves_for_a_backup_by_new_code(
    tmp_path, gate, caplog, is_killed
):
    class Upgraded(Counter):
        snapshot_format = "counter/2"
        readable_formats = same_commands_as = ("counter/1",)

    async def back_up():
        return [piece async for piece in new.backup()]

    async with forking(host_of(Counter, tmp_path)) as old, host_of(Upgraded, tmp_path, "b") as new:
        await old.propose_many(FIVE)
        backup = await held_at(gate, back_up())
        await old.propose_many(FIVE)
        if is_killed:
            os.kill(gate.child(), signal.SIGKILL)
        gate.open()

        await backup
        assert (await core_of(new).log.newest_published()).format == "counter/1"
        assert await new.query_bytes(b"") == b"10"

    assert (BY_ITSELF in caplog.text) == is_killed


async def test_a_child_that_hangs_is_replaced_and_is_the_last_until_a_restart(
    tmp_path, gate, monkeypatch, caplog
):
    class Hangs(Counter):
        def in_child(self):
            if self.count == 5:
                threading.Event().wait()
            super().in_child()

    node = node_of(Hangs, tmp_path / "a")
    with monkeypatch.context() as patch:
        patch.setattr(child, "_STUCK_S", 0.1)
        async with forking(node):
            for _ in range(2):
                await node.propose_many(FIVE)
                await node.take_snapshot()

    assert saved_in(tmp_path / "a") == [b"5", b"10"]
    assert gate.child() is None
    assert caplog.text.count(BY_ITSELF) == 1
    assert "its child has made no progress for 0.1 s. It forks no more" in caplog.text

    async with forking(node):
        await node.propose(b"add")
        await node.take_snapshot()

    assert gate.child()


@pytest.mark.parametrize(
    ("is_forkable", "role", "slow_s", "expected"),
    [
        (True, Role(), 0, 1),
        (True, Role(), 1000, 0),
        (False, Role(), 0, 0),
        (True, Role(owns_process=True), 0, 0),
        (True, Role(purpose=Purpose.TEMPORARY), 0, 0),
    ],
)
async def test_a_users_process_does_not_fork_and_names_the_remedy_once(
    tmp_path, gate, monkeypatch, caplog, is_forkable, role, slow_s, expected
):
    monkeypatch.setattr(forked, "_SLOW_SAVE_S", slow_s)
    machine = type("Machine", (Counter,), {"has_forkable_state": is_forkable})

    async with node_of(machine, tmp_path / "a", role=role) as node:
        for _ in range(2):
            await node.propose_many(FIVE)
            await node.take_snapshot()

    assert gate.child() is None
    assert caplog.text.count("let 'dengine-sm run' serve, and connect to its address") == expected


def without_memory():
    raise OSError(errno.ENOMEM, "no memory")


@pytest.mark.parametrize(
    ("machine", "patch", "reason"),
    [
        (Counter, (os, "fork", without_memory), "the fork has failed: [Errno 12]"),
        (Counter, (forked, "IS_LINUX", False), "only Linux has a safe fork"),
        (WithLateFile, None, "it keeps the file 'rows'"),
    ],
)
async def test_the_node_says_why_it_does_not_fork(
    tmp_path, gate, monkeypatch, caplog, machine, patch, reason
):
    if patch:
        monkeypatch.setattr(*patch)

    async with forking(node_of(machine, tmp_path / "a")) as node:
        await node.propose_many(FIVE)
        await node.take_snapshot()

    assert saved_in(tmp_path / "a") == [b"5"]
    assert gate.child() is None
    assert BY_ITSELF + reason in caplog.text


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_stop_ends_the_child_and_saves_without_one(tmp_path, gate, caplog, is_shared):
    node = host_of(Counter, tmp_path) if is_shared else node_of(Counter, tmp_path / "a")
    await start_forking(node)
    await node.propose_many(FIVE)
    taking = await held_at(gate, node.take_snapshot())
    only_child = gate.child()
    await node.propose_many(FIVE)

    await node.stop()
    await asyncio.gather(taking, return_exceptions=True)

    assert {*saved_in(tmp_path / "a")} == {b"10"}
    assert gate.child() == only_child
    assert BY_ITSELF not in caplog.text


async def test_a_failed_node_kills_its_child_and_leaves_no_files(tmp_path, gate):
    node = node_of(Counter, tmp_path / "a")
    await start_forking(node)
    await node.propose_many(FIVE)
    taking = await held_at(gate, node.take_snapshot())

    await crash(node)
    await asyncio.gather(taking, return_exceptions=True)

    assert not psutil.pid_exists(gate.child())
    assert [*(tmp_path / "a/snapshots").iterdir()] == []


async def test_the_child_keeps_no_descriptor_and_frees_no_number(tmp_path, gate):
    handler = logging.FileHandler(tmp_path / "own.log")

    class Logs(Counter):
        def save(self, path):
            with path.open("ab") as file:
                handler.emit(logging.makeLogRecord({"msg": "saving"}))
                if os.getpid() != self._pid:
                    self.in_child()
                file.write(self.query(b""))

    async with forking(node_of(Logs, tmp_path / "a")) as node:
        await node.propose_many(FIVE)
        taking = await held_at(gate, node.take_snapshot())
        targets = targets_of(gate.child())
        gate.open()
        await taking
    handler.close()

    assert targets == {os.devnull, str(tmp_path / "a/snapshots/taken.new/state")}
    assert saved_in(tmp_path / "a") == [b"5"]


def targets_of(pid):
    links = Path(f"/proc/{pid}/fd").iterdir()
    return {os.path.realpath(link) for link in links if link.name != "2"}


async def test_the_child_runs_no_signal_handler(tmp_path, gate, caplog):
    earlier = signal.signal(signal.SIGUSR1, lambda *_: (tmp_path / "handled").touch())
    try:
        async with forking(node_of(Counter, tmp_path / "a")) as node:
            await node.propose_many(FIVE)
            taking = await held_at(gate, node.take_snapshot())
            for number in signal.SIGUSR1, signal.SIGTERM, signal.SIGINT:
                os.kill(gate.child(), number)
            gate.open()
            await taking
    finally:
        signal.signal(signal.SIGUSR1, earlier)

    assert not (tmp_path / "handled").exists()
    assert BY_ITSELF not in caplog.text


@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_process_may_ignore_sigchld(tmp_path, gate, caplog, is_killed):
    earlier = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        async with forking(node_of(Counter, tmp_path / "a")) as node:
            await node.propose_many(FIVE)
            taking = await held_at(gate, node.take_snapshot())
            if is_killed:
                os.kill(gate.child(), signal.SIGKILL)
            else:
                gate.open()
            await taking
    finally:
        signal.signal(signal.SIGCHLD, earlier)

    assert saved_in(tmp_path / "a") == [b"5"]
    assert (f"{BY_ITSELF}its child has died" in caplog.text) == is_killed


class Forgets(Counter):
    def load(self, path):
        pass


class ForgetsPrivateState(Forgets):
    count = property(lambda self: self._count, lambda self, count: setattr(self, "_count", count))


class ChangesKeys(Counter):
    def apply(self, command):
        self.counts = {7: 1}

    def load(self, path):
        self.counts = json.loads(json.dumps({7: 1}))


class RaisesInSave(Counter):
    def save(self, path):
        path.write_text("0" * (1 // (self.count != 5)))


class FillsTheDisk(Counter):
    def save(self, path):
        (Path("/dev/full") if self.count else path).write_text("0")


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (Forgets, "self.count has changed, but loads as in the empty state"),
        (ForgetsPrivateState, "load has no effect"),
        (ChangesKeys, "a key of the type int has become str"),
        (RaisesInSave, "save raised ZeroDivisionError"),
        (FillsTheDisk, "No space left on device; the snapshot needs more than"),
    ],
)
async def test_a_problem_is_reported_as_without_a_child(tmp_path, machine, expected):
    problems = []
    for is_forkable in False, True:
        declared = type("Machine", (machine,), {"has_forkable_state": is_forkable})
        async with forking(node_of(declared, tmp_path / "a")) as node:
            await node.propose_many(FIVE)
            with pytest.raises((SnapshotError, StorageError)):
                await node.take_snapshot()
            problems.append(node.status().snapshot_problem.partition("more than the ")[:2])

        assert saved_in(tmp_path / "a") == []
        shutil.rmtree(tmp_path / "a")

    assert problems[0] == problems[1]
    assert expected in "".join(problems[1])


async def test_instances_that_share_their_state_are_noticed(tmp_path, gate, caplog):
    commands = []

    class Shares(Subclass):
        def __init__(self):
            self._pid = os.getpid()

        def apply(self, command):
            commands.append(command)

        def query(self, query):
            return b"%d" % self.len()

        def len(self):
            return len(commands)

        def load(self, path):
            commands[:] = [b"add"] * int(path.read_bytes())

    async with forking(node_of(Shares, tmp_path / "a")) as node:
        await node.propose_many(FIVE)
        await node.take_snapshot()

    assert gate.child()
    assert saved_in(tmp_path / "a") == [b"5"]
    assert "install, because its state is not in its directory" in caplog.text


async def test_without_room_for_the_test_the_childs_snapshot_is_kept(tmp_path, monkeypatch, caplog):
    async with forking(node_of(Counter, tmp_path / "a")) as node:
        await node.propose_many(FIVE)
        usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        await node.take_snapshot()

    assert saved_in(tmp_path / "a") == [b"5"]
    assert "install, because the disk has no room for a second state" in caplog.text
    assert BY_ITSELF not in caplog.text


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (WithFile, "has_forkable_state: the machine keeps the file 'rows'"),
        (KeepsLoadedFile, "has_forkable_state: the machine keeps the file 'loaded'"),
        (wallet(1, has_forkable_state=True), "forks only a class with apply, query, save and load"),
        (type("Vague", (Subclass,), {"has_forkable_state": 1}), "expected True or False"),
        (type("Vague", (Counter,), {"has_forkable_state": "no"}), "a class attribute such as True"),
    ],
)
def test_the_loader_refuses_a_wrong_declaration(tmp_path, machine, expected):
    with pytest.raises(PluginError, match=expected):
        node_of(machine, tmp_path / "a")
