"""A key's own TTL counts the time in which no node runs; leases and older keys pause."""

import shutil

import pytest
from support.nodes import node_on

from dengine_sm import CommitLogError, ManualClock
from dengine_sm.kv import (
    GrantLease,
    InSession,
    OpenSession,
    Put,
    Range,
    Transaction,
    encode_command,
    read_snapshot,
)
from dengine_sm.kv._downtime import Downtime, first_note
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.server._access import _of_command


@pytest.fixture
def clock():
    return ManualClock()


async def send(node, command):
    result = await node.propose(encode_command(command))
    assert result.succeeded
    return result


async def put(node, key, ttl_s=None):
    await send(node, Put(key, b"", ttl_s and ttl_s * 1000))


async def keys_of(node):
    return [key for key, _ in (await node.scan()).entries]


async def keys_after(node, clock, seconds):
    clock.advance(seconds)
    await node.tick()
    return await keys_of(node)


async def test_a_start_deletes_the_keys_that_have_expired_but_no_lease(tmp_path, clock):
    async with node_on(tmp_path, clock=clock) as node:
        await send(node, GrantLease(10_000, 7))
        await send(node, Put(b"leased", b"", lease=7))
        await put(node, b"\0brief", 10)
        await put(node, b"long", 100)
        await put(node, b"replaced", 10)
        await put(node, b"replaced")
        revision, _ = await node.revisions()
    clock.advance(60)

    async with node_on(tmp_path, clock=clock) as node:
        assert await keys_of(node) == [b"leased", b"long", b"replaced"]
        assert await node.leases() == [7]
        events = node.events(revision + 1)
        _, [deleted] = await anext(events)
        await events.aclose()
        assert (deleted.key, deleted.entry) == (b"\0brief", None)

        assert await keys_after(node, clock, 39.9) == [b"long", b"replaced"]
        assert await keys_after(node, clock, 0.1) == [b"replaced"]


async def test_each_key_counts_the_downtimes_since_its_put_across_snapshots(tmp_path, clock):
    for key in b"a", b"b", None, b"c":
        async with node_on(tmp_path, clock=clock) as node:
            if key:
                await put(node, key, 1000)
            await node.take_snapshot()
        clock.advance(100)

    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"d", 1000)

        assert await keys_after(node, clock, 599) == [b"a", b"b", b"c", b"d"]
        assert await keys_after(node, clock, 1) == [b"b", b"c", b"d"]
        assert await keys_after(node, clock, 99) == [b"b", b"c", b"d"]
        assert await keys_after(node, clock, 1) == [b"c", b"d"]
        assert await keys_after(node, clock, 200) == [b"d"]
        assert await keys_after(node, clock, 100) == []

        await keys_after(node, clock, 600)
        assert node._core.manager.machine.__downtime__.due_until(0) is None
        assert node._core.progress.next_deadline() == float("inf")


@pytest.mark.parametrize("how", ["alone", "in a transaction", "in a session"])
async def test_downtime_counts_after_a_crash_just_after_the_first_put(tmp_path, clock, how):
    async with node_on(tmp_path / "data", clock=clock) as node:
        command = Put(b"key", b"", 10_000)
        if how == "in a transaction":
            command = Transaction(success=(command,))
        elif how == "in a session":
            command = InSession(int.from_bytes((await send(node, OpenSession())).value), 1, command)
        await send(node, command)
        shutil.copytree(tmp_path / "data", tmp_path / "crashed")
    clock.advance(10)

    async with node_on(tmp_path / "crashed", clock=clock) as node:
        assert await keys_of(node) == []


async def test_sessions_pause(tmp_path, clock):
    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"before", 10)
        session = int.from_bytes((await send(node, OpenSession())).value)
        await put(node, b"after", 10)
    clock.advance(86_400)

    async with node_on(tmp_path, clock=clock) as node:
        await send(node, InSession(session, 1, Put(b"key", b"")))
        assert await keys_of(node) == [b"key"]


async def test_the_remaining_time_of_a_key_counts_the_downtime(tmp_path, clock):
    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"key", 100)
    clock.advance(60)

    async with node_on(tmp_path, clock=clock) as node:
        [entry] = (await node.range(Range(b"key"))).entries
        await node.take_snapshot()
        snapshot = node._core.snapshotter.newest.snapshot

        assert (await node.lease(entry.lease)).remaining_ms == 40_000
        assert [*read_snapshot(snapshot.directory)] == [(b"key", b"", 40_000)]


@pytest.mark.parametrize(
    ("lease", "expected"), [(0, [b"key"]), (None, [])], ids=["new", "same TTL"]
)
async def test_a_put_just_before_the_delete_decides(tmp_path, clock, monkeypatch, lease, expected):
    def after_a_put(self, leases):
        monkeypatch.undo()
        return [encode_command(Put(b"key", b"new", lease=lease)), *self.deletes(leases)]

    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"key", 10)
    clock.advance(60)
    monkeypatch.setattr(Downtime, "deletes", after_a_put)

    async with node_on(tmp_path, clock=clock) as node:
        assert await keys_of(node) == expected


async def test_a_node_starts_on_a_full_log_and_deletes_later(tmp_path, clock, monkeypatch):
    async def refuse(self, batch):
        batch.fail(CommitLogError("the disk is full"))

    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"key", 10)
    clock.advance(60)
    monkeypatch.setattr(FileLog, "append", refuse)

    async with node_on(tmp_path, clock=clock) as node:
        monkeypatch.undo()
        await put(node, b"new", 10)

        assert await keys_after(node, clock, 1) == [b"new"]


async def test_a_store_without_such_keys_gets_no_entry(tmp_path, clock):
    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"key", 10)
        await put(node, b"key")
    before = node.last_applied
    clock.advance(60)

    async with node_on(tmp_path, clock=clock) as node:
        assert node.last_applied == before


def test_only_root_may_send_a_note():
    assert [*_of_command(encode_command(GrantLease(1000, 7)))] == []
    assert [*_of_command(first_note(1))] == [*_of_command(b"\x81\x0d")] != []  # as for `Compact`
