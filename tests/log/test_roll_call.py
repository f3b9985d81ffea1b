"""Callers share the roll call before a log's first session, and none can keep it from ending."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from support.logs import PLACES, location
from support.polling import until_async
from support.sums import Sum
from support.urls import url  # noqa: F401 - a fixture

from dengine_sm import NodeBuilder, NodeConfig, NotRunningError
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._records import pack_roll_call
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.slow


class Host:
    """A node that answers only when the test says so."""

    def __init__(self, node):
        async def ask_all():
            self.questions.append(await ask())
            return self.questions[-1]

        self.node, self.log, self.questions = node, core_of(node).log, []
        ask = self.log._membership._ask_all
        vars(self.log._membership).update(_ask_all=ask_all, _is_asked=lambda _: False)

    async def open_sessions(self, count=1):
        propose = core_of(self.node).propose_envelope
        calls = [asyncio.create_task(propose(Envelope.of(0, 0))) for _ in range(count)]
        await until_async(lambda: self.questions)
        return calls

    async def tell(self, *, is_question=False):
        await self.log._follower.tell(pack_roll_call(self.log.node_name, is_question=is_question))


@pytest.fixture(params=["lite", *PLACES[1:]])
async def hosts(request, tmp_path, url, monkeypatch):  # noqa: F811
    monkeypatch.setattr("dengine_sm.log._membership._ROLL_CALL_S", 30)
    async with AsyncExitStack() as stack:
        is_lite, hosts = request.param == "lite", []
        log = LogSection(
            url=url if is_lite else stack.enter_context(location(request.param, tmp_path))
        )
        for name in "xyz":
            config = NodeConfig(NodeSection(data_dir=tmp_path / name), log=log)
            node = NodeBuilder(config).state_machine(Sum).build()
            hosts.append(Host(await stack.enter_async_context(node)))
        yield hosts


async def test_one_question_outlasts_its_first_caller_and_the_questions_of_other_hosts(hosts):
    asking, answering, impatient = hosts
    first, *others = await asking.open_sessions(20)

    first.cancel()
    await answering.tell()
    await impatient.tell(is_question=True)

    assert all(one.succeeded for one in await asyncio.gather(*others))
    assert len(asking.questions) == 1


async def test_answers_that_no_caller_has_waited_for_serve_the_next_one(hosts):
    asking, *others = hosts
    (await asking.open_sessions())[0].cancel()
    for one in others:
        await one.tell()
    await until_async(asking.log._membership._calling.done)

    [later] = await asking.open_sessions()

    assert (await later).succeeded
    assert len(asking.questions) == 1


async def test_earlier_answers_do_not_count_and_a_stop_ends_the_wait(hosts):
    asking, *others = hosts
    for one in others:
        await one.tell()
    [call] = await asking.open_sessions()
    assert await asking.log._membership._silent() == {one.log.node_name for one in others}

    await asking.node.stop()

    with pytest.raises(NotRunningError):
        await call
