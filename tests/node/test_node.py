"""A running node under load: answers, cancellation, stopping, snapshots, damage."""

from __future__ import annotations

import asyncio
import os
import random
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from support.effort import EFFORT
from support.nodes import JournalEngine, node_on, source_of
from support.variants import usually

from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.contract import ApplyResult, Survives
from dengine_sm.errors import (
    CommitLogError,
    ConfigError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.kv import CompareAndSwap, KeyValueStateMachine, Put, encode_command
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.node._state.machine_manager import MachineSource
from dengine_sm.snapshots import SnapshotStore


def put(key: bytes, value: bytes = b"1") -> bytes:
    return encode_command(Put(key, value))


def new(number: int) -> bytes:
    """Return a command that succeeds once."""
    return encode_command(CompareAndSwap(b"%d" % number, None, b"1"))


async def test_a_deleted_log_acknowledges_nothing(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        next(tmp_path.glob("log/*.log")).unlink()
        with pytest.raises(CommitLogError, match="nothing was committed"):
            await node.propose(put(b"key"))


async def test_a_deleted_lock_file_lets_no_second_node_in(tmp_path: Path) -> None:
    async with node_on(tmp_path):
        (tmp_path / "LOCK").unlink()
        with pytest.raises(StorageError, match="in use by another node"):
            await node_on(tmp_path).start()


async def test_refused_commands_are_not_kept(tmp_path: Path) -> None:
    node, command = node_on(tmp_path), put(b"key")
    references = []
    for _ in range(3):
        with suppress(NotRunningError):
            await node.propose(command)
        references.append(sys.getrefcount(command))
    assert references[0] == references[-1]


async def test_cancelled_proposals_hold_up_nobody(tmp_path: Path) -> None:
    rng = random.Random(8)
    async with node_on(tmp_path) as node, asyncio.timeout(30):
        for round_ in range(300):
            numbers = range(round_ * 10, round_ * 10 + 10)
            tasks = [asyncio.create_task(node.propose(new(number))) for number in numbers]
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            cancelled = rng.sample(tasks, rng.randint(1, 9))
            for task in cancelled:
                task.cancel()
            for task in tasks:
                if task not in cancelled:
                    assert (await task).succeeded
            await asyncio.gather(*cancelled, return_exceptions=True)
        assert (await node.propose(put(b"last"))).succeeded


@pytest.mark.slow
async def test_stopping_under_load_answers_every_caller_truly(tmp_path: Path) -> None:
    numbers = count()
    answers: dict[int, ApplyResult | DEngineError] = {}

    async def propose(node: Node) -> None:
        while True:
            number = next(numbers)
            try:
                answers[number] = await node.propose(new(number))
            except DEngineError as exc:
                answers[number] = exc
                return

    for round_ in range(15 * EFFORT):
        async with node_on(tmp_path) as node, asyncio.timeout(30):
            tasks = [asyncio.create_task(propose(node)) for _ in range(50)]
            while len(answers) < round_ * 300:
                await asyncio.sleep(0)
            await node.stop()
            await asyncio.gather(*tasks)
    async with node_on(tmp_path) as node:
        present = {int(key) for key, _ in (await node.scan()).entries}
    for number, answer in answers.items():
        if isinstance(answer, ApplyResult):
            assert answer.succeeded and number in present
        else:
            assert isinstance(answer, NotRunningError) and number not in present, answer


@pytest.mark.slow
async def test_snapshots_under_load_hold_the_state_at_their_label(tmp_path: Path) -> None:
    """Entry n sets the key n % 50 to n: every label tells the whole state."""
    checked = 0
    async with node_on(tmp_path) as node, asyncio.timeout(60):

        async def write() -> None:
            for start in count(1, 20):
                if start > 20_000 and checked > 10:
                    return
                numbers = range(start, start + 20)
                await node.propose_many([put(b"%d" % (n % 50), b"%d" % n) for n in numbers])

        writing = asyncio.create_task(write())
        while not writing.done():
            await asyncio.sleep(0.01)
            label = (await node.take_snapshot()).last_included
            snapshot = SnapshotStore(tmp_path / "snapshots").list()[0]
            if snapshot.metadata.last_included == label:
                machine = source_of("file").create(tmp_path / "other")
                machine.start()
                await machine.apply_snapshot_from_file(snapshot.metadata, snapshot.directory)
                for n in range(max(1, label.index - 49), label.index + 1):
                    assert machine.get(b"%d" % (n % 50)) == b"%d" % n, label
                checked += 1
        await writing


def damage_row(node: Node, key: bytes) -> None:
    """Flip a bit of a value in the file of the running state."""
    journal = max((node.config.node.data_dir).glob("state-*/journal"))
    engine = JournalEngine(journal.parent)
    engine.open()
    offset, _ = engine.places[key]
    engine.close()
    with open(journal, "rb+") as file:
        file.seek(offset)
        flipped = file.read(1)[0] ^ 4
        file.seek(offset)
        file.write(bytes([flipped]))


@pytest.mark.slow
async def test_a_damaged_row_is_rebuilt_while_the_node_serves(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node, asyncio.timeout(60):
        await node.propose_many([put(b"key %d" % n, b"%d" % n * 20) for n in range(2000)])
        written = {}

        async def write(number: int) -> None:
            for n in count():
                key = b"%d/%d" % (number, n)
                try:
                    await node.propose(put(key))
                    written[key] = b"1"
                except ProposalOutcomeUnknown:
                    pass
                if is_enough.is_set():
                    return

        async def read() -> None:
            while not is_enough.is_set():
                n = random.randrange(2000)
                assert await node.read(b"key %d" % n) == b"%d" % n * 20
                assert await node.read_many([b"key %d" % n]) == [b"%d" % n * 20]

        is_enough = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for number in range(8):
                group.create_task(write(number))
                group.create_task(read())
            for round_ in range(5):
                damage_row(node, b"key %d" % round_)
                # A single read finds what was written last in memory.
                assert await node.read_many([b"key %d" % round_]) == [b"%d" % round_ * 20]
                await node.take_snapshot()
            is_enough.set()
        entries = dict((await node.scan()).entries)
        assert entries.items() >= written.items()
        assert len([key for key in entries if key.startswith(b"key")]) == 2000


@pytest.mark.slow
async def test_reads_of_a_row_that_is_being_mended_do_no_harm(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node, asyncio.timeout(60):
        await node.propose_many([put(b"key %d" % n, b"%d" % n * 200) for n in range(2000)])
        await node.take_snapshot()
        damage_row(node, b"key 7")

        async def read() -> None:
            for _ in range(100):
                assert await node.read_many([b"key 7"]) == [b"7" * 200]

        await asyncio.gather(*(read() for _ in range(8)))


@pytest.mark.parametrize("command", ["text", 5, None, bytearray(b"1")])
async def test_what_is_not_bytes_never_gets_into_the_log(tmp_path: Path, command: Any) -> None:
    async with node_on(tmp_path) as node:
        with pytest.raises(TypeError, match="expected a command as bytes"):
            await node.propose(command)
        with pytest.raises(TypeError, match="expected a command as bytes"):
            await node.propose_many([put(b"key"), command])

        assert node.status().commit_index == 0


async def test_a_small_command_passes_large_ones_that_wait(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        large = [
            asyncio.create_task(node.propose(put(b"large", b"%d" % number * (1 << 20))))
            for number in range(8)
        ]
        await asyncio.sleep(0)

        small = await node.propose(put(b"small"))

        indices = [(await one).index for one in large]
        assert indices == sorted(indices)
        assert small.index <= 3
        assert await node.read(b"large") == b"7" * (1 << 20)


async def test_a_command_that_the_log_does_not_take_is_refused_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FileLog, "max_append_bytes", 1000)
    async with node_on(tmp_path) as node:
        small, large = await asyncio.gather(
            node.propose(put(b"small")),
            node.propose(put(b"large", b"x" * 1000)),
            return_exceptions=True,
        )

        assert isinstance(small, ApplyResult) and small.succeeded
        assert isinstance(large, CommitLogError)
        assert (await node.scan()).entries == ((b"small", b"1"),)


def open_files() -> set[tuple[str, str]]:
    """Return the number and the target of each descriptor of this process."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # that of the listing is closed again
            found.add((number, os.readlink(f"/proc/self/fd/{number}")))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "journal"], "journal"))
async def test_a_start_that_is_cancelled_or_stopped_leaves_nothing_open(
    tmp_path: Path, backend: str
) -> None:
    async with node_on(tmp_path, backend) as node:
        await node.propose(put(b"key"))
    before = open_files()  # the garbage collector may yet close those of earlier tests
    for delay in range(60):
        node = node_on(tmp_path, backend)
        starting = asyncio.create_task(node.start())
        for _ in range(delay // 2):
            await asyncio.sleep(0)
        if delay % 2:
            starting.cancel()
        else:
            await node.stop()
        await asyncio.wait([starting])
        await node.stop()
        assert open_files() - before == set(), delay
    async with node:
        assert await node.read(b"key") == b"1"


@pytest.mark.slow
async def test_stopping_ends_a_snapshot_without_a_failure(tmp_path: Path) -> None:
    snapshots = tmp_path / "snapshots"
    commands = [put(b"%d" % number) for number in range(50_000)]
    async with node_on(tmp_path, min_log_bytes=1) as node, asyncio.timeout(60):
        await node.propose_many(commands)
        while not (snapshots / "taken.new" / "rows.cbor").exists():
            await node.propose_many(commands[:1000])
    assert node.status().failure is None
    assert not list(snapshots.glob("*.new"))


@pytest.mark.slow
async def test_stopping_waits_for_a_rebuild_and_what_waits_for_it(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node, asyncio.timeout(30):
        await node.propose_many([put(b"%d" % number) for number in range(20_000)])
        damage_row(node, b"7")
        reading = asyncio.create_task(node.read_many([b"7"]))
        while not node._core.manager.is_rebuilding:
            await asyncio.sleep(0)
        waiting = asyncio.create_task(node.propose(put(b"new")))
        await asyncio.sleep(0)

        await node.stop()

        assert (await waiting).succeeded
        [value] = await asyncio.gather(reading, return_exceptions=True)
        assert value == [b"1"] or isinstance(value, NotRunningError)


def test_a_node_stops_though_the_event_loop_cancels_everything(tmp_path: Path) -> None:
    async def use() -> None:
        async with node_on(tmp_path) as node:
            await node.propose(encode_command(Put(b"k", b"1", ttl_ms=60_000)))
            for task in asyncio.all_tasks():
                task.cancel()
            await asyncio.sleep(1)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(use())


class ShortKeys(JournalEngine):
    max_key_bytes = 50


async def test_limits_are_in_the_log_and_bind_every_backend(tmp_path: Path) -> None:
    """NODE-10: replicas on different engines reject the same commands."""
    short = MachineSource(
        "short", lambda path: KeyValueStateMachine(path, ShortKeys(path)), Survives.KILL
    )
    async with node_on(tmp_path / "first", short) as node:
        assert (await node.propose(put(b"k" * 39))).succeeded
        assert not (await node.propose(put(b"k" * 40))).succeeded
    async with node_on(tmp_path / "first", "file") as node:
        assert not (await node.propose(put(b"k" * 40))).succeeded


@pytest.mark.parametrize(("name", "value"), [("history_bytes", 0), ("max_sessions", 1 << 63)])
async def test_a_limit_out_of_range_is_named(tmp_path: Path, name: str, value: int) -> None:
    section = StateMachineSection(options={name: value})
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), state_machine=section)

    with pytest.raises(ConfigError, match=rf"^state_machine.options.{name}: expected 1 to 2"):
        await NodeBuilder(config).build().start()


async def test_a_backend_that_refuses_the_limits_leaves_the_old_state(tmp_path: Path) -> None:
    short = MachineSource(
        "short", lambda path: KeyValueStateMachine(path, ShortKeys(path)), Survives.KILL
    )
    async with node_on(tmp_path, "journal") as node:
        assert (await node.propose(put(b"k"))).succeeded
    with pytest.raises(ConfigError, match="max_key_bytes: the state accepts keys of 65536 bytes"):
        await node_on(tmp_path, short).start()
    assert stored_by(tmp_path) == "journal"
    async with node_on(tmp_path, "journal") as node:
        assert await node.read(b"k") == b"1"
    assert [path.name for path in tmp_path.glob("state-*")] == ["state-1"]


async def test_two_nodes_never_share_a_directory(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        await node.propose(put(b"key"))
        with pytest.raises(
            StorageError, match=rf"in use by another node \(process {os.getpid()}\)"
        ):
            await node_on(tmp_path).start()
        assert await node.read(b"key") == b"1"


def test_a_node_may_run_in_one_event_loop_after_the_other(tmp_path: Path) -> None:
    node = node_on(tmp_path)

    async def use() -> None:
        async with node:
            await asyncio.gather(*(node.propose(put(b"%d" % number)) for number in range(10)))
            await node.take_snapshot()

    asyncio.run(use())
    asyncio.run(use())
