"""A commit wakes only the watches of a `Machine` whose rows it has changed."""

import asyncio

import pytest
from connect.custom_connections import data as data
from connect.custom_connections import where as where
from support.polling import until_async
from support.urls import url as url

from dengine_sm import ClientError, Machine, Table, command, connect_async, query
from dengine_sm._connect.application.connection import _Watch


class Pages(Machine):
    views: Table[int, int]

    @command
    def visit(self, page: int) -> None:
        self.views[page] = self.views.get(page, 0) + 1

    @query
    def views_of(self, page: int) -> int:
        return self.views.get(page, 0)


def idle_of(connection):
    return connection._opener.dispatcher().local.idle_watches


@pytest.mark.parametrize("watcher", [0, 1], ids=["primary", "standby"])
async def test_idle_watches_sleep_until_their_change_or_the_close(where, monkeypatch, watcher):
    woken, rerun = set(), _Watch.rerun
    async with (
        connect_async(Pages, where).serve() as first,
        connect_async(Pages, where).serve() as second,
    ):
        for page in range(4):
            await first.execute(Pages.visit, page)
        one = [first, second][watcher]
        busy, *idle = watches = [one.watch(Pages.views_of, page) for page in range(4)]
        assert [await anext(watch) for watch in watches] == [1] * 4
        changed, cancelled, closed = (asyncio.ensure_future(anext(watch)) for watch in idle)
        await until_async(lambda: len(idle_of(one)._rows.waiting) == 3)
        monkeypatch.setattr(_Watch, "rerun", lambda w, state: woken.add(w) or rerun(w, state))

        cancelled.cancel()
        for views in 2, 3, 4:
            await first.execute(Pages.visit, 0)  # while its watch does not wait
            assert await anext(busy) == views
        assert len(woken) == 1
        await first.execute(Pages.visit, 1)

        assert await changed == 2
        await until_async(lambda: len(idle_of(one)._rows.waiting) == 1)
        waiting = idle_of(one)

    with pytest.raises(ClientError, match="closed"):
        await closed
    await until_async(lambda: not waiting._has_thread)
