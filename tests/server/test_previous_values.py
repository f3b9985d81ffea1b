"""A watch reads a large revision's previous values from a copy, which outlasts a compaction."""

from __future__ import annotations

import asyncio
import errno
import os
import tempfile
import threading
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from server.etcd.calls import METHODS
from support.nodes import node_on
from support.polling import until_async

from dengine_sm._rpc import Channel
from dengine_sm._rpc.api import client_pb2
from dengine_sm._rpc.etcd import pb
from dengine_sm._tools.purge import purge
from dengine_sm.client import Client
from dengine_sm.errors import RevisionError
from dengine_sm.files import KEPT_FREE_BYTES
from dengine_sm.kv import (
    Compact,
    Configure,
    Delete,
    GrantLease,
    Put,
    RevokeLease,
    Transaction,
    encode_command,
)
from dengine_sm.kv._state import PURGE_KEY
from dengine_sm.server import NodeServer
from dengine_sm.server._key_value import feed, previous_values
from dengine_sm.server._key_value.previous_values import Copy

KEYS = [b"old/%02d" % number for number in range(40)]
VALUES = [key.ljust(1000) for key in KEYS]
PUTS = [Put(key, value, lease=1) for key, value in zip(KEYS, VALUES, strict=True)]
DELETE = Delete(b"old/", b"old0")
FILLED = 1 + len(KEYS)
"""The revision after `PUTS`."""
PURGE_COMMANDS = Put(PURGE_KEY, b""), Delete(PURGE_KEY)
"""With a compaction, this is all that a host learns of another host's purge."""

LOW_LIMITS = (
    "kv._history.HISTORY_ROW_BYTES",
    "kv._events.LARGE_REVISION_BYTES",
    "server._key_value.feed._PAGE_BYTES",
    "server._key_value.feed._UNREAD_BYTES",
    "server._etcd._watch._RESPONSE_BYTES",
)


class Store:
    """A node with `KEYS`, and its server, whose watches stall within a large revision."""

    def __init__(self, node, server):
        self.node = node
        self.address = server.address
        self.feed = server._feed
        self.stalled = set()
        self.go_on = asyncio.Event()

    async def propose(self, *commands):
        await self.node.propose_many([*map(encode_command, commands)])

    async def until_stalled(self, count=1):
        await until_async(lambda: len(self.stalled) == count)

    async def until_handed_out(self):
        revision, _ = await self.node.revisions()
        await until_async(lambda: self.feed.revision == revision)

    async def compact(self):
        """Compact in one batch with two puts, so that the feed skips a revision too."""
        revision, _ = await self.node.revisions()
        await self.propose(Put(b"a", b""), Put(b"a", b""), Compact(revision + 2))

    def copies(self):
        """Return the descriptors of the unnamed files in the data directory."""
        found = []
        for link in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                target = link.readlink()
                is_unnamed = target.name.endswith("(deleted)")
                if is_unnamed and target.parent == self.node.config.node.data_dir:
                    found.append(link)
        return found

    async def until_no_copies(self):
        await until_async(lambda: not self.copies(), timeout_s=20)

    @asynccontextmanager
    async def watch(self, **fields):
        """Yield a call of etcd's API that watches all of `KEYS`, unless `fields` say otherwise."""
        fields = {"key": b"old/", "range_end": b"old0", "prev_kv": True, **fields}
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields))
        async with Channel(self.address) as channel, channel.stream(METHODS["Watch"][0]) as call:
            await call.send(request.SerializeToString())
            assert pb.WatchResponse.FromString(await anext(call)).created
            yield call


@pytest.fixture
async def store(tmp_path, monkeypatch):
    for name in LOW_LIMITS:
        monkeypatch.setattr(f"dengine_sm.{name}", 2500)
    complete_part = feed.Feed._complete_part

    async def stall(self, watcher):
        store.stalled.add(watcher)
        await store.go_on.wait()
        await complete_part(self, watcher)

    monkeypatch.setattr(feed.Feed, "_complete_part", stall)
    async with node_on(tmp_path, "journal") as node, NodeServer(node) as server:
        store = Store(node, server)
        await store.propose(GrantLease(10**9, 1), *PUTS)
        yield store
        store.go_on.set()
    await store.until_no_copies()


@pytest.fixture
def held_copy(monkeypatch):
    """Return an event that is set when a copy begins, and one that lets it go on."""
    has_begun = threading.Event()
    go_on = threading.Event()
    fill = Copy.fill

    def wait_and_fill(*arguments):
        has_begun.set()
        go_on.wait(60)
        fill(*arguments)

    monkeypatch.setattr(Copy, "fill", wait_and_fill)
    yield has_begun, go_on
    go_on.set()


async def previous_values_of(call, count=40):
    """Return so many previous values of a watch, or fewer if it is cancelled."""
    values = []
    while len(values) < count:
        response = pb.WatchResponse.FromString(await anext(call))
        if response.canceled:
            assert response.compact_revision
            break
        values += [event.prev_kv.value for event in response.events]
    return values


