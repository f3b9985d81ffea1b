"""While a large delete is applied, a node answers reads and lease renewals."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from support.nodes import BACKENDS, JournalEngine, node_on

from dengine_sm._base.system.clock import ManualClock
from dengine_sm.contract import ApplyResult
from dengine_sm.kv import Delete, GrantLease, KeepAlive, Put, Range, RevokeLease, encode_command
from dengine_sm.kv._commands import Command
from dengine_sm.kv._results import LeaseAnswer, decode_answer
from dengine_sm.node import Node
from dengine_sm.storage._memory import MemoryEngine

KEYS = [b"old/%03d" % number for number in range(200)]
DELETE = Delete(b"old/", b"old0")


@pytest.fixture(autouse=True)
def few_rows_are_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dengine_sm.kv._machine._SHORT_ROWS", 100)


def submit(node: Node, command: Command) -> asyncio.Future[ApplyResult]:
    return node.submit(encode_command(command))


async def fill(node: Node) -> None:
    """Put the old keys with lease 1, and a lock with lease 2."""
    commands: list[Command] = [GrantLease(lease=1, ttl_ms=99_000), GrantLease(lease=2, ttl_ms=2000)]
    commands += [Put(b"lock", b"1", lease=2), *(Put(key, b"1", lease=1) for key in KEYS)]
    await node.propose_many([*map(encode_command, commands)])


@asynccontextmanager
async def held(node: Node, command: Command) -> AsyncIterator[None]:
    """Keep the write of a command waiting until the block ends."""
    release, write = threading.Event(), JournalEngine.write

    def wait(engine: JournalEngine, rows: Mapping[bytes, bytes | None]) -> None:
        assert release.wait(120)
        write(engine, rows)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JournalEngine, "write", wait)
        applied = submit(node, command)
        try:
            yield
        finally:
            release.set()
        assert (await applied).succeeded


@pytest.mark.parametrize("command", [DELETE, RevokeLease(1)])
async def test_reads_and_renewals_are_answered_meanwhile(tmp_path: Path, command: Command) -> None:
    clock = ManualClock()
    async with node_on(tmp_path, "journal", clock=clock) as node:
        await fill(node)

        async with held(node, command):
            for _ in range(5):
                answer = decode_answer((await submit(node, KeepAlive(2))).value)
                assert isinstance(answer, LeaseAnswer)
                assert (answer.lease, answer.ttl_ms) == (2, 2000)
                assert await node.read(KEYS[0]) == b"1"
                clock.advance(1.5)

        await node.tick()
        assert await node.read_many([b"lock", KEYS[0]]) == [b"1", None]


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_a_lease_that_ends_meanwhile_is_not_renewed(tmp_path: Path, is_revoked: bool) -> None:
    clock = ManualClock()
    async with node_on(tmp_path, "journal", clock=clock) as node:
        await fill(node)

        async with held(node, DELETE):
            await submit(node, KeepAlive(2))
            if is_revoked:
                submit(node, RevokeLease(2))
            else:
                clock.advance(2)
            late = submit(node, KeepAlive(2))
            await submit(node, KeepAlive(1))

        assert not (await late).succeeded


async def test_short_scans_leave_the_event_loop_after_a_huge_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.kv._machine._HUGE_ROWS", 100)
    async with node_on(tmp_path, "journal", clock=ManualClock()) as node:
        await fill(node)
        await submit(node, DELETE)

        async with held(node, Delete(b"lock", b"locl")):
            assert (await submit(node, KeepAlive(1))).succeeded


@pytest.mark.parametrize("backend", BACKENDS)
async def test_a_long_chunk_is_applied_and_replayed(
    tmp_path: Path, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.storage._store._RECENT_BYTES", 40_000)
    async with node_on(tmp_path, backend) as node:
        await fill(node)
        await submit(node, DELETE)
        assert await node.read(KEYS[0]) is None
        await submit(node, Put(b"lock", b"2"))
        assert await node.count() == 1

    async with node_on(tmp_path, "file") as node:
        assert (await node.scan()).entries == ((b"lock", b"2"),)


@pytest.mark.parametrize("command", [DELETE, RevokeLease(1)])
async def test_memory_deletes_in_steps_that_no_reader_sees(
    tmp_path: Path, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.storage._memory._STEP", 50)
    write, steps, seen = MemoryEngine.write, [], set()

    def write_and_read(engine: MemoryEngine, rows: Mapping[bytes, bytes | None]) -> None:
        write(engine, rows)
        steps.append(len(rows))
        seen.update(map(machine.get, KEYS), machine.get_many(KEYS))
        seen.update(machine.entry_at_once(key)[1] for key in KEYS)
        seen.update(machine.range(Range(b"old/", b"old0")).entries)

    async with node_on(tmp_path, "file", clock=ManualClock()) as node:
        await fill(node)
        machine = node._core.manager.machine
        with closing(machine.storage_engine.view()) as earlier, monkeypatch.context() as patch:
            before = [*earlier.scan(b"", None)]
            patch.setattr(MemoryEngine, "write", write_and_read)

            await submit(node, command)

            assert [*earlier.scan(b"", None)] == before
        assert max(steps) == 50
        assert seen == {None}
        await submit(node, Put(KEYS[0], b"2"))
        assert await node.read(KEYS[0]) == b"2"
