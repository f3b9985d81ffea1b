"""With `share_loop=True`, async tasks run on the event loop that serves."""

import asyncio

import pytest
from support.applications import program
from support.polling import until, until_async, until_result
from support.urls import url as url

from dengine_sm import ConfigError, connect, connect_async, sandbox
from dengine_sm.application._tasks import scheduler, task_loop
from dengine_sm.node import _core

APP = """
import functools
from dengine_sm import after_commit, task
from dengine_sm.application import pending_tasks

def decorated(function):
    return functools.wraps(function)(lambda: function())

@task(attempts=1, shutdown_grace=timedelta(seconds={grace_s}))
{decorator}
async def job() -> None:
    await step()

class App(Machine):
    @command
    def start(self, count: int = 1) -> None:
        for _ in range(count):
            after_commit(job)

    @query
    def failures(self) -> list[int]:
        return [one.failures for one in pending_tasks(self)]
"""
decorators = pytest.mark.parametrize("decorator", ["", "@decorated"])


def app_with(step, grace_s=0, decorator=""):
    (app := program(APP.format(grace_s=grace_s, decorator=decorator))).step = step
    return app.App


@decorators
@pytest.mark.parametrize("share_loop", [True, False])
async def test_a_task_uses_an_object_of_the_loop_or_gets_advice(
    tmp_path, caplog, share_loop, decorator
):
    async def step():
        await (futures.append(loop.create_future()) or futures[0])

    loop, futures, cls = asyncio.get_running_loop(), [], app_with(step, 0, decorator)
    with sandbox(service := connect_async(cls, tmp_path)) as clock:
        async with service.serve(share_loop=share_loop):
            await service.execute(cls.start)
            if share_loop:
                (await until_async(lambda: futures))[0].set_result(None)
                with pytest.raises(RuntimeError, match=r"asyncio\.to_thread"):
                    clock.wait_for_tasks()
            await asyncio.to_thread(clock.wait_for_tasks)

            assert await service.query(cls.failures) == ([] if share_loop else [1])
    assert ("Call serve(share_loop=True)" in caplog.text) != share_loop


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_task_sends_its_command_within_its_grace(tmp_path, url, monkeypatch, is_shared):
    async def step():
        events.append("begun")
        await until_async(lambda: not service._opener.is_serving)
        await asyncio.sleep(0.1)  # longer than a stop would wait without the grace
        await service.execute(cls.start, 0)
        events.append("sent")

    events, cls = [], app_with(step, grace_s=120)
    service = connect_async(cls, url if is_shared else tmp_path / "data")
    async with service.serve(share_loop=True):
        await service.execute(cls.start)
        await until_async(lambda: events)
        monkeypatch.setattr(scheduler, "_FINISH_S", 0)
        monkeypatch.setattr(_core, "ANSWER_S", 0)

    assert events == ["begun", "sent"]
    assert not service._opener.stays_open()


@decorators
async def test_a_task_that_is_cut_off_cleans_up_before_serving_ends(
    tmp_path, monkeypatch, decorator
):
    async def step():
        try:
            events.append("begun")
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            events.append("cleaned up")

    monkeypatch.setattr(task_loop, "_CLEANUP_S", 60)
    events, cls = [], app_with(step, 0, decorator)
    async with connect_async(cls, tmp_path).serve(share_loop=True) as service:
        await service.execute(cls.start)
        await until_async(lambda: events)

    assert events == ["begun", "cleaned up"]


@pytest.mark.slow
@decorators
def test_the_end_of_the_loop_fails_and_begins_no_task(tmp_path, caplog, monkeypatch, decorator):
    async def step():
        events.append("begun")
        await asyncio.Event().wait()

    async def main():
        await service.serve(share_loop=True)
        await service.execute(cls.start, 20)
        await until_async(lambda: len(events) == 16)

    monkeypatch.setattr(scheduler, "_POLL_S", 0.02)
    events, cls = [], app_with(step, 0, decorator)
    service = connect_async(cls, tmp_path)
    asyncio.run(main())
    with connect(cls, tmp_path) as client:
        client.execute(cls.start)
        until(lambda: "async tasks wait for close() and serve()" in caplog.text)
        until(lambda: client.status()["machine"]["tasks"]["failing"])

        assert (client.query(cls.failures), len(events)) == ([0] * 21, 16)
    asyncio.run(service.close())


async def test_a_task_that_cancels_itself_has_failed(tmp_path):
    async def step():
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    async with connect_async(cls := app_with(step), tmp_path).serve(share_loop=True) as service:
        await service.execute(cls.start)

        await until_result(lambda: service.query(cls.failures), lambda one: one == [1])
        await until_async(lambda: len(asyncio.all_tasks()) == 1)


async def test_a_share_loop_that_cannot_work_is_refused(tmp_path):
    service = connect_async(app_with(None), tmp_path)
    with pytest.raises(TypeError, match="expected True or False"):
        service.serve(share_loop="no")
    with pytest.raises(ConfigError, match="needs a running event loop"):
        await asyncio.to_thread(service.serve, share_loop=True)
    async with service.serve():
        with pytest.raises(ConfigError, match="serves already"):
            service.serve(share_loop=True)