@pytest.mark.parametrize(
    "command",
    [DELETE, RevokeLease(1), Transaction((), tuple(Put(key, b"") for key in KEYS))],
    ids=["range", "lease", "puts"],
)
@pytest.mark.parametrize("fragment", [False, True])
async def test_a_compaction_does_not_end_a_watch_within_a_revision(store, command, fragment):
    async with store.watch(fragment=fragment) as call:
        await store.propose(command)
        await store.until_stalled()

        await store.compact()
        store.go_on.set()

        assert await previous_values_of(call) == VALUES


@pytest.mark.parametrize("many_events", [5000, 10])
@pytest.mark.parametrize("is_live", [False, True])
async def test_the_client_outlasts_the_limit_of_the_history(
    store, monkeypatch, is_live, many_events
):
    monkeypatch.setattr(feed, "_MANY_EVENTS", many_events)
    async with Client(store.address) as client:
        changes = client.watch(prefix=b"old/", start_revision=FILLED)
        if is_live:
            await anext(changes)
        await store.propose(DELETE)
        if not is_live:
            await anext(changes)
        await store.until_stalled()

        await store.propose(Configure(100, 2000, 4, 1000), *[Put(b"a", VALUES[0])] * 5)
        store.go_on.set()

        assert (await store.node.revisions())[1] > FILLED + 1
        assert [(await anext(changes)).previous.value for _ in KEYS] == VALUES
        await changes.aclose()


async def test_a_client_of_d_engine_outlasts_a_compaction(store):
    request = client_pb2.WatchRequest(key=b"old/", prefix=True, prev_kv=True)
    method = "/d_engine.client.RaftClientService/Watch"
    async with Channel(store.address) as channel, channel.stream(method) as call:
        await call.send(request.SerializeToString())
        call.end()
        await until_async(lambda: [*store.feed._watchers])
        await store.propose(DELETE)
        await store.until_stalled()

        await store.compact()
        store.go_on.set()

        changes = [client_pb2.WatchResponse.FromString(await anext(call)) for _ in KEYS]
        assert [change.prev_value for change in changes] == VALUES


async def test_a_compaction_during_the_copy_is_not_delayed_and_does_no_harm(store, held_copy):
    has_begun, go_on = held_copy
    store.go_on.set()
    async with store.watch() as call:
        await store.propose(DELETE)
        await until_async(has_begun.is_set)

        await store.compact()
        go_on.set()

        assert await previous_values_of(call) == VALUES


async def test_a_watch_that_begins_during_the_copy_gets_its_own(store, held_copy):
    has_begun, go_on = held_copy
    async with store.watch(key=KEYS[-1], range_end=b""):
        await store.propose(DELETE)
        await until_async(has_begun.is_set)
        async with store.watch(start_revision=FILLED + 1) as late:
            go_on.set()
            await store.until_stalled(2)

            await store.compact()
            store.go_on.set()

            assert await previous_values_of(late) == VALUES


async def test_the_changes_after_a_large_revision_outlast_the_compaction_too(store):
    again = [b"old/again/%02d" % number for number in range(20)]
    await store.propose(*(Put(key, VALUES[0]) for key in again))
    async with store.watch(fragment=True) as call:
        for command in (RevokeLease(1), Put(KEYS[0], b"new"), DELETE):
            await store.propose(command)
            await store.until_handed_out()

        await store.compact()
        store.go_on.set()

        expected = [*VALUES, b"", b"new", *[VALUES[0]] * len(again)]
        assert await previous_values_of(call, len(expected)) == expected
        await store.until_no_copies()


async def test_a_watch_of_one_key_passes_two_large_revisions_in_order(store):
    async with store.watch(key=KEYS[-1], range_end=b"") as call:
        for commands in ([DELETE], PUTS, [DELETE], [Put(KEYS[-1], b"new")]):
            await store.propose(*commands)
            await store.until_handed_out()

        store.go_on.set()

        assert await previous_values_of(call, 4) == [VALUES[-1], b"", VALUES[-1], b""]
        await store.until_no_copies()


async def test_a_stalled_watch_queues_only_a_few_later_changes(store):
    async with store.watch() as call:
        await store.propose(DELETE)
        await store.until_stalled()

        await store.propose(*[Put(KEYS[0], VALUES[0])] * 10)
        await store.until_handed_out()

        [watcher] = store.stalled
        assert len(watcher.postponed) == 2
        store.go_on.set()
        assert await previous_values_of(call, 50) == [*VALUES, b"", *[VALUES[0]] * 9]


async def test_watches_share_a_copy_of_only_their_values_until_the_last_has_left(store):
    async with store.watch(prev_kv=False), store.watch(key=KEYS[-1], range_end=b"") as call:
        async with store.watch(key=KEYS[-2]):
            await store.propose(DELETE)
            await store.until_stalled(2)
        await until_async(lambda: len(store.feed._with_previous) == 1)

        [copy] = store.copies()
        assert copy.stat().st_size // len(VALUES[0]) == 2
        await store.compact()
        store.go_on.set()
        assert await previous_values_of(call, 1) == VALUES[-1:]


