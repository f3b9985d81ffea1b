"""A node that starts beside live ones, and records that are sent late."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager

import pytest
from dengine_sm_etcd import _store
from etcd_machinery import ask, one_member
from support.polling import until_async

from dengine_sm import NodeBuilder
from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.log import _membership
from dengine_sm.log._records import (
    CLOCKS_DIFFER_MS,
    Position,
    RecordDecoder,
    pack_commands,
    unpack_commands,
)
from dengine_sm.log.store import Member, Place
from dengine_sm.node._internal import core_of


@pytest.fixture(scope="module")
def only_member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@pytest.fixture
def member(only_member, request):
    only_member.prefix = f"/{request.node.name}/"
    return only_member


@asynccontextmanager
async def following(store):
    async def follow():
        while True:
            await ask(store.read, Place())

    task = asyncio.create_task(follow())
    try:
        await until_async(lambda: store._watch)
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_a_live_node_answers_without_waiting_for_its_heartbeat(member, monkeypatch):
    monkeypatch.setattr(_store, "_ANSWER_S", 60)
    monkeypatch.setattr(_store, "_MEMBER_TTL_S", 600)

    async with member.opened() as live, member.opened() as starting:
        await ask(live.announce, Member("live", "", 0, 1000))
        announced_s = time.monotonic()
        async with following(live):
            await asyncio.sleep(0.05)
            age_ms = int((time.monotonic() - announced_s) * 1000)

            assert await ask(starting.__ask_for_elapsed_ms__, "starting") >= 1000 + age_ms
            assert not live._watch.call.is_closed


async def test_an_old_announcement_is_no_answer(member, monkeypatch):
    monkeypatch.setattr(_store, "_ANSWER_S", 0.05)
    monkeypatch.setattr(_store, "_MEMBER_TTL_S", 600)

    async with member.opened() as store:
        await ask(store.announce, Member("killed", "", 0, 1000))

        assert await ask(store.__ask_for_elapsed_ms__, "killed") == 0
        assert await ask(store.__ask_for_elapsed_ms__, "another") == 0


@pytest.mark.slow
async def test_a_starting_node_does_not_lag_by_the_age_of_an_announcement(
    member, tmp_path, monkeypatch
):
    """Such a lag would pause the log's clock, and a late record would undo the pause."""
    monkeypatch.setattr(_store, "_ANSWER_S", 60)
    monkeypatch.setattr(_store, "_MEMBER_TTL_S", 600)
    monkeypatch.setattr(_membership, "until_tick", lambda _: 600)

    async with member.node(tmp_path, "live") as live:
        await asyncio.sleep(0.5)
        before_ms = core_of(live).clock.elapsed_ms()

        config = member.config(tmp_path, "starting")
        async with NodeBuilder(config).clock(ManualClock()).build() as starting:  # it stands still
            assert core_of(starting).clock.elapsed_ms() >= before_ms - 50


async def test_a_record_gets_its_times_after_the_search_for_a_member(member):
    async with member.opened() as store:
        link = store._link
        search = link._search

        async def search_slowly():
            await asyncio.sleep(0.1)
            return await search()

        link._search = search_slowly
        link.current.disconnect()
        await until_async(lambda: not link.current.channel.is_connected)
        began_ms = time.time_ns() // 1_000_000
        data = pack_commands(1, (began_ms, 100_000), [b"command"])
        await ask(store.append, 1, "log", data, Place())

        [record] = await ask(store.read, Place())
    assert record.stored_ms >= began_ms + 99
    assert unpack_commands(record)[2] >= 100_099


async def test_a_frozen_nodes_record_does_not_undo_the_pause_of_a_lone_start(member):
    async def append(store, key, elapsed_ms):
        data = pack_commands(key, (time.time_ns() // 1_000_000, elapsed_ms), [b"command"])
        await ask(store.append, key, "log", data, Place())

    async with member.opened() as frozen, member.opened() as starting:
        await append(frozen, 1, 100_000)
        change, has_thawed = frozen._change, asyncio.Event()

        async def change_late(*operations, **options):
            await has_thawed.wait()
            return await change(*operations, **options)

        frozen._change = change_late
        late = asyncio.create_task(append(frozen, 2, 100_000))
        await asyncio.sleep(0.5)

        assert await ask(starting.__ask_for_elapsed_ms__, "starting") == 0
        await append(starting, 3, 100_000)
        has_thawed.set()
        await late
        await append(frozen, 4, 100_500)  # its clock has run on

        records = await ask(starting.read, Place())

    assert [record.tag for record in records] == [1, 3, 2, 4]
    decoder = RecordDecoder(Position(), 1, 1, "reader", LogClock(ManualClock()), {})
    decoder.read(records)
    since_start_ms = records[-1].stored_ms - records[1].stored_ms
    assert decoder.position.elapsed_ms - 100_000 < since_start_ms + 2 * CLOCKS_DIFFER_MS
