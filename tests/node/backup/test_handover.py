"""With `auto_restore`, a running instance hands its backup to a new one."""

import asyncio
import os
import shutil
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from subprocess import PIPE

import attrs
import pytest
from node.backup.clock import virtual_clocks
from node.backup.takeovers import (
    Shop,
    before_branch,
    branches,
    config_of,
    count_up,
    file_for,
    life,
    node_on,
    plain_node_on,
)
from support import counter
from support.cli import cli, cli_async
from support.polling import until, until_async
from support.sums import Sum
from support.wallets import Wallet, total, wallet

from dengine_sm import ClientError, Machine, Survives, after_commit, command, connect, task
from dengine_sm.config import BackupSection, ServerSection
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    DEngineError,
    ServerError,
    StorageFormatError,
)
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._backup import layout, takeover
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.slow
runs, released = [], threading.Event()


@task
def send(text: str) -> None:
    runs.append(text)
    released.wait()


class Mail(Machine):
    @command
    def post(self, text: str) -> None:
        after_commit(send, text)


class Fragile(counter.InMemory):
    """Passes the loader's check, and fails on the state after a certain command."""

    def store(self, state):
        if state[3] == b"poison".hex():
            raise ValueError("a bug of the new release")
        super().store(state)


@pytest.fixture(autouse=True)
def clocks(tmp_path, monkeypatch):
    """A successor waits for longer than a test may take, so that a slow host loses nothing."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(takeover, "handover_s", lambda _: 1000)
    monkeypatch.setattr(takeover, "_LOOKS", 100_000)
    Path("backup").mkdir()
    with virtual_clocks() as clocks:
        yield clocks


def closings():
    return DirectoryTarget(Path("backup")).list("closed/")


async def fenced():
    await until_async(lambda: branches()[1:])


async def kill(node):
    core_of(node).shipper._rounds.abandoned.set()
    await node.stop()


@pytest.mark.parametrize(
    ("machine", "write"),
    [
        (counter.InMemory, count_up),
        (Shop, lambda node: node.execute(Shop.place, "chair")),
        ("memory", lambda node: node.propose(encode_command(Put(b"key", b"value")))),
    ],
    ids=["custom", "Machine", "key-value"],
)
async def test_the_new_instance_has_every_acknowledged_command(machine, write):
    async def keep_writing():
        with suppress(CommitLogError):
            while True:
                await write(old)
                await asyncio.sleep(0.001)

    async with node_on("old", machine) as old:
        writers = asyncio.gather(*(keep_writing() for _ in range(3)))
        async with node_on("new", machine) as new:
            await writers

            fork = layout.read_branch(DirectoryTarget(Path("backup")), 3).fork
            assert old.last_applied.index == fork <= new.last_applied.index


def errors_in(caplog):
    return [one.getMessage() for one in caplog.records if one.levelname == "ERROR"]


@pytest.mark.parametrize(
    ("machine", "call", "question"),
    [(Shop, (Shop.place, "chair"), Shop.count), (Sum, [b"add 1"], b"total")],
    ids=["Machine", "custom"],
)
def test_each_worker_of_a_replaced_instance_says_so_at_once(machine, call, question, caplog):
    first, second, new = (
        connect(machine, file_for(disk), timeout_s=3600) for disk in ("old", "old", "new")
    )
    with first.serve(), second.serve():
        second.execute(*call)
        assert [one.status()["ready"] for one in (first, second)] == [True, True]
        with new.serve():
            for old in (first, second):
                status = old.status()
                assert (status["ready"], status["running"]) == (False, True)
                assert "has lost its backup" in status["problem"]
                with pytest.raises(ClientError, match="has lost its backup") as refused:
                    old.execute(*call)
                assert (refused.value.outcome_known, refused.value.is_lasting) == (True, True)
                with pytest.raises(ClientError, match="has lost its backup") as refused:
                    old.query(question)
                assert refused.value.is_lasting
            assert (new.status()["ready"], int(new.execute(*call))) == (True, 2)
        first.close()
        until(lambda: "cannot host the node" in caplog.text)

    assert errors_in(caplog) == []


async def test_a_handover_that_comes_too_late_is_an_error(clocks, monkeypatch, caplog):
    clocks.pause_s = None
    monkeypatch.setattr(takeover, "handover_s", lambda _: 0)
    async with node_on("old") as old:
        await count_up(old)
        assert await life(node_on("new")) == 1

    assert "has taken this backup over" in str(errors_in(caplog))


async def test_a_machine_given_as_an_instance_is_refilled_after_the_trial():
    async with node_on("old") as old:
        await count_up(old)

        assert await life(node_on("new", counter.InMemory(Path("state")))) == 2


async def test_a_command_in_flight_is_shipped_before_the_closing_object(monkeypatch):
    async with node_on("old") as old:
        core, append = core_of(old), core_of(old).log.append

        async def append_late(batch):
            await until_async(lambda: core.fence.is_closed)
            await append(batch)

        monkeypatch.setattr(core.log, "append", append_late)
        in_flight = asyncio.create_task(count_up(old))

        assert (await life(node_on("new")), await in_flight) == (2, 1)


async def test_a_restart_on_the_same_directory_withdraws_the_closing_object():
    await life(node_on("old"))
    assert closings()

    async with node_on("old"):
        assert not closings()


async def test_the_next_worker_of_a_killed_primary_hands_over_what_that_has_not_shipped(clocks):
    clocks.pause_s = None
    await (old := node_on("old")).start()
    await count_up(old)
    await kill(old)
    new = asyncio.create_task(life(node_on("new")))
    await fenced()

    with pytest.raises(CommitLogError, match="has lost its backup"):
        await node_on("old").start()

    assert await new == 2


async def test_a_check_that_finds_the_fence_hands_over(clocks, monkeypatch):
    def list_after_fence(target, prefix):
        if not prefix and threading.current_thread().name == "dengine-sm-backup":
            is_checking.set()
            until(lambda: listing(target, "branches/")[1:])
        return listing(target, prefix)

    clocks.pause_s, listing, is_checking = None, DirectoryTarget.list, threading.Event()
    async with node_on("old") as old:
        await until_async(lambda: core_of(old).shipper._schedule.is_checked)
        monkeypatch.setattr(DirectoryTarget, "list", list_after_fence)
        clocks[-1].advance(100)
        core_of(old).shipper._schedule.wake.set()
        await until_async(is_checking.is_set)
        await count_up(old)

        assert await life(node_on("new")) == 2


async def test_the_wait_for_a_killed_instance_follows_its_latest_interval(monkeypatch, caplog):
    asked = []
    monkeypatch.setattr(takeover, "handover_s", lambda seconds: asked.append(seconds) or 0)
    await life(node_on("old"))
    section = BackupSection("backup", auto_restore=True, interval_s=7)
    await (old := node_on("old", backup=section)).start()
    await kill(old)

    assert (await life(node_on("new")), asked) == (2, [7])
    assert "its writer has not handed over" in caplog.text


async def test_a_writer_that_does_not_hand_over_is_not_waited_for(caplog):
    async with plain_node_on("old") as old:
        await count_up(old)
        await core_of(old).shipper.flush()

        assert await life(node_on("new")) == 2
        assert "does not hand over" in caplog.text


async def test_what_expires_during_a_takeover_is_no_damage(monkeypatch):
    async with node_on("old") as old:

        async def write_history():
            for _ in range(4):
                await count_up(old)
                await old.take_snapshot()
                await core_of(old).shipper.flush()

        before_branch(monkeypatch, 2, write_history)

        assert await life(node_on("new")) == 5


async def test_a_running_task_ends_in_the_old_instance_and_is_not_repeated(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._backup.rounds.handover_s", lambda _: 1000)
    runs.clear(), released.clear()
    async with node_on("old", Mail) as old:
        await old.execute(Mail.post, "first")
        await until_async(lambda: runs)
        starting = asyncio.create_task((new := node_on("new", Mail)).start())
        await until_async(lambda: core_of(old).runner is None)
        released.set()
        await starting
        async with new:
            await new.execute(Mail.post, "second")
            await until_async(lambda: "second" in runs)

        assert runs == ["first", "second"]
        assert [one.done() for one in core_of(old).jobs] == [True, True]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_code_that_cannot_load_the_state_leaves_the_old_instance_alone(has_snapshot):
    async with node_on("old") as old:
        await old.propose(b"poison")
        if has_snapshot:
            await old.take_snapshot()
        await core_of(old).shipper.flush()

        with pytest.raises((DEngineError, ValueError), match="a bug of the new release"):
            await node_on("new", Fragile).start()

        assert (branches(), await count_up(old)) == ([1], 2)


async def test_a_start_that_fails_on_the_last_commits_says_so(monkeypatch, caplog):
    async with node_on("old") as old:
        before_branch(monkeypatch, 2, lambda: old.propose(b"poison"))

        with pytest.raises((DEngineError, ValueError), match="a bug of the new release"):
            await node_on("new", Fragile).start()

    assert "the earlier instance accepts no writes either" in caplog.text


@pytest.mark.parametrize("way", ["connect", "run"])
async def test_a_port_in_use_leaves_the_old_instance_alone(way):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        async with node_on("old", Shop if way == "connect" else "memory"):
            if way == "connect":
                config = attrs.evolve(config_of("new"), server=ServerSection(listen=address))
                with pytest.raises(ServerError, match="cannot listen"):
                    await asyncio.to_thread(connect(Shop, config).serve)
            else:
                (file := file_for("new")).write_text(file.read_text().replace("false", "true"))
                words = "-m", "dengine_sm.cli", "run", "--config", file, "--listen", address
                run = await asyncio.create_subprocess_exec(sys.executable, *words, stderr=PIPE)
                assert b"cannot listen" in (await run.communicate())[1]

            assert branches() == [1]


def test_a_worker_waits_for_the_handover_beyond_its_timeout(clocks):
    def place():
        with connect(Shop, file, timeout_s=0.5).serve() as shop:
            return shop.status()["last_applied"]["index"]

    clocks.pause_s, file = None, file_for("new")
    with ThreadPoolExecutor() as pool:
        with connect(Shop, file_for("old")).serve() as old:
            old.execute(Shop.place, "chair")
            first = pool.submit(place)
            until(lambda: branches()[1:])
            second = pool.submit(place)

            with pytest.raises(TimeoutError):
                second.result(1)

        assert first.result() and second.result()


async def test_expiry_deletes_the_closing_objects_of_earlier_branches():
    await life(node_on("a"))
    async with node_on("b") as node:
        for _ in range(3):
            await count_up(node)
            await node.take_snapshot()
            await core_of(node).shipper.flush()

        assert not closings()


# The last snapshot of a custom machine


def edited(survives=Survives.NOTHING):
    return wallet(1, survives, accepts=lambda _, entry: int(entry.data) < 1000)


def saving_after(before):
    async def save(self, directory, last_included):
        if self.len():  # not in the loader's trial
            await before()
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    return wallet(1, generate_snapshot_data=save)


def snapshots():
    return DirectoryTarget(Path("backup")).list("snapshots/")


@pytest.mark.parametrize("stops_first", [False, True])
@pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
async def test_edited_code_continues_from_the_state_of_the_old_one(survives, stops_first, caplog):
    async with node_on("old", wallet(1, survives)) as old:
        await old.propose(b"5000")
        if stops_first:
            await old.stop()

        for name in "new", "after an idle one":
            async with node_on(name, edited(survives)) as new:
                assert await total(new) == 5000

    assert (len(snapshots()), "are replayed" in caplog.text) == (1, False)
    await cli_async("verify", "--target", "backup")


async def test_the_replay_of_a_trial_start_does_not_become_the_state(caplog):
    async with node_on("old", wallet(1)) as old:
        await old.propose(b"5000")
        await core_of(old).shipper.flush()

        async with node_on("new", wallet(2, same_commands_as=["wallet/1"])) as new:
            assert (await total(new), "are replayed" in caplog.text) == (5000, False)


async def test_a_stop_waits_for_the_slow_upload_of_its_snapshot(clocks, monkeypatch):
    def create_slowly(target, name, data):
        clocks[-1].advance(2 * name.startswith("parts/"))
        create(target, name, data)

    create, clocks.pause_s = DirectoryTarget.create, None
    monkeypatch.setattr(DirectoryTarget, "create", create_slowly)
    async with node_on("old", wallet(1)) as old:
        await old.propose(b"5000")

    uploads = DirectoryTarget(Path("backup")).list("parts/")
    assert (len(snapshots()), len(uploads), len(closings())) == (1, 1, 1)


async def test_after_a_kill_an_idle_run_of_the_old_code_leaves_the_snapshot(monkeypatch):
    monkeypatch.setattr(takeover, "handover_s", lambda _: 0)
    await (old := node_on("old", wallet(1))).start()
    await old.propose(b"5000")
    await core_of(old).shipper.flush()
    await kill(old)

    for name, machine in ("idle", wallet(1)), ("new", wallet(2)):
        async with node_on(name, machine) as node:
            assert await total(node) == 5000


@pytest.mark.parametrize("fault", ["fails", "is late"])
async def test_without_the_snapshot_the_new_instance_replays_and_warns(fault, monkeypatch, caplog):
    async def disturb():
        assert fault == "is late"
        await has_started.wait()

    has_started = asyncio.Event()
    if fault == "is late":
        monkeypatch.setattr(takeover, "saving_s", lambda _: 0.05)
    async with node_on("old", saving_after(disturb)) as old:
        await old.propose(b"7")

        async with node_on("new", wallet(1)) as new:
            has_started.set()
            await until_async(lambda: "gets no last snapshot" in caplog.text)

            assert (await total(new), snapshots()) == (7, [])
            assert "the entries 1 to 1 are replayed" in caplog.text


async def test_the_old_code_starts_again_if_the_new_one_cannot_load_the_last_snapshot():
    def load(self, path):
        state = Wallet.load(self, path)
        assert not state[2], "a bug of the new release"
        return state

    async with node_on("old", wallet(1)) as old:
        await old.propose(b"5000")
        with pytest.raises(StorageFormatError, match="a bug of the new release"):
            await node_on("new", wallet(2, same_commands_as=["wallet/1"], load=load)).start()

    async with node_on("again", wallet(1)) as again:
        assert await total(again) == 5000


async def test_the_snapshots_of_handovers_expire(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._snapshots.retention._KEPT_AT_STOP", 3)
    async with AsyncExitStack() as stack:
        for name in "abcde":
            count = await count_up(node := await stack.enter_async_context(node_on(name)))
        await core_of(node).shipper.flush()

        assert (count, len(snapshots())) == (5, 3)
    await cli_async("verify", "--target", "backup")


def test_the_error_of_an_empty_directory_that_requires_data_restores_it():
    with connect(Shop, "data/", backup="backup").serve() as shop:
        shop.execute(Shop.place, "chair")
    shutil.rmtree("data")

    with (
        pytest.raises(DataLossError) as raised,
        connect(Shop, "data/", backup="backup", create=False).serve(),
    ):
        pass

    assert not os.path.exists("data/log")
    cli(*str(raised.value).partition("run: dengine-sm ")[2].split())
    with connect(Shop, "data/", backup="backup", create=False).serve() as shop:
        assert shop.execute(Shop.place, "table") == 2
