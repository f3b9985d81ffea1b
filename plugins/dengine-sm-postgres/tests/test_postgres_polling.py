"""How a node learns of the records of others, and what that costs while the log is idle."""

from __future__ import annotations

import asyncio

import pytest
from dengine_sm_postgres import _polling, _primary
from dengine_sm_postgres._polling import PollSchedule
from dengine_sm_postgres._primary import Primary
from postgres_machinery import opened
from support.polling import until_async

from dengine_sm.log.store import Place


async def next_records(store, after):
    while not (records := await store.read(after)):
        pass
    return records


@pytest.mark.parametrize(("has_sessions", "polls"), [(True, 10), (False, 100)])
def test_an_idle_reader_polls_once_a_second_unless_it_gets_no_notifications(has_sessions, polls):
    schedule, times_s = PollSchedule(), [100.0]
    schedule.note_records(times_s[0], is_foreign=True)
    while (now_s := times_s[-1]) < 120:
        now_s += max(0, schedule.pause_s(now_s, has_sessions=has_sessions))
        now_s += 0.1 if schedule.begin_poll(now_s) and has_sessions else 0
        schedule.end_poll(now_s)
        times_s.append(now_s)

    assert times_s[1] < 100.11
    assert sum(105 <= one < 115 for one in times_s) == pytest.approx(polls, abs=1)


def test_appends_take_the_place_of_polls_unless_one_stalls_or_the_node_hurries():
    schedule = PollSchedule()
    schedule.note_records(100, is_foreign=True)
    schedule.begin_append(100)
    assert schedule.pause_s(100, has_sessions=True) == pytest.approx(0.03)

    schedule.end_append(100.002)
    assert schedule.pause_s(100.002, has_sessions=True) == pytest.approx(0.005)

    schedule.hurry(100.002)
    assert schedule.pause_s(100.002, has_sessions=True) <= 0


def test_a_node_whose_turn_has_come_polls_only_after_its_append():
    schedule = PollSchedule()

    def polls(now_s):
        return (
            min(schedule.pause_s(now_s, has_sessions=True), schedule.notified_pause_s(now_s)) <= 0
        )

    schedule.hurry(100)
    schedule.note_records(100.001, is_foreign=True)
    schedule.hurry(100.002)  # the next turn is a third node's
    assert polls(100.002)

    schedule.note_records(100.003, is_foreign=True)
    assert (polls(100.004), polls(100.009)) == (False, True)

    schedule.begin_append(100.004)
    assert not polls(100.012)

    schedule.end_append(100.012)
    assert polls(100.012)


@pytest.mark.slow
@pytest.mark.parametrize("loses_listener", [False, True])
async def test_a_notification_wakes_a_reader_that_would_never_poll(
    database, monkeypatch, loses_listener
):
    monkeypatch.setattr(PollSchedule, "pause_s", lambda *_, **__: 3600)
    async with opened(**database.options()) as reader, opened(**database.options()) as writer:
        assert await reader.read(Place()) == []
        if loses_listener:
            lost = reader._primary._listening
            database.primary.sql(f"SELECT pg_terminate_backend({lost.pid})")
            await until_async(lambda: lost.is_closed)
            while reader._has_hint:
                assert await reader.read(Place()) == []
        reading = asyncio.ensure_future(next_records(reader, Place()))

        await writer.append(7, "log", b"new", Place())

        assert [one.data for one in await reading] == [b"new"]


@pytest.mark.slow
async def test_a_contended_reader_has_its_poll_waiting_on_the_server(database, monkeypatch):
    monkeypatch.setattr(_polling, "_CONTENDED_S", 3600)
    sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    async with opened(**database.options()) as reader, opened(**database.options()) as writer:
        await writer.append(7, "log", b"first", Place())
        await next_records(reader, Place())
        reading = asyncio.ensure_future(next_records(reader, Place(1, 7)))
        while await asyncio.to_thread(database.primary.sql, sleeping) == "0":
            pass

        await writer.append(8, "log", b"second", Place(1, 7))

        assert [one.data for one in await reading] == [b"second"]


@pytest.mark.slow
async def test_an_append_does_not_wait_for_the_answer_to_a_poll(database, monkeypatch):
    fetch, is_polling = Primary.fetch, asyncio.Event()

    async def polls_hang(primary, sql, *arguments):
        if ".read($1" in sql:
            is_polling.set()
            await asyncio.Event().wait()
        return await fetch(primary, sql, *arguments)

    monkeypatch.setattr(Primary, "fetch", polls_hang)
    async with opened(**database.options()) as store:
        reading = asyncio.ensure_future(store.read(Place()))
        await is_polling.wait()

        await store.append(7, "log", b"own", Place())

        assert [one.data for one in await reading] == [b"own"]


@pytest.mark.slow
async def test_a_node_gives_back_the_connections_of_a_burst(database, tmp_path, monkeypatch):
    named = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'burst'"
    dsn = database.options()["dsn"] + "?application_name=burst"
    async with database.node(tmp_path, dsn=dsn) as node:
        monkeypatch.setattr(_primary, "_SURPLUS_S", 3600)
        await asyncio.gather(*(node._core.log.store.read_manifest() for _ in range(40)))
        assert int(database.primary.sql(named)) >= 5

        monkeypatch.setattr(_primary, "_SURPLUS_S", 0.1)

        await until_async(lambda: database.primary.sql(named) == "2")