async def test_a_copy_goes_with_its_last_event_and_the_watch_goes_on(store):
    async with store.watch() as call:
        await store.propose(DELETE)
        await store.until_stalled()
        await store.propose(Put(KEYS[0], b"new"))
        await store.until_handed_out()

        store.go_on.set()

        assert await previous_values_of(call, 41) == [*VALUES, b""]
        await store.until_no_copies()


async def test_a_copy_goes_with_its_watcher(store):
    async with store.watch(key=b"other", range_end=b""):  # it keeps the feed running
        async with store.watch():
            await store.propose(DELETE)
            await store.until_stalled()
            assert store.copies()

        await store.until_no_copies()


@pytest.mark.parametrize("leaves", [False, True], ids=["cancelled", "disconnected"])
async def test_a_watcher_that_goes_during_its_copy_leaves_no_file(
    store, held_copy, monkeypatch, leaves
):
    has_begun, go_on = held_copy
    closed = []
    forget = previous_values.Copies.forget
    monkeypatch.setattr(
        previous_values.Copies, "forget", lambda *given: closed.append(forget(*given))
    )
    await store.propose(DELETE)
    async with store.watch(key=b"other", range_end=b"", prev_kv=False):
        async with store.watch(start_revision=FILLED + 1) as call:
            await until_async(has_begun.is_set)
            if not leaves:
                cancel = pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=0))
                await call.send(cancel.SerializeToString())
                await until_async(lambda: not store.feed._with_previous)
                go_on.set()
                await until_async(lambda: closed, timeout_s=20)
        await until_async(lambda: not store.feed._with_previous)
        go_on.set()

        await until_async(lambda: closed, timeout_s=20)
        assert store.copies() == []


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_child_keeps_no_copy(store):
    async with store.watch():
        await store.propose(DELETE)
        await store.until_stalled()

        if not (child := os.fork()):
            os._exit(len(store.copies()))

        assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)


def refuse_file(**options):
    raise OSError(errno.ENOSPC, "No space left on device")


def full_file(**options):
    return Path("/dev/full").open("wb")


NO_ROOM = {
    "little room": (previous_values, "free_bytes", lambda path: KEPT_FREE_BYTES + 50_000),
    "no file": (tempfile, "TemporaryFile", refuse_file),
    "failed write": (tempfile, "TemporaryFile", full_file),
}


@pytest.mark.parametrize("cause", NO_ROOM)
@pytest.mark.parametrize(("is_compacted", "expected"), [(False, VALUES), (True, [])])
async def test_without_room_a_watch_reads_the_history(
    store, monkeypatch, caplog, cause, is_compacted, expected
):
    monkeypatch.setattr(*NO_ROOM[cause])
    async with store.watch() as call:
        await store.propose(DELETE)
        await store.until_stalled()

        if is_compacted:
            await store.compact()
        store.go_on.set()

        assert await previous_values_of(call) == expected
    assert f"within revision {FILLED + 1}, which has no copy" in caplog.text


async def test_a_purge_closes_the_copies(store):
    async with Client(store.address) as client:
        await store.propose(DELETE)
        changes = client.watch(prefix=b"old/", start_revision=FILLED + 1)
        await anext(changes)
        await store.until_stalled()

        await purge(store.node)

        await store.until_no_copies()
        store.go_on.set()
        with pytest.raises(RevisionError):
            [await anext(changes) for _ in KEYS[1:]]


@pytest.mark.parametrize("is_skipped", [False, True])
async def test_the_purge_of_another_host_closes_the_copies(store, is_skipped):
    async with store.watch():
        await store.propose(DELETE)
        await store.until_stalled()

        compaction = [Put(b"a", b""), Compact(FILLED + 4)] if is_skipped else []
        await store.propose(*PURGE_COMMANDS, *compaction)

        await store.until_no_copies()


async def test_nothing_is_copied_just_before_the_compaction_of_a_purge(store):
    await store.propose(DELETE, *PURGE_COMMANDS)

    async with store.watch(start_revision=FILLED + 1):
        await store.until_stalled()

        assert store.copies() == []


async def test_a_purge_that_a_new_state_hides_closes_the_copies(store, monkeypatch):
    async with store.watch():
        await store.propose(DELETE)
        await store.until_stalled()
        with monkeypatch.context() as patch:
            # The feed misses the purge, as on a host that catches up by a snapshot.
            is_replaced = asyncio.Event()
            skip = store.feed._skip

            async def skip_later():
                await is_replaced.wait()
                await skip()

            patch.setattr(store.feed, "_skip", skip_later)
            await store.propose(*PURGE_COMMANDS, Compact(FILLED + 3))
            await store.node.defragment()
            assert store.copies()

            is_replaced.set()

        await store.until_no_copies()


async def test_a_copy_outlasts_a_defragmentation(store):
    async with store.watch() as call:
        await store.propose(DELETE)
        await store.until_stalled()
        await store.compact()
        await store.until_handed_out()

        await store.node.defragment()
        await store.compact()
        await store.until_handed_out()
        store.go_on.set()

        assert await previous_values_of(call) == VALUES
